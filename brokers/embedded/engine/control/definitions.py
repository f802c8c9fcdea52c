"""RabbitMQ's definitions format (https://www.rabbitmq.com/docs/definitions).

``SECTIONS`` declares each section once. ``Item`` applies that declaration to one JSON object, and is the only
code that knows the variants which RabbitMQ's releases and handwritten files use. It accepts any values: the control
method that creates an item validates them. See docs/design/protocols.md#rabbitmqs-identity.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.core.links.definitions import find_implicit_access
from brokers.embedded.engine.core.links.uri import describe_ambiguity, mask_value
from brokers.embedded.engine.core.metadata.global_parameters import CLUSTER_ID
from brokers.embedded.engine.core.metadata.parameters import INTERNAL_PURPOSE, SHOVEL, UPSTREAM, Parameter
from brokers.embedded.engine.core.metadata.topology import DEFAULT_EXCHANGE, RESERVED_PREFIX
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE
from brokers.system.environment import env

Row = Mapping[str, Any]
Definitions = Mapping[str, Sequence[Row]]
"""Maps each section, such as ``queues``, to the JSON objects of its items."""

GLOBAL_PARAMETERS: Final = "global_parameters"
OPERATOR_POLICY: Final = "operator_policy"
VHOST_LIMITS: Final = "vhost-limits"
RABBITMQ_VHOST_LIMITS: Final = ("max-connections", "max-queues")
"""The vhost limits that are removed if an update omits them. RabbitMQ's tools always omit ``max-bytes``."""
"""The ``component`` values of the runtime parameters that define no link."""
EXPORT_FIELDS: Final = ("rabbit_version", "rabbitmq_version")
"""The top-level fields that show that a broker has exported a document."""
UNDEFINED: Final = "undefined"
"""The queue type that some RabbitMQ releases export for a queue or a virtual host that has none."""
NAME_FIELDS: Final = ("vhost", "component", "name", "user", "exchange", "source", "destination")
"""The fields that contain a name, in any section."""
VHOST_FIELDS: Final = (
    "name",
    "description",
    "tags",
    "default_queue_type",
    "protected_from_deletion",
    "tracing",
)
"""Depending on the release, these fields are at the top level of a virtual host, in ``metadata``, or in both."""
_CLUSTER_IDENTITY: Final = ("cluster_name", "cluster_tags", CLUSTER_ID, "imported_definition_hash_value")


def split_tags(tags: object) -> object:
    """Split the comma-separated form of user or vhost tags. Return any other value unchanged."""
    return [tag.strip() for tag in tags.split(",") if tag.strip()] if isinstance(tags, str) else tags


def without_nulls(row: Row) -> dict[str, Any]:
    return {name: value for name, value in row.items() if value is not None}


def _to_table(value: object) -> object:
    """Convert ``[]``, which is how Erlang exports an empty table, to ``{}``. Return other values unchanged."""
    return {} if value == [] else value


def _to_dict(value: object) -> object:
    """Convert a list of ``[key, value]`` pairs, as ``rabbitmqctl`` exports an operator policy's definition."""
    if isinstance(value, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in value):
        return {str(key): entry for key, entry in value}
    return value


def _arguments(value: object) -> object:
    if isinstance(value, Mapping) and value.get(QUEUE_TYPE) == UNDEFINED:
        return {name: argument for name, argument in value.items() if name != QUEUE_TYPE}
    return _to_table(value)


def _parse_flag(value: object) -> object:
    """Convert a flag that is written as a string. RabbitMQ accepts that for exchanges, but not for queues."""
    return value == "true" if value in ("true", "false") else value


def _flatten_vhost(row: Row) -> Row:
    metadata = _to_table(row.get("metadata", {}))
    if not isinstance(metadata, Mapping):
        return row
    return without_nulls(metadata) | {name: row[name] for name in VHOST_FIELDS if name in row}


