"""Imports definitions that this broker or RabbitMQ 3.x or 4.x exported, or that were written by hand."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from itertools import starmap
from typing import Final

from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.definitions import (
    OPERATOR_POLICY,
    RABBITMQ_VHOST_LIMITS,
    SECTIONS,
    VHOST_LIMITS,
    Item,
    is_section,
    items_of,
    without_nulls,
)
from brokers.embedded.engine.control.gate_rows import EXPORTED_PAUSE_FIELD
from brokers.embedded.engine.control.protocol import ControlError, as_bad_params, bad_params, validate
from brokers.embedded.engine.control.rows import Row
from brokers.embedded.engine.core.metadata.parameters import COMPONENTS
from brokers.embedded.engine.core.metadata.passwords import has_wrong_length, stored_hash
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.mqtt.topics import is_session_queue
from brokers.embedded.engine.management.definitions import export_complete, has_topology
from brokers.embedded.engine.node.pacing import Pacer

TOPOLOGY_SECTIONS: Final = ("exchanges", "queues", "bindings")
"""The sections whose existing items are never overwritten, as in RabbitMQ."""
SUBSCRIPTION_BATCH_SIZE: Final = 64

_log = logging.getLogger(__name__)

MethodCall = tuple[str, Row]
"""A control API method and its parameters."""


async def import_definitions(
    state: MetadataState,
    call: Callable[[str, Row], Awaitable[object]],
    command: api.ImportDefinitions,
) -> api.Imported:
    """Import definitions by running, through ``call``, the control command that validates and creates each item."""
    definitions, overwrite = command.definitions, command.overwrite
    created: Counter[str] = Counter()
    unchanged: Counter[str] = Counter()
    rejected: list[tuple[str, int, str]] = []
    subscriptions: list[tuple[Item, int]] = []
    pacer = Pacer()

    async def create(item: Item, index: int) -> None:
        try:
            for method, params in _method_calls(item, is_restore=not overwrite):
                # "actor" is a parameter of control calls, which a file must not be able to set.
                await call(method, {name: value for name, value in params.items() if name != "actor"})
        except ControlError as error:
            if error.code not in (protocol.CONFLICT, protocol.NOT_FOUND, protocol.BAD_PARAMS):
                raise
            rejected.append((item.section, index, error.text))
        else:
            created[item.section] += 1

    for section in SECTIONS:
        rows = definitions.get(section, [])
        if not is_section(rows):
            raise bad_params(f"definitions: {section!r} must be a list of objects")
        is_topology = section in TOPOLOGY_SECTIONS
        existing = set()
        if rows and not overwrite and not is_topology:
            for item in items_of(await export_complete(state, [section])):
                existing.add(item)
                await pacer.pace()
        for index, row in enumerate(rows):
            await pacer.pace()
            item = Item(section, row)
            exists = has_topology(state, item) if is_topology else item in existing
            if exists or (item.is_reserved if overwrite else item.is_cluster_identity):
                unchanged[section] += 1
                continue
            # There can be thousands of MQTT subscriptions. Their order is irrelevant, so they share commits.
            if section == "bindings" and is_session_queue(str(item["destination"])):
                subscriptions.append((item, index))
            else:
                await create(item, index)
    for start in range(0, len(subscriptions), SUBSCRIPTION_BATCH_SIZE):
        await asyncio.gather(*starmap(create, subscriptions[start : start + SUBSCRIPTION_BATCH_SIZE]))
    conflicts = [f"{section}: {reason}" for section, _index, reason in rejected]
    return {"created": created, "kept": unchanged, "conflicts": conflicts, "rejected": rejected}


def _method_calls(item: Item, *, is_restore: bool = False) -> Iterator[MethodCall]:
    """Yield the control API calls that create or replace an item."""
    params = {**item.declaration.defaults, **item.fields}
    match item.section:
        case "vhosts":
            _table(params.get("metadata", {}), "metadata")  # Only invalid metadata is still there.
            yield "set_vhost", params
            if "protected_from_deletion" in params:
                yield (
                    "set_deletion_protection",
                    {"vhost": item["name"], "on": item["protected_from_deletion"]},
                )
            if "tracing" in params:
                yield "set_tracing", {"vhost": item["name"], "on": item["tracing"]}
        case "users":
            password = item["password"] or None
            yield "set_user", {**params, "password": password, "password_hash": _password_hash(params)}
        case "permissions" | "topic_permissions":
            yield f"set_{item.section}", params
        case "global_parameters":
            yield "set_global_parameter", params
        case "parameters" if item["component"] in COMPONENTS:
            yield "import_parameter", {**params, "is_restore": is_restore}
        case "parameters":
            yield _parameter_call(params)
        case "policies":
            yield "set_policy", {"apply_to": item["apply-to"], **params}
        case "exchanges" | "queues":
            # Without a name, a declaration would create a server-named queue.
            if not item["name"]:
                raise bad_params("'name' must not be missing or empty")
            yield f"declare_{item.section[:-1]}", params
            if item.section == "queues" and EXPORTED_PAUSE_FIELD in params:
                pause = without_nulls(_table(params[EXPORTED_PAUSE_FIELD], EXPORTED_PAUSE_FIELD))
                yield "restore_pause", {**pause, "vhost": params.get("vhost", "/"), "name": item["name"]}
        case _:
            yield "bind", {**params, "kind": item["destination_type"]}


def _table(value: object, name: str) -> Row:
    return validate(value, Row, name)


def _password_hash(user: Row) -> str:
    encoded = validate(user.get("password_hash", ""), str, "password_hash")
    algorithm = validate(user.get("hashing_algorithm", ""), str, "hashing_algorithm")
    with as_bad_params():
        password_hash = stored_hash(encoded, algorithm if "hashing_algorithm" in user else None)
        # Handwritten files often have such a hash. RabbitMQ imports it, and then no password matches.
        if has_wrong_length(password_hash):
            _log.warning("the password hash of user %r has the wrong length and is ignored", user.get("name"))
            return ""
    return password_hash


def _parameter_call(parameter: Row) -> MethodCall:
    component, vhost, name = parameter.get("component"), parameter.get("vhost"), parameter.get("name")
    if component == VHOST_LIMITS:
        limits = dict.fromkeys(RABBITMQ_VHOST_LIMITS) | _table(parameter.get("value"), "value")
        return "set_vhost_limits", {"vhost": vhost, "limits": limits}
    if component == OPERATOR_POLICY:
        [(_method, policy)] = _method_calls(Item("policies", _table(parameter.get("value"), "value")))
        return "set_operator_policy", {**policy, "vhost": vhost, "name": name}
    raise bad_params(f"parameter {name!r} of component {component!r} is not supported by this cluster")
