"""Rename virtual hosts, exchanges and queues during a restore, including all references to them."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

from brokers.adapters.interfaces.topology import RESERVED_PREFIX
from brokers.backup_storage.errors import BackupError
from brokers.domain.content import DELAYED, Definitions, SourceKey
from brokers.domain.definition_items import Item, definitions_of, items_of
from brokers.domain.types import CONSOLE_VHOST, DELETED_PREFIX
from brokers.text.translatable import gettext

QualifiedName = tuple[str, str]
"""The virtual host and name as they appear in the backup."""

MAX_NAME_BYTES: Final = 255
"""The length limit of an AMQP short string."""
_DEAD_LETTER_EXCHANGE: Final = ("x-dead-letter-exchange", "dead-letter-exchange")
_DEAD_LETTER_KEY: Final = ("x-dead-letter-routing-key", "dead-letter-routing-key")
_ALTERNATE_EXCHANGE_KEYS: Final = ("alternate-exchange",)


@dataclass(frozen=True, slots=True)
class Renaming:
    """A mapping from old to new names. Unmapped resources keep their names.

    ``prefix`` is prepended to unmapped queues, but only as message destinations, not in definitions.
    """

    vhosts: Mapping[str, str] = field(default_factory=dict)
    exchanges: Mapping[QualifiedName, str] = field(default_factory=dict)
    queues: Mapping[QualifiedName, str] = field(default_factory=dict)
    prefix: str = ""

    @classmethod
    def parse(cls, names: Iterable[Sequence[str]], prefix: str = "") -> Self:
        """Build a renaming from (kind, vhost, old, new) rules. ``vhost`` is ignored for vhost rules.

        Raises BackupError if a new name is invalid or a resource is renamed twice.
        """
        vhosts: dict[str, str] = {}
        tables: dict[str, dict[QualifiedName, str]] = {"exchange": {}, "queue": {}}
        seen: Counter[tuple[str, ...]] = Counter()
        for kind, vhost, old, new in names:
            _validate_rule(kind, old, new)
            key = (kind, old) if kind == "vhost" else (kind, vhost, old)
            seen[key] += 1
            if seen[key] > 1:
                raise BackupError(gettext("%(name)r is renamed more than once.") % {"name": old})
            if kind == "vhost":
                vhosts[old] = new
            else:
                tables[kind][vhost, old] = new
        return cls(vhosts, tables["exchange"], tables["queue"], prefix)

    def __bool__(self) -> bool:
        return bool(self.vhosts or self.exchanges or self.queues)

    def vhost(self, name: str) -> str:
        return self.vhosts.get(name, name)

    def exchange(self, vhost: str, name: str) -> str:
        return self.exchanges.get((vhost, name), name)

    def queue(self, vhost: str, name: str) -> str:
        """Return the new name of a queue in definitions (without ``prefix``)."""
        return self.queues.get((vhost, name), name)

    def target(self, key: SourceKey) -> SourceKey:
        """Return the destination for the messages of a queue or delayed exchange."""
        vhost, name = key[0], key[1]
        if len(key) > 2:
            return self.vhost(vhost), self.exchange(vhost, name), DELAYED
        new = self.queues.get((vhost, name))
        if name.startswith(DELETED_PREFIX):  # Only the broker can create a queue with this name.
            name = name.removeprefix(RESERVED_PREFIX)
        return self.vhost(vhost), f"{self.prefix}{name}" if new is None else new

    def unknown_names(self, definitions: Definitions) -> list[str]:
        """Return the old names that do not occur in ``definitions``, which are probably typos."""
        requested = [Item("vhosts", {"name": name}) for name in self.vhosts]
        for section, names in (("exchanges", self.exchanges), ("queues", self.queues)):
            requested += [Item(section, {"vhost": vhost, "name": name}) for vhost, name in names]
        known = set(items_of(definitions))
        return [item.name for item in requested if item not in known]

    def collisions(self, definitions: Definitions) -> list[str]:
        """Return the names that more than one resource would have after renaming."""
        counts = Counter(items_of(self.apply(definitions), "vhosts", "exchanges", "queues"))
        return [item.name for item, count in counts.items() if count > 1]

    def apply(self, definitions: Definitions) -> Definitions:
        """Return ``definitions`` with all names replaced."""
        return definitions_of(map(self.item, items_of(definitions)), definitions)

    def item(self, item: Item) -> Item:
        """Return ``item`` with all names replaced."""
        if not self:
            return item
        row = dict(item.row)
        for name, section in item.references.items():
            if section == "vhosts":
                row[name] = self.vhost(row[name])
            elif section in ("exchanges", "queues"):
                row[name] = (self.queue if section == "queues" else self.exchange)(item.vhost, row[name])
        for part in ("arguments", "definition"):
            if isinstance(row.get(part), Mapping) and item.section in ("exchanges", "queues", "policies"):
                row[part] = self.arguments(item.vhost, row[part])
        return Item(item.section, row)

    def arguments(self, vhost: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return arguments or a policy definition with exchange and queue references renamed."""
        new = dict(arguments)
        for key in (*_DEAD_LETTER_EXCHANGE, *_ALTERNATE_EXCHANGE_KEYS):
            if isinstance(new.get(key), str):
                new[key] = self.exchange(vhost, new[key])
        for exchange, key in zip(_DEAD_LETTER_EXCHANGE, _DEAD_LETTER_KEY, strict=True):
            # With the default exchange, the routing key is a queue name.
            if arguments.get(exchange) == "" and isinstance(new.get(key), str):
                new[key] = self.queue(vhost, new[key])
        return new


def parse_lines(text: str) -> list[list[str]]:
    """Parse one rule per line into ``(kind, vhost, old, new)``. Raises BackupError.

    Examples: ``queue / orders orders.copy``, ``exchange / news news.copy``, ``vhost old new``. Names that
    contain spaces must be quoted.
    """
    rules = []
    for line in text.splitlines():
        try:
            tokens = shlex.split(line)
        except ValueError as error:
            raise BackupError(
                gettext("Cannot parse the line %(line)r: %(error)s.") % {"line": line, "error": error}
            ) from error
        if tokens:
            rules.append(parse_rule(tokens))
    return rules


def parse_rule(tokens: Sequence[str]) -> list[str]:
    """Convert one rule's tokens to ``(kind, vhost, old, new)``. Raises BackupError."""
    if len(tokens) == 3 and tokens[0] == "vhost":
        return [tokens[0], "", tokens[1], tokens[2]]
    if len(tokens) == 4 and tokens[0] in ("queue", "exchange"):
        return list(tokens)
    raise BackupError(
        gettext(
            "%(rule)r is not a valid rename rule. Use: queue VHOST OLD NEW, exchange VHOST OLD NEW, or "
            "vhost OLD NEW."
        )
        % {"rule": " ".join(tokens)}
    )


def _validate_rule(kind: str, old: str, new: str) -> None:
    if kind not in ("vhost", "exchange", "queue"):
        raise BackupError(
            gettext("Cannot rename a %(kind)r. Only a vhost, an exchange or a queue can be renamed.")
            % {"kind": kind}
        )
    if not new or len(new.encode()) > MAX_NAME_BYTES:
        raise BackupError(
            gettext("The new name of %(old)r must be 1 to %(maximum)d bytes long.")
            % {"old": old, "maximum": MAX_NAME_BYTES}
        )
    if new == CONSOLE_VHOST or (kind != "vhost" and new.startswith(RESERVED_PREFIX)):
        raise BackupError(
            gettext("Cannot rename to %(new)r: names that start with amq. are reserved by the broker.")
            % {"new": new}
        )
