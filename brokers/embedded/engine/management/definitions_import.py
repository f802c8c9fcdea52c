"""Imports definitions that this broker or RabbitMQ 3.x or 4.x exported, or that were written by hand."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from itertools import starmap
from typing import Final

from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.definitions import (
    EXPORT_FIELDS,
    GLOBAL_PARAMETERS,
    OPERATOR_POLICY,
    RABBITMQ_VHOST_LIMITS,
    SECTIONS,
    VHOST_LIMITS,
    Definitions,
    Item,
    is_section,
    items_of,
    without_nulls,
)
from brokers.embedded.engine.control.gate_rows import EXPORTED_PAUSE_FIELD
from brokers.embedded.engine.control.protocol import ControlError, as_bad_params, bad_params, validate
from brokers.embedded.engine.control.rabbitmq_sessions import SessionConverter, is_own_export, is_superseded
from brokers.embedded.engine.control.rows import Row
from brokers.embedded.engine.core.metadata.parameters import COMPONENTS, UPSTREAM, Parameter
from brokers.embedded.engine.core.metadata.passwords import has_wrong_length, stored_hash
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.mqtt.topics import is_session_queue
from brokers.embedded.engine.management.definitions import export_complete, has_topology
from brokers.embedded.engine.node.pacing import Pacer
from brokers.system.environment import env

TOPOLOGY_SECTIONS: Final = ("exchanges", "queues", "bindings")
"""The sections whose existing items are never overwritten, as in RabbitMQ."""
SUBSCRIPTION_BATCH_SIZE: Final = 64
MAX_NAMED_ITEMS: Final = 20
_VHOST_SWITCHES: Final = {"set_deletion_protection": "protected_from_deletion", "set_tracing": "tracing"}
"""The control methods that apply a field of a virtual host which ``set_vhost`` ignores."""
_PAUSED_LINKS: Final = (
    "new shovels and federation upstreams are imported paused, because the broker that exported them may still run "
    "them: {}. Start each with 'mqconsole ctl resume_link' when its consumers have moved, or import with "
    "MQ_IMPORTED_LINKS=running"
)
_RUNNING_LINKS: Final = (
    "new shovels and federation upstreams start at once: {}. If the broker that exported them still runs, import "
    "with MQ_IMPORTED_LINKS=paused"
)
_UNCHECKED_LINKS: Final = (
    "these links are imported paused, because they would have access beyond their virtual host: {}. Start one with "
    "'mqconsole ctl resume_link', or add \"paused\": false to it, only if its author may have that access"
)
_SKIPPED_NAME: Final = (
    "the cluster name {} is not imported, because two brokers with one name share their federation queues"
)
_CONVERTED_SESSIONS: Final = (
    "RabbitMQ's MQTT queues become persistent sessions, with their subscriptions but without messages: {}"
)
_SKIPPED_SESSIONS: Final = "these MQTT definitions belong to no persistent subscription, and are skipped: {}"

_log = logging.getLogger(__name__)

MethodCall = tuple[str, Row]
"""A control API method and its parameters."""


class _Takeover:
    """Adapts the items that would do harm if they were imported as another broker has exported them."""

    def __init__(self, state: MetadataState, definitions: Definitions, *, is_from_rabbitmq: bool) -> None:
        self._state = state
        self._sessions = SessionConverter(
            definitions, lambda queue: not is_from_rabbitmq or has_topology(state, queue)
        )
        self._is_export = any(field in definitions for field in EXPORT_FIELDS)
        self._checks_links = is_from_rabbitmq  # Tools that filter an export can drop its version.
        self._pauses_links = self._is_export and env.MQ_IMPORTED_LINKS == "paused"
        self._labels: defaultdict[str, list[str]] = defaultdict(list)
        """The items that each notice is about."""

    def adapt(self, item: Item) -> Item | None:
        """Return the item to import in place of ``item``, or None to skip it."""
        if self._checks_links and item.is_paused is None and self._gains_access(item):
            self._labels[_UNCHECKED_LINKS].append(f"{item.label} [{item.implicit_access:.300}]")
            return Item(item.section, {**item.row, "paused": True})
        if item.is_link and self._is_export and item.is_paused is None and self._find_link(item) is None:
            self._labels[_PAUSED_LINKS if self._pauses_links else _RUNNING_LINKS].append(item.label)
            return Item(item.section, {**item.row, "paused": True}) if self._pauses_links else item
        is_name = item.section == GLOBAL_PARAMETERS and item.name == "cluster_name"
        if is_name and self._pauses_links and self._would_rename_federation_queues(item.value):
            self._labels[_SKIPPED_NAME].append(repr(item.value))
            return None
        if (converted := self._sessions.convert(item)) is None:
            self._labels[_SKIPPED_SESSIONS].append(item.label)
        elif item.section == "queues" and converted is not item:
            self._labels[_CONVERTED_SESSIONS].append(item.label)
        return None if converted is None or is_superseded(self._state, converted) else converted

    def _gains_access(self, item: Item) -> bool:
        if not item.needs_approval:
            return False
        # A link that an operator has resumed must keep running when the same file is imported at the next start.
        link = self._find_link(item)
        return link is None or link.value != item.value

    def _find_link(self, item: Item) -> Parameter | None:
        vhost = self._state.vhosts.get(item.vhost)
        return None if vhost is None else vhost.parameters.get((item.component, item.name))

    def _would_rename_federation_queues(self, cluster_name: object) -> bool:
        has_upstream = any(parameter.component == UPSTREAM for parameter in self._state.parameters())
        return has_upstream and cluster_name != self._state.cluster_name("")

    def describe(self) -> Iterator[str]:
        for notice, labels in self._labels.items():
            more = [f"{len(labels) - MAX_NAMED_ITEMS} more"] if len(labels) > MAX_NAMED_ITEMS else []
            yield notice.format(", ".join([*labels[:MAX_NAMED_ITEMS], *more]))


async def import_definitions(
    state: MetadataState,
    call: Callable[[str, Row], Awaitable[object]],
    command: api.ImportDefinitions,
) -> api.Imported:
    """Import definitions by running, through ``call``, the control command that validates and creates each item."""
    definitions = command.definitions
    overwrite = command.overwrite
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
            note = await _deny_topics(state, call, item) if item.section == "topic_permissions" else ""
            rejected.append((item.section, index, error.text + note))
        else:
            created[item.section] += 1

    for section in SECTIONS:
        if not is_section(definitions.get(section, [])):
            raise bad_params(f"definitions: {section!r} must be a list of objects")
    takeover = _Takeover(state, definitions, is_from_rabbitmq=overwrite and not is_own_export(definitions))
    for section in SECTIONS:
        rows = definitions.get(section, [])
        is_topology = section in TOPOLOGY_SECTIONS
        existing = set()
        if rows and not overwrite and not is_topology:
            for present in items_of(await export_complete(state, [section])):
                existing.add(present)
                await pacer.pace()
        for index, row in enumerate(rows):
            await pacer.pace()
            if (item := takeover.adapt(Item(section, row))) is None:
                unchanged[section] += 1
                continue
            exists = has_topology(state, item) if is_topology else item in existing
            if exists or (item.is_reserved if overwrite else item.is_cluster_identity):
                unchanged[section] += 1
                continue
            # There can be thousands of MQTT subscriptions. Their order is irrelevant, so they share commits.
            if section == "bindings" and is_session_queue(item.destination):
                subscriptions.append((item, index))
            else:
                await create(item, index)
    for start in range(0, len(subscriptions), SUBSCRIPTION_BATCH_SIZE):
        await asyncio.gather(*starmap(create, subscriptions[start : start + SUBSCRIPTION_BATCH_SIZE]))
    conflicts = [f"{section}: {reason}" for section, _index, reason in rejected]
    return api.Imported(
        created=created,
        kept=unchanged,
        conflicts=conflicts,
        rejected=rejected,
        notices=list(takeover.describe()),
    )


async def _deny_topics(
    state: MetadataState, call: Callable[[str, Row], Awaitable[object]], item: Item
) -> str:
    """Replace a rejected topic permission, without which its user is unrestricted. Return a note for its error."""
    if not item.has_valid_key:
        return ""
    is_restricted = item.exchange in state.topic_permissions.get(item.user, {}).get(item.vhost, {})
    if is_restricted or item.user not in state.users or item.vhost not in state.vhosts:
        return ""
    denial = {"user": item.user, "vhost": item.vhost, "exchange": item.exchange, "write": "^$", "read": "^$"}
    try:
        await call("set_topic_permissions", denial)
    except ControlError as error:
        return f"; the user can use all topics of this exchange, because denying them failed: {error.text}"
    return "; the user is denied all topics of this exchange instead"


def _method_calls(item: Item, *, is_restore: bool = False) -> Iterator[MethodCall]:
    """Yield the control API calls that create or replace an item."""
    # These values are not validated yet. The control method does that, and its error quotes an invalid one.
    params = {**item.declaration.defaults, **item.fields}
    match item.section:
        case "vhosts":
            _table(params.get("metadata", {}), "metadata")  # Only invalid metadata is still there.
            yield "set_vhost", params
            for method, field in _VHOST_SWITCHES.items():
                if field in params:
                    yield method, {"vhost": item.name, "on": params[field]}
        case "users":
            password = params.get("password") or None
            yield "set_user", {**params, "password": password, "password_hash": _password_hash(params)}
        case "permissions" | "topic_permissions":
            yield f"set_{item.section}", params
        case "global_parameters":
            yield "set_global_parameter", params
        case "parameters" if item.component in COMPONENTS:
            yield "import_parameter", {**params, "is_restore": is_restore}
        case "parameters":
            yield _parameter_call(params)
        case "policies":
            yield "set_policy", {"apply_to": params["apply-to"], **params}
        case "exchanges" | "queues":
            # Without a name, a declaration would create a server-named queue.
            if not params.get("name"):
                raise bad_params("'name' must not be missing or empty")
            yield f"declare_{item.section[:-1]}", params
            if item.section == "queues" and EXPORTED_PAUSE_FIELD in params:
                pause = without_nulls(_table(params[EXPORTED_PAUSE_FIELD], EXPORTED_PAUSE_FIELD))
                yield "restore_pause", {**pause, "vhost": params.get("vhost", "/"), "name": item.name}
        case _:
            yield "bind", {**params, "kind": params.get("destination_type")}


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
    component = parameter.get("component")
    vhost = parameter.get("vhost")
    name = parameter.get("name")
    if component == VHOST_LIMITS:
        limits = dict.fromkeys(RABBITMQ_VHOST_LIMITS) | _table(parameter.get("value"), "value")
        return "set_vhost_limits", {"vhost": vhost, "limits": limits}
    if component == OPERATOR_POLICY:
        [(_method, policy)] = _method_calls(Item("policies", _table(parameter.get("value"), "value")))
        return "set_operator_policy", {**policy, "vhost": vhost, "name": name}
    raise bad_params(f"parameter {name!r} of component {component!r} is not supported by this cluster")
