"""The definitions of a restore: selecting, planning, importing and verifying them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final

from pydantic import Field

from brokers.adapters.interfaces.content import Content
from brokers.backup_storage.manifest import SavedQueue
from brokers.domain.definition_items import (
    UPSTREAM_SET,
    Definitions,
    Item,
    Omission,
    compare,
    definitions_of,
    format_items,
    items_of,
    match_session,
)
from brokers.domain.effects import Effect
from brokers.domain.entries import EXPORTED_PAUSE_FIELD
from brokers.features.backups.renaming import Renaming
from brokers.features.backups.required_definitions import dependencies, destinations
from brokers.framework.operations.parameters import (
    Internal,
    Name,
    NonNegativeInt,
    Parameters,
    QueueKeys,
)
from brokers.framework.operations.results import Result, StoredModel
from brokers.framework.operations.risks import is_accepted
from brokers.framework.operations.routing_access import starts_federation
from brokers.framework.operations.side_effects import access_risk
from brokers.models import Backup
from brokers.text import plurals
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _

ACCESS_SECTIONS: Final = frozenset({"users", "permissions", "topic_permissions"})
"""The sections that grant access, which an administrator may have revoked since the backup."""
INCONCLUSIVE_FIELDS: Final = frozenset(
    {"password_hash", "hashing_algorithm", "description", EXPORTED_PAUSE_FIELD}
)
"""The fields in which an existing definition may differ from the backup without being a conflict.

