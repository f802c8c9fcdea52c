"""The definitions of a restore: selecting, planning, importing and verifying them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final

from pydantic import Field

from brokers.adapters.definition_items import Definitions, Omission, Row, items_of, label_of
from brokers.adapters.entries import PAUSE_FIELD
from brokers.adapters.interfaces.content import Content, definition_key
from brokers.adapters.interfaces.topology import RESERVED_PREFIX
from brokers.backups.definitions_diff import diff_definitions, differing_fields, format_names
from brokers.backups.manifest import SavedQueue
from brokers.backups.renaming import Renaming
from brokers.backups.required_definitions import dependencies, destinations, merge_definitions
from brokers.operations.parameters import Internal, Name, NonNegativeInt, QueueKeys, TransferParameters
from brokers.utils import plurals
from brokers.utils.translatable import gettext as _

ACCESS_SECTIONS: Final = frozenset({"users", "permissions", "topic_permissions"})
"""The sections that grant access, which an administrator may have revoked since the backup."""
INCONCLUSIVE_FIELDS: Final = frozenset({"password_hash", "hashing_algorithm", "description", PAUSE_FIELD})
"""Fields whose difference is no conflict.

Hashes are salted, each broker has its own text for "/", and an operator may pause a queue for the restore.
"""
MAX_WARNINGS: Final = 100


class RestoreParameters(TransferParameters):
    backup: Name = Field(description="Name of the backup.")
    definitions: bool = Field(
        default=True, description="Create the missing definitions that the restored queues need."
    )
    all_definitions: bool = Field(
        default=False, description="Create all missing definitions, even if only some queues are restored."
    )
    queues: QueueKeys | None = Field(
        default=None, description="Queues to restore, as pairs of virtual host and name. Default: all queues."
    )
    prefix: Name = Field(default="", description="Prefix for the names of the restored queues.")
    since: NonNegativeInt | None = Field(
        default=None, description="Restore a history from this Unix timestamp."
    )
    until: NonNegativeInt | None = Field(
        default=None, description="Restore a history up to this Unix timestamp."
    )
    names: Internal[list[list[str]]] = Field(
        default=[], description="Renamings, each as kind, virtual host, old name and new name."
    )
    grants_access: Internal[bool] = Field(
        default=False, description="True if the restore creates users or permissions."
    )


class RestoredDefinitions:
    """The definitions that a restore with ``params`` has to create, compared with the cluster's.

    The cluster is read once, when it is first needed.
    """

    def __init__(
        self,
        content: Content,
        saved: Definitions,
        queues: Sequence[SavedQueue],
        renaming: Renaming,
        params: RestoreParameters,
        *,
        is_selective: bool,
        lists_others: bool = True,
    ) -> None:
        self._lists_others = lists_others
        self._content = content
        self._is_requested = params.definitions
        self._is_whole = self._is_requested and (not is_selective or params.all_definitions)
        self._all = _without_predeclared(renaming.apply(saved))
        required = destinations(saved, queues, renaming)
        if self._is_whole:
            self.wanted = merge_definitions(self._all, required)
        elif self._is_requested:
            self.wanted = merge_definitions(required, dependencies(self._all, required["queues"]))
        else:
            self.wanted = required

    @cached_property
    def cluster(self) -> tuple[str, Definitions]:
        """The ID and the definitions of the cluster."""
        return self._content.definitions()

    @cached_property
    def _present(self) -> dict[tuple[str, ...], Row]:
        return {(section, *definition_key(section, row)): row for section, row in items_of(self.cluster[1])}

    def _existing(self, section: str, row: Row) -> Row | None:
        return self._present.get((section, *definition_key(section, row)))

    @cached_property
    def absent(self) -> Definitions:
        """The definitions to restore that the cluster does not have."""
        return {
            section: [row for row in rows if self._existing(section, row) is None]
            for section, rows in self.wanted.items()
        }

    @cached_property
    def omissions(self) -> list[Omission]:
        """The missing definitions, or single settings of them, that the cluster does not support."""
        omissions = list(self._content.unsupported(self.absent))
        lost = {
            (item.section, item.row.get("vhost"), item.row.get("name")) for item in omissions if item.is_whole
        }
        reason = _("its source or destination cannot be created")
        bindings = [row for row in self.absent.get("bindings", ()) if not lost.isdisjoint(_ends(row))]
        return [*omissions, *(Omission("bindings", row, reason) for row in bindings)]

    @cached_property
    def creatable(self) -> Definitions:
        """The missing definitions that the cluster supports, in the form in which it would create them."""
        unsupported = {item.label for item in self.omissions if item.is_whole}
        # The type of a queue can depend on its virtual host, so all items are converted together.
        adapted = self._adapted
        return {
            section: [
                adapted[label]
                for row in rows
                if (label := label_of(section, row)) in adapted and label not in unsupported
            ]
            for section, rows in self.absent.items()
        }

    @cached_property
    def _adapted(self) -> dict[str, Row]:
        return {label_of(*item): item[1] for item in items_of(self._content.adapt_definitions(self.wanted))}

    @cached_property
    def different(self) -> dict[str, list[str]]:
        """The definitions that exist in the cluster with other values: the differing field names by label."""
        different = {}
        for section, row in items_of(self.wanted if self._is_requested else {}):
            label, existing = label_of(section, row), self._existing(section, row)
            # A queue that names no type matches an existing queue of any type.
            expected = row if section == "queues" else self._adapted.get(label, row)
            if existing is not None and (fields := differing_fields(section, expected, existing)):
                different[label] = fields
        return different

    def lines(self) -> Iterator[str]:
        """Yield the plan's sentences about the definitions."""
        if missing := format_names(diff_definitions(self.creatable, {}).missing):
            yield _("These missing definitions will be created: %s.") % missing
        elif self._is_requested and not self.omissions:
            yield _("No definitions are missing.")
        if self.different:
            rows = {
                section: [row for row in rows if label_of(section, row) in self.different]
                for section, rows in self.wanted.items()
            }
            text = _("These definitions differ from the backup and will not be changed: %s.")
            yield text % format_names(diff_definitions(rows, {}).missing)
        if self._is_whole:
            if new := format_names(diff_definitions(self.wanted, self.cluster[1]).new):
                yield _("These definitions are not in the backup and will be kept: %s.") % new
        elif self._is_requested and self._lists_others and (others := self._count_other_absent()):
            yield _(
                "Not restored, because the selected queues do not need them: %s. To include them, choose to "
                "restore all definitions (--all-definitions)."
            ) % plurals.definitions(others)

    def _count_other_absent(self) -> int:
        wanted = {label_of(*item) for item in items_of(self.wanted)}
        return sum(
            self._existing(*item) is None and label_of(*item) not in wanted for item in items_of(self._all)
        )

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each definition or setting that the cluster does not support."""
        for item in self.omissions[:MAX_WARNINGS]:
            text = _("Cannot be created: %s.") if item.is_whole else _("Will be created incompletely: %s.")
            yield text % item
        if len(self.omissions) > MAX_WARNINGS:
            yield _("More unsupported definitions, which the result will list: %s.") % (
                f"{len(self.omissions) - MAX_WARNINGS:,}"
            )

    def before_import(self) -> dict[str, Any]:
        """Return the missing count, conflicts and unsupported settings as JSON, for the report after the import."""
        return {
            "absent": sum(map(len, self.absent.values())),
            "conflicts": [
                label for label, fields in self.different.items() if set(fields) - INCONCLUSIVE_FIELDS
            ],
            "incomplete": [str(item) for item in self.omissions if not item.is_whole],
        }

    def create(self, *, grants_access: bool) -> dict[str, str]:
        """Create the missing definitions. Return the reason for each one that was not created, by label."""
        reasons = {item.label: item.reason for item in self.omissions if item.is_whole}
        allowed = {}
        for section, rows in self.creatable.items():
            if grants_access or section not in ACCESS_SECTIONS:
                allowed[section] = rows
            else:
                reason = _("it was deleted after the plan was confirmed")
                reasons |= {label_of(section, row): reason for row in rows}
        return reasons | {
            item.label: item.reason for item in self._content.import_definitions(allowed).rejected
        }

    def missing(self, reasons: Mapping[str, str]) -> dict[str, str]:
        """Return the reason, by label, for each definition that is still missing after the import."""
        transient = {
            (section, row["vhost"], row["name"])
            for section in ("queues", "exchanges")
            for row in self.wanted.get(section, ())
            if not self._content.exports(section, row)
        }
        missing = {}
        for section, row in items_of(self.absent):
            label = label_of(section, row)
            names = _ends(row) if section == "bindings" else [(section, row.get("vhost"), row.get("name"))]
            if label in reasons or transient.isdisjoint(names):
                missing[label] = reasons.get(label) or _("the broker reported no error, but does not have it")
        return missing

    def problems(self, result: Mapping[str, Any]) -> Iterator[str]:
        """Yield a sentence for each definition that is missing or differs from the backup after the import."""
        for label, reason in self.missing(result["missing"]).items():
            yield _("Not created: %(item)s: %(reason)s.") % {"item": label, "reason": reason.rstrip(".")}
        for omission in result["incomplete"]:
            yield _("Created incompletely: %s.") % omission
        conflicts = set(result["conflicts"])
        for label, all_fields in self.different.items():
            if fields := [name for name in all_fields if name not in INCONCLUSIVE_FIELDS]:
                text = (
                    _("Already exists with other values, and was not changed: %(item)s (%(fields)s).")
                    if label in conflicts
                    else _("Created with other values than in the backup: %(item)s (%(fields)s).")
                )
                yield text % {"item": label, "fields": ", ".join(fields)}


def _ends(binding: Row) -> list[tuple[str, Any, Any]]:
    """Return the section, the virtual host and the name of a binding's source and destination."""
    return [
        ("exchanges", binding["vhost"], binding["source"]),
        (f"{binding['destination_type']}s", binding["vhost"], binding["destination"]),
    ]


def _without_predeclared(definitions: Definitions) -> Definitions:
    """Drop the exchanges that every virtual host has. Brokers neither export nor import them."""
    exchanges = definitions.get("exchanges", ())
    own = [row for row in exchanges if row["name"] and not row["name"].startswith(RESERVED_PREFIX)]
    return {**definitions, "exchanges": own}
