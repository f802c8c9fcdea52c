"""Metadata snapshots: the whole state as compact JSON.

Items are written and restored in insertion order, which is the same on all replicas, so replicas that applied
the same commands produce identical snapshots. The objects in a vhost are stored as lists of field values, so
adding a field changes the format.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, astuple
from typing import Any

import msgspec

from brokers.embedded.engine.cluster_format import FIRST_FORMAT, NEWEST_FORMAT
from brokers.embedded.engine.core.messages.table_values import (
    arguments_from_json,
    fields_to_json,
    to_compact_json,
)
from brokers.embedded.engine.core.metadata.events import (
    DefinitionsChanged,
    Event,
    MqttSessionsChanged,
    NodeChanged,
    NodeRemoved,
    ParametersChanged,
    PoliciesChanged,
    QueueChanged,
    QueueCreated,
    QueueDeleted,
    Reason,
    SiteChanged,
    TracingChanged,
    UserChanged,
    UserDeleted,
    VHostCreated,
    VHostDeleted,
)
from brokers.embedded.engine.core.metadata.mqtt import Session, Will
from brokers.embedded.engine.core.metadata.parameters import Parameter, Parameters
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.result_cache import ResultCache
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import (
    Binding,
    Exchange,
    NodeInfo,
    Permission,
    QueueInfo,
    ResourceKind,
    TopicPermission,
    User,
)
from brokers.embedded.engine.core.metadata.vhost import VHost


def dump(state: MetadataState) -> bytes:
    return b"".join(dump_in_parts(state))


def dump_in_parts(state: MetadataState) -> Iterator[bytes]:
    """Serialize the state as it is now, one resource at a time. Later changes do not affect the parts."""
    value = {
        "format": state.format,
        "cluster": state.cluster,
        "next_group": state.next_group,
        "next_node": state.next_node,
        "users": [_field_values(user) for user in state.users.values()],
        "permissions": [
            [user, vhost, *_field_values(granted)]
            for user, vhosts in state.permissions.items()
            for vhost, granted in vhosts.items()
        ],
        "topic_permissions": [
            [user, vhost, exchange, *_field_values(granted)]
            for user, vhosts in state.topic_permissions.items()
            for vhost, exchanges in vhosts.items()
            for exchange, granted in exchanges.items()
        ],
        "nodes": [_field_values(node) for node in state.nodes.values()],
        "automatic_balance": state.automatic_balance,
        "archive": state.archive,
        "sessions": state.result_cache.to_json(),
        "closed_connections": list(state.closed_connections),
        "user_limits": state.user_limits,
        "default_vhost": state.default_vhost,
        "global_parameters": state.global_parameters,
        "relocated_groups": sorted(state.relocated_groups),
    }
    if state.last_revision:
        value["last_revision"] = state.last_revision
    if state.site != Site():
        value["site"] = asdict(state.site)
    parts = _join_object(to_compact_json(value), {"vhosts": [*map(_dump_vhost, state.vhosts.values())]})
    return (part.encode("ascii") for part in parts)


def _join_object(fields: str, arrays: Mapping[str, Iterable[Iterable[str]]]) -> Iterator[str]:
    """Yield the JSON object ``fields``, extended with ``arrays``, whose items are JSON text in parts."""
    yield fields.removesuffix("}")
    for name, items in arrays.items():
        yield f',"{name}":['
        for number, item in enumerate(items):
            if number:
                yield ","
            yield from item
        yield "]"
    yield "}"


def _field_values(instance: object) -> list[object]:
    return [*fields_to_json(instance).values()]


def _dump_resources(resources: Iterable[object], first_field: int) -> Iterator[list[str]]:
    # The tuple is built at once, and its items are immutable.
    return ([to_compact_json(_field_values(item)[first_field:])] for item in tuple(resources))


def _dump_vhost(vhost: VHost) -> Iterator[str]:
    fields = {
        "name": vhost.name,
        "description": vhost.description,
        "tags": list(vhost.tags),
        "limits": vhost.limits,
        "tracing": vhost.tracing,
        "default_queue_type": vhost.default_queue_type,
        "is_protected": vhost.is_protected,
    }
    if vhost.link_holders or vhost.link_checkpoints:
        fields["links"] = [vhost.link_holders, vhost.link_checkpoints]
    if vhost.unused_exchanges:
        fields["unused_exchanges"] = sorted(vhost.unused_exchanges)
    if vhost.mqtt.subscribed_at:
        fields["mqtt_subscribed_at"] = vhost.mqtt.subscribed_at
    arrays = {
        "policies": _dump_resources(vhost.policies.values(), 0),
        "operator_policies": _dump_resources(vhost.operator_policies.values(), 0),
        "exchanges": _dump_resources(vhost.exchanges.values(), 1),
        "queues": _dump_resources((*vhost.queues.values(), *vhost.delay_queues.values()), 1),
        "bindings": _dump_resources(vhost.bindings, 1),
    }
    if parameters := tuple(vhost.parameters.values()):
        arrays["parameters"] = ([to_compact_json(astuple(item)[1:])] for item in parameters)
    for name, items in (("mqtt_sessions", vhost.mqtt.sessions), ("mqtt_wills", vhost.mqtt.due_wills)):
        if items:
            arrays[name] = ([to_compact_json(msgspec.to_builtins(item))] for item in tuple(items.items()))
    return _join_object(to_compact_json(fields), arrays)


def _load_policies(value: list[list[Any]]) -> dict[str, Policy]:
    return {
        name: Policy(name, pattern, apply_to, priority, arguments_from_json(definition))
        for name, pattern, apply_to, priority, definition in value
    }


def load(data: bytes) -> MetadataState:
    """Deserialize a state. Raise ``ValueError`` if ``data`` is invalid or has another format."""
    value = json.loads(data)
    if not isinstance(value, dict) or "format" not in value:
        raise ValueError("cannot load the cluster metadata: the data is not a snapshot of the metadata")
    if value["format"] not in range(FIRST_FORMAT, NEWEST_FORMAT + 1):
        raise ValueError(
            f"metadata snapshot has format {value['format']}; this release supports formats "
            f"{FIRST_FORMAT} to {NEWEST_FORMAT}"
        )
    try:
        return _load(value)
    except (KeyError, TypeError, AttributeError, msgspec.ValidationError) as error:
        raise ValueError(f"damaged metadata snapshot: {error!r}") from error


def _load(value: dict[str, Any]) -> MetadataState:
    state = MetadataState()
    state.cluster = value["cluster"]
    state.format = value["format"]
    state.next_group = value["next_group"]
    state.next_node = value["next_node"]
    state.last_revision = value.get("last_revision", 0)
    for item in value["vhosts"]:
        _load_vhost(state, item)
    state.users = {name: User(name, hash_, tuple(tags)) for name, hash_, tags in value["users"]}
    state.user_limits = {user: dict(limits) for user, limits in value["user_limits"].items()}
    for user, vhost, configure, write, read in value["permissions"]:
        state.permissions.setdefault(user, {})[vhost] = Permission(configure, write, read)
    for user, vhost, exchange, write, read in value["topic_permissions"]:
        user_permissions = state.topic_permissions.setdefault(user, {})
        user_permissions.setdefault(vhost, {})[exchange] = TopicPermission(write, read)
    state.default_vhost = value["default_vhost"]
    state.global_parameters = value["global_parameters"]
    state.nodes = {node[0]: NodeInfo(*node) for node in value["nodes"]}
    state.automatic_balance = value["automatic_balance"]
    state.archive = value.get("archive", {})
    state.result_cache = ResultCache.from_json(value["sessions"])
    state.closed_connections = dict.fromkeys(value["closed_connections"])
    state.relocated_groups = set(value["relocated_groups"])
    state.site = state.site.with_changes(value.get("site", {}))
    return state


def _load_vhost(state: MetadataState, value: dict[str, Any]) -> None:
    vhost = VHost(value["name"], value["description"], value["tags"], state.cascade)
    state.vhosts[vhost.name] = vhost
    vhost.limits = dict(value["limits"])
    vhost.default_queue_type = value["default_queue_type"]
    vhost.is_protected = value["is_protected"]
    vhost.tracing = value["tracing"]
    vhost.set_policies(_load_policies(value["policies"]), _load_policies(value["operator_policies"]))
    vhost.link_holders, vhost.link_checkpoints = value.get("links", ({}, {}))
    vhost.mqtt.subscribed_at = value.get("mqtt_subscribed_at", 0)
    for client_id, session in msgspec.convert(value.get("mqtt_sessions", ()), list[tuple[str, Session]]):
        vhost.mqtt.store(client_id, session)
    for client_id, wills in msgspec.convert(value.get("mqtt_wills", ()), list[tuple[str, tuple[Will, ...]]]):
        vhost.mqtt.store_due_wills(client_id, wills)
    vhost_name = vhost.name
    for row in value.get("parameters", ()):
        vhost.add_parameter(Parameter(vhost_name, *row))
    for *row, arguments in value["exchanges"]:
        vhost.add_exchange(Exchange(*[vhost_name, *row, arguments_from_json(arguments)]))
    for *row, arguments, group, replicas, home, type_, uid in value["queues"]:
        table = arguments_from_json(arguments)
        state.add_queue(QueueInfo(*[vhost_name, *row, table, group, tuple(replicas), home, type_, uid]))
    for source, kind, *row, arguments in value["bindings"]:
        vhost.bind(Binding(*[vhost_name, source, ResourceKind(kind), *row, arguments_from_json(arguments)]))
    vhost.unused_exchanges = set(value.get("unused_exchanges", ()))


def diff_states(before: MetadataState, after: MetadataState) -> list[Event]:
    """Return the events that take a node from state ``before`` to state ``after``.

    A snapshot does not record why a queue was deleted, so the reason is always ``Reason.DELETED``.
    """
    events: list[Event] = (
        [SiteChanged(before.site, after.site)] if before.site.version != after.site.version else []
    )
    events += [VHostDeleted(name) for name in before.vhosts if name not in after.vhosts]
    events += [VHostCreated(name) for name in after.vhosts if name not in before.vhosts]
    events += _queue_differences(before, after)
    events += [UserDeleted(name) for name in before.users if name not in after.users]
    events += [
        UserChanged(name) for name in after.users if _user_access(before, name) != _user_access(after, name)
    ]
    events += [PoliciesChanged(v.name) for v in after.vhosts.values() if _policies_differ(before, v)]
    events += [
        TracingChanged(name)
        for name, vhost in after.vhosts.items()
        if name in before.vhosts and before.vhosts[name].tracing != vhost.tracing
    ]
    events += [
        ParametersChanged(name)
        for name in before.vhosts | after.vhosts
        if _parameters(before, name) != _parameters(after, name)
    ]
    events += [NodeRemoved(node) for id_, node in before.nodes.items() if id_ not in after.nodes]
    events += [NodeChanged(node) for id_, node in after.nodes.items() if before.nodes.get(id_) != node]
    if not events and dump(before) != dump(after):
        events.append(DefinitionsChanged())
    return events + [
        MqttSessionsChanged(name, list(vhost.mqtt.sessions))
        for name, vhost in before.vhosts.items()
        if vhost.mqtt.sessions
    ]


def _user_access(state: MetadataState, user: str) -> tuple[object, ...]:
    return state.users.get(user), state.permissions.get(user), state.topic_permissions.get(user)


def _parameters(state: MetadataState, vhost: str) -> Parameters:
    return state.vhosts[vhost].parameters if vhost in state.vhosts else {}


def _policies_differ(before: MetadataState, vhost: VHost) -> bool:
    old = before.vhosts.get(vhost.name)
    if old is None:
        return bool(vhost.policies or vhost.operator_policies)
    return (old.policies, old.operator_policies) != (vhost.policies, vhost.operator_policies)


def _queue_differences(before: MetadataState, after: MetadataState) -> list[Event]:
    events: list[Event] = []
    for group, queue in before.by_group.items():
        current = after.by_group.get(group)
        if current is None:
            events.append(QueueDeleted(queue, Reason.DELETED))
        elif current != queue:
            events.append(QueueChanged(queue, current))
    events += [QueueCreated(queue) for group, queue in after.by_group.items() if group not in before.by_group]
    return events