def _read_parameter(row: Row) -> Row:
    component = row.get("component")
    value = row.get("value")
    if component == OPERATOR_POLICY and isinstance(value, Mapping):
        return {**row, "value": Item("policies", value).fields}
    return {**row, "value": _to_table(value)} if component == VHOST_LIMITS else row


@dataclass(frozen=True, slots=True)
class Section:
    """The declaration of a section of the definitions."""

    label: str
    """The format of the text that identifies an item within its virtual host."""
    key: tuple[str, ...]
    """The fields that identify an item. Each is a required string."""
    optional_key: tuple[str, ...] = ()
    """Further identifying fields, which have defaults."""
    defaults: Row = field(default_factory=dict)
    variants: Mapping[str, Callable[[object], object]] = field(default_factory=dict)
    """For each field that has several notations, the function that returns the usual one."""
    reshape: Callable[[Row], Row] = dict
    """Converts the variants that involve several fields."""


SECTIONS: Final = {
    "vhosts": Section(
        "virtual host '{name}'",
        ("name",),
        defaults={"tags": []},
        variants={"tags": split_tags},
        reshape=_flatten_vhost,
    ),
    "users": Section(
        "user '{name}'", ("name",), defaults={"tags": []}, variants={"tags": split_tags, "limits": _to_table}
    ),
    "permissions": Section("permission of '{user}'", ("vhost", "user")),
    "topic_permissions": Section(
        "topic permission of '{user}' on '{exchange}'", ("vhost", "user", "exchange")
    ),
    "policies": Section(
        "policy '{name}'",
        ("vhost", "name"),
        defaults={"apply-to": "all", "priority": 0},
        variants={"definition": _to_dict},
    ),
    "exchanges": Section(
        "exchange '{name}'",
        ("vhost", "name"),
        defaults={"type": "direct", "durable": True, "arguments": {}},
        variants={
            "arguments": _arguments,
            "durable": _parse_flag,
            "auto_delete": _parse_flag,
            "internal": _parse_flag,
        },
    ),
    "queues": Section(
        "queue '{name}'",
        ("vhost", "name"),
        defaults={"durable": True, "arguments": {}},
        variants={"arguments": _arguments},
    ),
    "bindings": Section(
        "binding '{source}' → {destination_type} '{destination}' with key '{routing_key}'",
        ("vhost", "source", "destination_type", "destination"),
        optional_key=("routing_key", "arguments"),
        defaults={"routing_key": "", "arguments": {}},
        variants={"arguments": _to_table},
    ),
    # A shovel would declare its missing queues, with other arguments.
    "parameters": Section("{component} '{name}'", ("vhost", "component", "name"), reshape=_read_parameter),
    GLOBAL_PARAMETERS: Section("global parameter '{name}'", ("name",)),
}
"""The sections, in dependency order."""
_UNKNOWN_SECTION: Final = Section("{noun} '{name}'", (), optional_key=NAME_FIELDS)


