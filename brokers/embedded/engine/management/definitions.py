"""Exports definitions in RabbitMQ's format: topology, users, permissions, policies and parameters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from brokers.embedded.engine.control.definitions import (
    OPERATOR_POLICY,
    SECTIONS,
    VHOST_LIMITS,
    Item,
    for_backup,
)
from brokers.embedded.engine.control.protocol import bad_params
from brokers.embedded.engine.control.rows import Row
from brokers.embedded.engine.core.messages.table_values import (
    arguments_from_json,
    arguments_to_json,
    fields_to_json,
)
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import (
    CONSOLE_VHOST,
    RESERVED_PREFIX,
    Binding,
    QueueInfo,
    ResourceKind,
    User,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt.topics import is_session_queue
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE
from brokers.embedded.engine.node.pacing import Pacer


def export(state: MetadataState) -> dict[str, list[Row]]:
    """Return the definitions that belong in a backup, by section.

    They omit transient queues and exchanges with their bindings, and the parameters that identify the cluster.
    """
    return for_backup({section: list(_rows(state, section, is_complete=False)) for section in SECTIONS})


async def export_complete(state: MetadataState, sections: Sequence[str]) -> dict[str, list[Row]]:
    """Return ``sections`` as RabbitMQ exports them: only exclusive queues and their bindings are omitted.

    Raise ControlError ``bad-params`` for an unknown section.
    """
    if unknown := set(sections) - SECTIONS.keys():
        raise bad_params(f"unknown sections {sorted(unknown)}; use {', '.join(SECTIONS)}")
    selected = {section: _rows(state, section, is_complete=True) for section in sections}
    exported: dict[str, list[Row]] = {section: [] for section in sections}
    pacer = Pacer()
    for section, rows in selected.items():
        for row in rows:
            exported[section].append(row)
            await pacer.pace()
    return exported


def has_topology(state: MetadataState, item: Item) -> bool:
    """Return whether a complete export would contain the exchange, queue or binding, without exporting all."""
    vhost = state.vhosts.get(item.vhost)
    if vhost is None or vhost.name == CONSOLE_VHOST or not item.has_valid_key:
        return False
    name = item.destination if item.section == "bindings" else item.name
    if item.section == "exchanges":
        return name in vhost.exchanges and not name.startswith(RESERVED_PREFIX)
    if item.section == "queues":
        return name in vhost.queues and _is_exported(vhost.queues[name], is_complete=True)
    kind = ResourceKind.QUEUE if item.destination_type == "queue" else ResourceKind.EXCHANGE
    if kind is ResourceKind.QUEUE and is_session_queue(name):  # Too many bindings to scan per item.
        try:
            arguments = arguments_from_json(item.arguments)
            subscription = Binding(vhost.name, item.source, kind, name, item.routing_key, arguments)
            return vhost.has_binding(subscription.key)
        except TypeError, ValueError:
            return False
    return any(
        Item("bindings", _binding(binding)) == item
        for binding in vhost.bindings_to((kind, name))
        if binding.routing_key == item.routing_key
        and binding.source == item.source
        and _has_exported_ends(vhost, binding, is_complete=True)
    )


def _rows(state: MetadataState, section: str, *, is_complete: bool) -> Iterable[Row]:
    """Return one section of the export. Items are selected now but formatted lazily, so the caller can yield."""
    match section:
        case "users":
            return [_user(user, state.user_limits.get(user.name, {})) for user in state.users.values()]
        case "permissions":
            return permission_rows(state)
        case "topic_permissions":
            return topic_permission_rows(state)
        case "global_parameters":
            return [{"name": name, "value": value} for name, value in state.global_parameters.items()]
        case _:
            vhosts = state.application_vhosts()
            return chain.from_iterable([_vhost_rows(vhost, section, is_complete) for vhost in vhosts])


def _vhost_rows(vhost: VHost, section: str, is_complete: bool) -> Iterable[Row]:
    match section:
        case "vhosts":
            return [_vhost(vhost, is_complete)]
        case "parameters":
            return list(_parameters(vhost))
        case "policies":
            return [{"vhost": vhost.name, "name": p.name, **_policy(p)} for p in vhost.policies.values()]
        case "exchanges":
            return (
                fields_to_json(exchange)
                for name, exchange in list(vhost.exchanges.items())
                if (is_complete or exchange.durable) and not name.startswith(RESERVED_PREFIX)
            )
        case "queues":
            return (
                _queue(vhost, q, is_complete)
                for q in list(vhost.queues.values())
                if _is_exported(q, is_complete)
            )
        case _:
            return map(_binding, [b for b in vhost.bindings if _has_exported_ends(vhost, b, is_complete)])


def _vhost(vhost: VHost, is_complete: bool) -> Row:
    default_type = vhost.default_queue_type
    row: Row = {
        "description": vhost.description,
        "tags": list(vhost.tags),
        "default_queue_type": default_type,
    }
    # RabbitMQ reads the type in the metadata. When a backup is restored there, "quorum" keeps the queues of
    # clients that declare no type replicated. An import here prefers the top-level value, which can be empty.
    metadata = {**row, "default_queue_type": default_type or ("classic" if is_complete else "quorum")}
    if vhost.is_protected:
        metadata["protected_from_deletion"] = True
    return {"name": vhost.name, **row, "metadata": metadata}


def _parameters(vhost: VHost) -> Iterator[Row]:
    if vhost.limits:
        yield _parameter(vhost, VHOST_LIMITS, "limits", dict(vhost.limits))
    for policy in vhost.operator_policies.values():
        yield _parameter(vhost, OPERATOR_POLICY, policy.name, _policy(policy))
    for link in vhost.parameters.values():
        extensions = {
            key: value for key, value in (("owner", link.owner), ("paused", link.is_paused)) if value
        }
        yield _parameter(vhost, link.component, link.name, link.value) | extensions


def _user(user: User, limits: Mapping[str, int]) -> Row:
    algorithm, _, rest = user.password_hash.partition("$")
    return {
        "name": user.name,
        "password_hash": rest,
        "hashing_algorithm": algorithm or "rabbit_password_hashing_sha512",
        "tags": list(user.tags),
        "limits": dict(limits),
    }


def _parameter(vhost: VHost, component: str, name: str, value: Row) -> Row:
    return {"vhost": vhost.name, "component": component, "name": name, "value": value}


def _policy(policy: Policy) -> Row:
    return {
        "pattern": policy.pattern,
        "apply-to": policy.apply_to,
        "priority": policy.priority,
        "definition": arguments_to_json(policy.definition),
    }


def _binding(binding: Binding) -> Row:
    row = fields_to_json(binding)
    row["destination_type"] = row.pop("kind").value
    return row


def permission_rows(state: MetadataState) -> list[Row]:
    """Return the permissions of all users in all application virtual hosts."""
    return [
        {"user": user, "vhost": vhost, **fields_to_json(p)}
        for user, vhosts in state.permissions.items()
        for vhost, p in vhosts.items()
        if vhost != CONSOLE_VHOST
    ]


def topic_permission_rows(state: MetadataState) -> list[Row]:
    """Return the topic permissions of all users in all application virtual hosts."""
    return [
        {"user": user, "vhost": vhost, "exchange": exchange, **fields_to_json(p)}
        for user, vhosts in state.topic_permissions.items()
        for vhost, exchanges in vhosts.items()
        if vhost != CONSOLE_VHOST
        for exchange, p in exchanges.items()
    ]


def _queue(vhost: VHost, queue: QueueInfo, is_complete: bool) -> Row:
    # A queue that is older than the vhost's default type must not get that type when it is imported.
    needs_type = is_complete or vhost.default_queue_type not in ("", "classic")
    arguments = {**queue.arguments, QUEUE_TYPE: queue.type} if needs_type else queue.arguments
    return {
        "vhost": queue.vhost,
        "name": queue.name,
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "arguments": arguments_to_json(arguments),
    }


def _is_exported(queue: QueueInfo, is_complete: bool) -> bool:
    if queue.is_deleted:
        return False
    # Like an exclusive queue, a transient session queue belongs to the connections of one node.
    return queue.home is None or (
        is_complete and queue.exclusive is None and not is_session_queue(queue.name)
    )


def _has_exported_ends(vhost: VHost, binding: Binding, is_complete: bool) -> bool:
    if not (is_complete or vhost.exchanges[binding.source].durable):
        return False
    if binding.kind is ResourceKind.QUEUE:
        return _is_exported(vhost.queues[binding.destination], is_complete)
    return is_complete or vhost.exchanges[binding.destination].durable