Hashes are salted, each broker has its own text for "/", and an operator may pause a queue for the restore.
"""
MAX_WARNINGS: Final = 100


def is_access_grant(item: Item) -> bool:
    is_federation_policy = item.section == "policies" and starts_federation(item.definition)
    is_upstream_set = item.section == "parameters" and item.component == UPSTREAM_SET
    return item.section in ACCESS_SECTIONS or item.is_link or is_federation_policy or is_upstream_set


class RestoreParameters(Parameters):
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

    @property
    def is_stranded(self) -> bool:
        """True if the backup holds the stranded messages of a former primary."""
        return Backup.STRANDED_MARKER in self.backup


class DefinitionsBefore(StoredModel):
    """The state of the definitions before their import, which the final report needs."""

    absent: int = 0
    conflicts: list[str] = Field(default_factory=list)
    """The labels of the definitions that exist with other values."""
    incomplete: list[str] = Field(default_factory=list)
    """The settings that the cluster does not support."""


class DefinitionsAfter(StoredModel):
    created: int = 0
    missing: dict[str, str] = Field(default_factory=dict)
    """The reason, by label, for each definition that could not be created."""


class DefinitionsResult(DefinitionsAfter, Result):
    """The definitions that a restore has created, and those that are missing or differ from the backup."""

    incomplete: list[str]
    conflicts: list[str]


class DefinitionsToRestore:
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
        is_from_rabbitmq: bool = False,
    ) -> None:
        self._lists_others = lists_others
        self._content = content if is_from_rabbitmq else content.for_own_definitions()
        self._params = params
        self._keeps_link_owners = content.pauses_restored_links and not is_from_rabbitmq
        self._is_requested = params.definitions
        self._is_whole = self._is_requested and (not is_selective or params.all_definitions)
        wanted = destinations(saved, queues, renaming)
        renamed = renaming.apply(saved)
        self._unconverted: list[Item] = []
        """RabbitMQ's MQTT queues that become ordinary queues, because a session cannot receive their messages."""
        if is_from_rabbitmq and content.converts_mqtt_sessions:
            self._unconverted = [item for item in wanted if item.section == "queues" and match_session(item)]
            renamed = content.convert_sessions(renamed, self._unconverted)
        # Brokers neither export nor import the exchanges that every virtual host has.
        self._all = [
            item for item in items_of(renamed) if not (item.section == "exchanges" and item.is_reserved)
        ]
        if params.is_stranded:  # The active site may lack the queues that delayed messages are routed to.
            ends = {end for item in wanted for end in item.ends}
            wanted += [item for item in self._all if item in ends]
        if self._is_whole:
            wanted = self._all + wanted
        elif self._is_requested:
            wanted += dependencies(self._all, {item for item in wanted if item.section == "queues"})
        self.wanted = list(dict.fromkeys(wanted))
        """The definitions to restore. Of equal items, the first one counts."""

    @cached_property
    def cluster(self) -> tuple[str, Definitions]:
        """The ID and the definitions of the cluster."""
        return self._content.definitions()

    @cached_property
    def absent(self) -> list[Item]:
        """The definitions to restore that the cluster does not have."""
        return compare(self.wanted, self.cluster[1])[0]

    @cached_property
    def omissions(self) -> list[Omission]:
        """The missing definitions, or single settings of them, that the cluster does not support."""
        omissions = list(self._content.unsupported(self.absent))
        lost = {omission.item for omission in omissions if omission.is_whole}
        reason = _("its source or destination cannot be created")
        return omissions + [Omission(item, reason) for item in self.absent if not lost.isdisjoint(item.ends)]

    @cached_property
    def creatable(self) -> list[Item]:
        """The missing definitions that the cluster supports, in the form in which it would create them."""
        supported = self._adapted_items.keys() - {
            omission.item for omission in self.omissions if omission.is_whole
        }
        return [self._adapted_items[item] for item in self.absent if item in supported]

    @cached_property
    def _adapted_items(self) -> dict[Item, Item]:
        # The type of a queue can depend on its virtual host, so all items are converted together.
        return {item: item for item in items_of(self._content.adapt_definitions(definitions_of(self.wanted)))}

    @cached_property
    def different(self) -> dict[Item, list[str]]:
        """The definitions that exist in the cluster with other values, and the names of the differing fields."""
        # A queue that names no type matches an existing queue of any type.
        expected = (
            item if item.section == "queues" else self._adapted_items.get(item, item) for item in self.wanted
        )
        return compare(expected, self.cluster[1])[1] if self._is_requested else {}

    @cached_property
    def access_risks(self) -> dict[Item, Effect]:
        """The links to create that need an approval. RabbitMQ neither exports nor enforces a link's owner."""
        items = () if self._keeps_link_owners else self.creatable
        return {item: access_risk(item) for item in items if item.implicit_access}

    def lines(self) -> Iterator[str]:
        """Yield the plan's sentences about the definitions."""
        if self.creatable:
            yield _("These missing definitions will be created: %s.") % format_items(self.creatable)
        elif self._is_requested and not self.omissions:
            yield _("No definitions are missing.")
        if self._content.pauses_restored_links and any(item.is_link for item in self.creatable):
            yield _(
                "Restored shovels and federation upstreams will be paused. Check their URIs, then resume them."
            )
        if different := format_items(self.different):
            yield _("These definitions differ from the backup and will not be changed: %s.") % different
        present = set(items_of(self.cluster[1]))
        wanted = set(self.wanted)
        if self._is_whole:
            if new := format_items(present - wanted):
                yield _("These definitions are not in the backup and will be kept: %s.") % new
        elif self._is_requested and self._lists_others and (others := set(self._all) - present - wanted):
            yield _(
                "Not restored, because the selected queues do not need them: %s. To include them, choose to "
                "restore all definitions (--all-definitions)."
            ) % plurals.definitions(len(others))

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each definition or setting that the cluster does not support."""
        if self._unconverted:
            yield _(
                "These MQTT sessions of RabbitMQ are restored as ordinary queues, which their clients do not read: "
                "%s. Consume their messages with an AMQP client, and then delete them."
            ) % format_items(self._unconverted)
        for item in self.omissions[:MAX_WARNINGS]:
            text = _("Cannot be created: %s.") if item.is_whole else _("Will be created incompletely: %s.")
            yield text % item
        if len(self.omissions) > MAX_WARNINGS:
            yield format_plural(
                "The result will list %(count)s more unsupported definition.",
                "The result will list %(count)s more unsupported definitions.",
                len(self.omissions) - MAX_WARNINGS,
            )

    def before_import(self) -> DefinitionsBefore:
        return DefinitionsBefore(
            absent=len(self.absent),
            conflicts=[
                item.label for item, fields in self.different.items() if set(fields) - INCONCLUSIVE_FIELDS
            ],
            incomplete=[str(item) for item in self.omissions if not item.is_whole],
        )

    def create(self, *, grants_access: bool) -> dict[Item, str]:
        """Create the missing definitions. Return the reason for each one that was not created."""
        reason = _("it was deleted after the plan was confirmed")
        # Without its topic permission, a user would be unrestricted. The cluster rejects it, and denies the topics.
        restrictions = [
            omitted.item for omitted in self.omissions if omitted.item.section == "topic_permissions"
        ]
        items = [*self.creatable, *restrictions]
        denied = {item: reason for item in items if is_access_grant(item) and not grants_access}
        denied |= {
            item: reason for item, risk in self.access_risks.items() if not is_accepted(risk, self._params)
        }
        rejected = self._content.import_definitions(
            definitions_of(item for item in items if item not in denied)
        )
        return denied | {
            omission.item: omission.reason for omission in self.omissions + rejected if omission.is_whole
        }

    def missing(self, reasons: Mapping[Item, str]) -> dict[str, str]:
        """Return the reason, by label, for each definition that is still missing after the import."""
        transient = {
            item
            for item in self.wanted
            if item.section in ("queues", "exchanges") and not self._content.exports(item)
        }
        return {
            item.label: reasons.get(item) or _("the broker reported no error, but does not have it")
            for item in self.absent
            if item in reasons or transient.isdisjoint([item, *item.ends])
        }

    def problems(self, result: DefinitionsResult) -> Iterator[str]:
        """Yield a sentence for each definition that is missing or differs from the backup after the import."""
        reasons = {item: result.missing[item.label] for item in self.absent if item.label in result.missing}
        for label, reason in self.missing(reasons).items():
            yield _("Not created: %(item)s: %(reason)s.") % {"item": label, "reason": reason.rstrip(".")}
        for omission in result.incomplete:
            yield _("Created incompletely: %s.") % omission
        conflicts = set(result.conflicts)
        for item, all_fields in self.different.items():
            if fields := [name for name in all_fields if name not in INCONCLUSIVE_FIELDS]:
                text = (
                    _("Already exists with other values, and was not changed: %(item)s (%(fields)s).")
                    if item.label in conflicts
                    else _("Created with other values than in the backup: %(item)s (%(fields)s).")
                )
                yield text % {"item": item.label, "fields": ", ".join(fields)}