@dataclass(frozen=True, eq=False)
class Item:
    """A queue, user or other definition, with its JSON object ``row`` as it was written.

    Items are equal if they define the same object, even with different settings. The typed properties are empty
    if the item lacks the field or has a value of another type. Such a value stays in ``row`` and ``fields``, so
    that the broker that imports the item reports it.
    """

    section: str
    row: Row

    @property
    def declaration(self) -> Section:
        return SECTIONS.get(self.section, _UNKNOWN_SECTION)

    @cached_property
    def fields(self) -> Row:
        """The fields that the item specifies, in their usual notation."""
        variants = self.declaration.variants
        row = self.declaration.reshape(without_nulls(self.row))
        return {name: variants[name](value) if name in variants else value for name, value in row.items()}

    def _read(self, name: str) -> object:
        """Return the value of a field, its default, or None."""
        return self.fields.get(name, self.declaration.defaults.get(name))

    def _read_text(self, name: str) -> str:
        value = self._read(name)
        return value if isinstance(value, str) else ""

    def _read_table(self, name: str) -> Mapping[str, object]:
        value = self._read(name)
        return value if isinstance(value, Mapping) else {}

    @property
    def has_valid_key(self) -> bool:
        """True if each required identifying field is a string. An empty string can be a name, or a missing one."""
        return all(isinstance(self.row.get(name), str) for name in self.declaration.key)

    @property
    def has_vhost(self) -> bool:
        """True if the item names the virtual host to which it belongs."""
        return isinstance(self.row.get("vhost"), str)

    @property
    def vhost(self) -> str:
        return self._read_text("vhost")

    @property
    def name(self) -> str:
        """Empty for a binding or a permission."""
        return self._read_text("name")

    # Virtual hosts, users and permissions

    @property
    def tags(self) -> list[str]:
        tags = self._read("tags")
        return [str(tag) for tag in tags] if isinstance(tags, list | tuple) else []

    @property
    def default_queue_type(self) -> str:
        return self._read_text("default_queue_type")

    @property
    def password_hash(self) -> str:
        return self._read_text("password_hash")

    @property
    def hashing_algorithm(self) -> str:
        return self._read_text("hashing_algorithm")

    @property
    def limits(self) -> Mapping[str, object]:
        """The limits of a user, or those that a ``vhost-limits`` parameter sets."""
        return self._read_table("value" if self.component == VHOST_LIMITS else "limits")

    @property
    def user(self) -> str:
        """The user to whom a permission is granted."""
        return self._read_text("user")

    @property
    def exchange(self) -> str:
        """The exchange of a topic permission."""
        return self._read_text("exchange")

    @property
    def permission_patterns(self) -> list[str]:
        return [self._read_text(name) for name in ("configure", "write", "read")]

    # Exchanges, queues and bindings

    @property
    def type(self) -> str:
        """The type of an exchange. Some releases also export it for a queue, beside ``x-queue-type``."""
        return self._read_text("type")

    @property
    def is_durable(self) -> bool:
        return bool(self._read("durable"))

    @property
    def is_auto_delete(self) -> bool:
        return bool(self._read("auto_delete"))

    @property
    def arguments(self) -> Mapping[str, object]:
        return self._read_table("arguments")

    @property
    def source(self) -> str:
        return self._read_text("source")

    @property
    def destination(self) -> str:
        return self._read_text("destination")

    @property
    def destination_type(self) -> str:
        return self._read_text("destination_type")

    @property
    def routing_key(self) -> str:
        return self._read_text("routing_key")

    # Policies and parameters

    @property
    def definition(self) -> Mapping[str, object]:
        """The settings of a policy. ``policy`` also covers operator policies."""
        return self._read_table("definition")

    @property
    def component(self) -> str:
        return self._read_text("component")

    @property
    def value(self) -> object:
        """The value of a parameter, whose shape depends on its component."""
        return self._read("value")

    @property
    def is_paused(self) -> bool | None:
        """True if the link is paused, or None if the item omits this and the importing broker decides."""
        paused = self._read("paused")
        return None if paused is None else bool(paused)

    @cached_property
    def _key(self) -> tuple[str, ...]:
        # Invalid values may be unhashable, and brokers reorder arguments.
        optional = (
            json.dumps(self._read(name) or None, sort_keys=True, default=repr)
            for name in self.declaration.optional_key
        )
        return (self.section, *(repr(self.row.get(name)) for name in self.declaration.key), *optional)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Item) and self._key == other._key

    def __hash__(self) -> int:
        return hash(self._key)

    @property
    def label(self) -> str:
        """A text that identifies the item, such as ``queue 'orders' in vhost '/'``."""
        names = {name: self._read(name) for name in (*self.declaration.key, *self.declaration.optional_key)}
        text = self.declaration.label.format(noun=self.section.removesuffix("s").replace("_", " "), **names)
        if arguments := names.get("arguments"):
            text += f" and {json.dumps(arguments, sort_keys=True, ensure_ascii=False)}"
        return f"{text} in vhost '{self._read('vhost')}'" if "vhost" in self.row else text

    @property
    def references(self) -> dict[str, str]:
        """Maps each identifying field to the section that it refers to, such as ``source`` to ``exchanges``.

        ``name`` refers to the item itself.
        """
        destination = "queues" if self.destination_type == "queue" else "exchanges"
        sections = {"vhost": "vhosts", "user": "users", "exchange": "exchanges", "source": "exchanges"}
        sections |= {"destination": destination, "name": self.section}
        return {name: section for name, section in sections.items() if name in self.declaration.key}

    @property
    def ends(self) -> list[Item]:
        """The source and the destination of a binding, without their settings. Empty for other items."""
        return [
            Item(section, {"vhost": self._read("vhost"), "name": self._read(name)})
            for name, section in self.references.items()
            if name in ("source", "destination")
        ]

    @property
    def is_reserved(self) -> bool:
        """True if only a broker can create the item, as with a predeclared exchange or a server-named queue."""
        match self.section:
            case "exchanges":
                return self._read("name") == DEFAULT_EXCHANGE or self.name.startswith(RESERVED_PREFIX)
            case "queues":
                return self.name.startswith(RESERVED_PREFIX)
            case "bindings":
                return self._read("source") == DEFAULT_EXCHANGE or any(
                    end.section == "queues" and end.is_reserved for end in self.ends
                )
            case _:
                return self.section == GLOBAL_PARAMETERS and self.name == CLUSTER_ID

    @property
    def is_cluster_identity(self) -> bool:
        """True if the item describes one particular cluster, and is therefore not part of a backup."""
        return self.section == GLOBAL_PARAMETERS and self.name in _CLUSTER_IDENTITY

    @property
    def is_link(self) -> bool:
        """True for a shovel or a federation upstream."""
        return self.section == "parameters" and self.component in (SHOVEL, UPSTREAM)

    @property
    def implicit_access(self) -> str:
        """The access beyond its virtual host that a link has if it runs without an owner, or an empty string."""
        if not self.is_link:
            return ""
        parameter = Parameter(self.vhost, self.component, self.name, self.value)
        try:
            return ", ".join(dict.fromkeys(find_implicit_access(parameter, env.MQ_LOOPBACK_USERS)))
        except ValueError:
            return ""  # The broker rejects it.

    @property
    def needs_approval(self) -> bool:
        """True if a link has ``implicit_access``. RabbitMQ records no owner, so any policymaker may have set it."""
        return bool(self.implicit_access) and not self._read("owner")

    @property
    def ambiguity(self) -> str:
        """The reason why the two brokers would read a link's URIs differently, or an empty string."""
        return describe_ambiguity(self.value) if self.is_link else ""

    @property
    def policy(self) -> PolicyRow | None:
        """The policy or operator policy that the item defines, if it is one and is well-formed."""
        is_operator = self.section == "parameters" and self.component == OPERATOR_POLICY
        value = self.value if is_operator else self.row if self.section == "policies" else None
        if not isinstance(value, Mapping):
            return None
        rules = Item("policies", value)
        pattern = rules._read("pattern")
        priority = rules._read("priority")
        definition = rules.fields.get("definition", {})
        if isinstance(priority, float) and math.isfinite(priority):  # RabbitMQ accepts any number.
            priority = math.floor(priority)
        if not (isinstance(pattern, str) and isinstance(priority, int) and isinstance(definition, Mapping)):
            return None
        return PolicyRow(
            self.name,
            pattern,
            str(rules._read("apply-to")),
            priority,
            definition,
            vhost=self.vhost,
            operator=is_operator,
        )

    def differing_fields(self, present: Item) -> list[str]:
        """Return the names of the fields in which the existing item ``present`` differs from this one.

        Except for limits, a field that only one side has is skipped, because releases export different fields.
        """
        saved = self.fields
        existing = {"limits": {}, **present.fields} if self.section == "users" else present.fields
        return sorted(
            name for name in saved.keys() & existing.keys() if not _is_same(name, saved[name], existing[name])
        )


