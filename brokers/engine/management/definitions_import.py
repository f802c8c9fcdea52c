"""Imports definitions that this broker or RabbitMQ 3.x or 4.x exported, or that were written by hand."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final

from brokers.engine.control import protocol
from brokers.engine.control.definition_rows import (
    CLUSTER_IDENTITY,
    GLOBAL_PARAMETERS,
    OPERATOR_POLICY,
    VHOST_LIMITS,
    definition_key,
    split_tags,
)
from brokers.engine.control.gate_rows import PAUSE_FIELD
from brokers.engine.control.params import as_bad_params, optional_text, table, text
from brokers.engine.control.protocol import ControlError, bad_params
from brokers.engine.control.rows import Row
from brokers.engine.core.metadata import policies
from brokers.engine.core.metadata.global_parameters import CLUSTER_ID
from brokers.engine.core.metadata.passwords import has_wrong_length, stored_hash
from brokers.engine.core.metadata.state import MetadataState
from brokers.engine.core.metadata.topology import DEFAULT_EXCHANGE, RESERVED_PREFIX
from brokers.engine.core.queue.arguments import QUEUE_TYPE
from brokers.engine.management.definitions import ALL_SECTIONS, export_complete, has_topology
from brokers.engine.node.pacing import Pacer

TOPOLOGY_SECTIONS: Final = ("exchanges", "queues", "bindings")
"""The sections whose existing items are never overwritten, as in RabbitMQ."""
_TABLE_FIELDS: Final = ("arguments", "limits", "metadata")
_EXCHANGE_FLAGS: Final = ("durable", "auto_delete", "internal")

_log = logging.getLogger(__name__)

MethodCall = tuple[str, Row]
"""A control API method and its parameters."""


async def import_definitions(
    state: MetadataState,
    call: Callable[[str, Row], Awaitable[object]],
    definitions: Mapping[str, Any],
    *,
    overwrite: bool = False,
) -> dict[str, Any]:
    """Create the missing definitions. Existing ones stay unchanged, unless ``overwrite`` is set.

    ``overwrite`` selects RabbitMQ's rules: it replaces everything except ``TOPOLOGY_SECTIONS``, and skips the
    items that only a broker can create.

    Return the counts ``created`` (new or replaced) and ``kept`` (unchanged) by section. Each item that could
    not be imported has an entry in ``conflicts`` (a message) and in ``rejected`` (section, index and reason).
    """
    created: Counter[str] = Counter()
    unchanged: Counter[str] = Counter()
    rejected: list[tuple[str, int, str]] = []
    pacer = Pacer()
    for section in ALL_SECTIONS:
        items = definitions.get(section, [])
        if not isinstance(items, list) or not all(isinstance(row, dict) for row in items):
            raise bad_params(f"definitions: {section!r} must be a list of objects")
        is_topology = section in TOPOLOGY_SECTIONS
        existing = set()
        if items and not overwrite and not is_topology:
            current = await export_complete(state, [section])
            existing = {definition_key(section, row) for row in current[section]}
        for index, row in enumerate(items):
            await pacer.pace()
            exists = (
                has_topology(state, section, row) if is_topology else definition_key(section, row) in existing
            )
            if exists or (_is_reserved(section, row) if overwrite else _is_cluster_identity(section, row)):
                unchanged[section] += 1
                continue
            try:
                for method, params in _method_calls(section, _without_empty_fields(row)):
                    await call(method, params)
            except ControlError as error:
                if error.code not in (protocol.CONFLICT, protocol.NOT_FOUND, protocol.BAD_PARAMS):
                    raise
                rejected.append((section, index, error.text))
            else:
                created[section] += 1
    conflicts = [f"{section}: {reason}" for section, _index, reason in rejected]
    return {"created": created, "kept": unchanged, "conflicts": conflicts, "rejected": rejected}


def _is_cluster_identity(section: str, row: Row) -> bool:
    """Return whether the item identifies the cluster that it came from, so that a restore must not copy it."""
    return section == GLOBAL_PARAMETERS and str(row.get("name")) in CLUSTER_IDENTITY


def _is_reserved(section: str, row: Row) -> bool:
    """Return whether the item is one that a broker creates, such as a server-named queue."""
    name = str(row.get("name"))
    match section:
        case "exchanges":
            return name == DEFAULT_EXCHANGE or name.startswith(RESERVED_PREFIX)
        case "queues":
            return name.startswith(RESERVED_PREFIX)
        case "bindings":
            is_to_queue = row.get("destination_type") == "queue"
            is_to_skipped_queue = is_to_queue and str(row.get("destination")).startswith(RESERVED_PREFIX)
            return is_to_skipped_queue or row.get("source") == DEFAULT_EXCHANGE
        case _:
            return section == GLOBAL_PARAMETERS and name == CLUSTER_ID


def _without_empty_fields(row: Row) -> Row:
    """Remove null fields, and empty tables, which Erlang encodes as ``[]``.

    Also remove ``actor``: it is a parameter of control calls, which a file must not be able to set.
    """
    return {
        key: value
        for key, value in row.items()
        if value is not None and key != "actor" and not (key in _TABLE_FIELDS and value == [])
    }


def _method_calls(section: str, row: Row) -> Iterator[MethodCall]:
    """Yield the control API calls that create or replace an item."""
    match section:
        case "vhosts":
            yield from _vhost_calls(row)
        case "users":
            yield "set_user", _user_params(row)
        case "permissions" | "topic_permissions":
            yield f"set_{section}", row
        case "global_parameters":
            yield "set_global_parameter", row
        case "parameters":
            yield _parameter_call(row)
        case "policies":
            yield "set_policy", _policy_params(row)
        case "exchanges" | "queues":
            # Without a name, a declaration would create a server-named queue.
            if not row.get("name"):
                raise bad_params("'name' must not be missing or empty")
            arguments = dict(table(row, "arguments", {}))
            # Some RabbitMQ releases export this for the default.
            if arguments.get(QUEUE_TYPE) == "undefined":
                del arguments[QUEUE_TYPE]
            flags = _parse_string_flags(row) if section == "exchanges" else {}
            yield f"declare_{section[:-1]}", {**row, **flags, "arguments": arguments}
            if section == "queues" and PAUSE_FIELD in row:
                pause = _without_empty_fields(table(row, PAUSE_FIELD))
                yield "restore_pause", {**pause, "vhost": row.get("vhost", "/"), "name": row["name"]}
        case _:
            yield "bind", {**row, "kind": row.get("destination_type")}


def _parse_string_flags(exchange: Row) -> dict[str, bool]:
    """Return the flags that are written as strings. RabbitMQ accepts those for exchanges, but not for queues."""
    return {key: exchange[key] == "true" for key in _EXCHANGE_FLAGS if exchange.get(key) in ("true", "false")}


def _vhost_calls(row: Row) -> Iterator[MethodCall]:
    # Depending on the release, the fields are at the top level, in "metadata", or in both.
    fields = _without_empty_fields({**table(row, "metadata", {}), **row})
    yield "set_vhost", {**fields, "tags": split_tags(fields.get("tags", []))}
    for field, method in (("protected_from_deletion", "set_deletion_protection"), ("tracing", "set_tracing")):
        if field in fields:
            yield method, {"vhost": fields["name"], "on": fields[field]}


def _user_params(row: Row) -> Row:
    with as_bad_params():
        password_hash = stored_hash(text(row, "password_hash", ""), optional_text(row, "hashing_algorithm"))
        # Handwritten files often have such a hash. RabbitMQ imports it, and then no password matches.
        if has_wrong_length(password_hash):
            _log.warning("the password hash of user %r has the wrong length and is ignored", row.get("name"))
            password_hash = ""
    return {
        **row,
        "tags": split_tags(row.get("tags", [])),
        "password": row.get("password") or None,
        "password_hash": password_hash,
    }


def _parameter_call(row: Row) -> MethodCall:
    component, vhost, name = row.get("component"), row.get("vhost"), row.get("name")
    if component == VHOST_LIMITS:
        limits = {} if row.get("value") == [] else table(row, "value")
        return "set_vhost_limits", {"vhost": vhost, "limits": dict.fromkeys(policies.VHOST_LIMITS) | limits}
    if component == OPERATOR_POLICY:
        policy = _policy_params(_without_empty_fields(table(row, "value")))
        return "set_operator_policy", {**policy, "vhost": vhost, "name": name}
    raise bad_params(f"parameter {name!r} of component {component!r} is not supported by this cluster")


def _policy_params(row: Row) -> Row:
    return {
        "apply_to": row.get("apply-to", "all"),
        **row,
        "definition": _pairs_to_table(row.get("definition")),
    }


def _pairs_to_table(value: object) -> object:
    """Convert a list of ``[key, value]`` pairs, as ``rabbitmqctl`` exports an operator policy's definition."""
    if isinstance(value, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in value):
        return {str(key): item for key, item in value}
    return value