def _is_same(name: str, saved: Any, present: Any) -> bool:
    if name == "value" and saved == mask_value(present):  # An unencrypted backup has no passwords.
        return True
    if name == "tags" and isinstance(saved, list) and isinstance(present, list):
        return set(map(str, saved)) == set(map(str, present))
    if isinstance(saved, Mapping) and isinstance(present, Mapping):
        # Brokers add these keys with their defaults.
        implied = {"arguments": (QUEUE_TYPE,), "value": ("apply-to", "priority")}.get(name, ())
        keys = (saved.keys() | present.keys()) - (set(implied) - (saved.keys() & present.keys()))
        if "stream" in (saved.get(QUEUE_TYPE), present.get(QUEUE_TYPE)):  # Never a default type.
            keys.add(QUEUE_TYPE)
        return all(key in saved and key in present and saved[key] == present[key] for key in keys)
    if name == "default_queue_type":
        # RabbitMQ 4 exports the node's default for a virtual host that has none. This broker exports "".
        default = env.MQ_DEFAULT_QUEUE_TYPE
        return UNDEFINED in (saved, present) or (saved or default) == (present or default)
    return bool(saved == present)


def is_section(rows: object) -> bool:
    """Return whether a JSON value is a list of objects."""
    return isinstance(rows, list) and all(isinstance(row, dict) for row in rows)


def items_of(definitions: Definitions, *sections: str) -> list[Item]:
    """Return the items of ``sections``, or by default of all sections."""
    return [Item(section, row) for section in sections or definitions for row in definitions.get(section, ())]


def definitions_of(items: Iterable[Item], sections: Iterable[str] = ()) -> dict[str, list[Row]]:
    """Group ``items`` by section. The result contains ``sections`` even if they are empty."""
    definitions: dict[str, list[Row]] = {section: [] for section in sections}
    for item in items:
        definitions.setdefault(item.section, []).append(item.row)
    return definitions


def for_backup(definitions: Definitions) -> dict[str, list[Any]]:
    """Remove the cluster's identity, and the section of the global parameters if it has nothing else.

    A backup keeps the messages of a shovel's queue, but not its bindings: the restored shovel binds a new one.
    """
    sections = {section: list(rows) for section, rows in definitions.items() if section != GLOBAL_PARAMETERS}
    abandoned = {
        queue for queue in items_of(sections, "queues") if queue.arguments.get(INTERNAL_PURPOSE) == SHOVEL
    }
    if abandoned and "bindings" in sections:
        bindings = items_of(sections, "bindings")
        sections["bindings"] = [item.row for item in bindings if abandoned.isdisjoint(item.ends)]
    return sections | definitions_of(
        item for item in items_of(definitions, GLOBAL_PARAMETERS) if not item.is_cluster_identity
    )


def without_link_resources(definitions: Definitions) -> dict[str, list[Row]]:
    """Remove the private queues and exchanges of links. After an import, they would fill without a consumer."""
    resources = items_of(definitions, "queues", "exchanges")
    private = {item for item in resources if INTERNAL_PURPOSE in item.arguments}
    kept = (item for item in items_of(definitions) if not private or private.isdisjoint((item, *item.ends)))
    return definitions_of(kept, definitions)


def compare(saved: Iterable[Item], present: Definitions) -> tuple[list[Item], dict[Item, list[str]]]:
    """Return the ``saved`` items that are not ``present``, and the differing fields of those that differ."""
    items = dict.fromkeys(saved)
    existing = {item: item for item in items_of(present)}
    different = {
        item: fields
        for item in items
        if item in existing and (fields := item.differing_fields(existing[item]))
    }
    return [item for item in items if item not in existing], different
