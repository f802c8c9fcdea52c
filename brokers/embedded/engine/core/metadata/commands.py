"""Constructors and serialization for the commands of the metadata Raft group.

A command is a JSON object in which ``op`` names the operation and ``id`` identifies the request (see
``result_cache.py``). The constructors return commands without an ID; the proposing node adds it. The function in
``changes/`` that applies a command documents its effect.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.messages.table_values import fields_to_json, to_compact_json
from brokers.embedded.engine.core.metadata.events import Reason
from brokers.embedded.engine.core.metadata.global_parameters import check_global_parameter
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.metadata.passwords import parse_hash
from brokers.embedded.engine.core.metadata.policies import Policy, check_limits, check_policy
from brokers.embedded.engine.core.metadata.topology import (
    DEFAULT_VHOST,
    Binding,
    Drain,
    Exchange,
    NodeInfo,
    Permission,
    QueueInfo,
)
from brokers.embedded.engine.core.queue.arguments import check_default_queue_type
from brokers.embedded.engine.core.routing.patterns import check_pattern

Command = dict[str, object]

_FULL_PERMISSION = Permission(".*", ".*", ".*")


def encode_command(command: Command) -> bytes:
    """Serialize a command as a log entry payload. Raise ``TypeError`` if it is not JSON-serializable."""
    return to_compact_json(command).encode("ascii")


def decode_command(payload: bytes) -> Command:
    """Parse the output of ``encode_command``. Raise ``ValueError`` if it is malformed."""
    command = json.loads(payload)
    if not isinstance(command, dict) or not isinstance(command.get("op"), str):
        raise ValueError(f"the Raft log entry is not a metadata command: {payload[:100]!r}")
    return command


def with_request_id(command: Command, boot: int, serial: int, low: int = 0) -> Command:
    """Return the command with a request ID. It is applied at most once per (boot, serial).

    ``low`` is the lowest serial for which the sender still awaits a result. Older results are discarded.
    """
    return {**command, "id": [boot, serial], "low": low}


def performed_by(command: Command, user: str) -> Command:
    """Return the command with the name of the user who requested it, if any. Applying it ignores the name."""
    return {**command, "performed_by": user} if user else command


# The cluster


def bootstrap(
    cluster: str,
    user: str,
    password_hash: str,
    nodes: Iterable[NodeInfo] = (),
    vhost: str = DEFAULT_VHOST,
    tags: Iterable[str] = ("administrator",),
    permission: Permission = _FULL_PERMISSION,
) -> Command:
    """Build a cluster's first command, which creates a vhost, a user (unless it is empty) and the initial nodes.

    Raise ``ValueError`` if the password hash is malformed.
    """
    parse_hash(password_hash)
    return {
        "op": "bootstrap",
        "cluster": cluster,
        "format": NEWEST_FORMAT,
        "user": user,
        "password_hash": password_hash,
        "nodes": [[node.id, node.name, dict(node.addresses)] for node in nodes],
        "vhost": vhost,
        "tags": list(tags),
        **fields_to_json(permission),
    }


def raise_format(format_: int) -> Command:
    """Build a command that raises the cluster's data and protocol version to ``format_``.

    All nodes must already support it.
    """
    return {"op": "raise_format", "format": format_}


def add_node(name: str, addresses: Mapping[str, str], node: int | None = None) -> Command:
    """Build a command that adds a node. Its result is the node ID: ``node``, or else the next free ID."""
    return {"op": "add_node", "name": name, "addresses": dict(addresses), "node": node}


def remove_node(node: int) -> Command:
    return {"op": "remove_node", "node": node}


def give_up_nodes(nodes: Iterable[int], fallback_node: int, cluster: str, next_group: int) -> Command:
    """Build a command that removes permanently lost ``nodes`` and their replicas.

    Queues left without a replica get one on ``fallback_node``. ``cluster`` is the new cluster ID: logs may
    resume from an earlier entry, and a reader that got further, such as an archive, must not treat the new
    entries as the same history. New queues get group numbers of at least ``next_group``, because logs may
    remain for queues whose declaration was lost.
    """
    return {
        "op": "give_up_nodes",
        "nodes": sorted(nodes),
        "node": fallback_node,
        "cluster": cluster,
        "next_group": next_group,
    }


def node_started(node: int, boot: int) -> Command:
    """Build a command that reports a node's restart, which deletes its previous transient queues."""
    return {"op": "node_started", "node": node, "boot": boot}


def node_lost(node: int, boot: int) -> Command:
    """Build a command that reports the node process with boot ID ``boot`` as unreachable.

    Its transient queues are deleted, so that clients on other nodes can reuse their names.
    """
    return {"op": "node_lost", "node": node, "boot": boot}


def node_gone(node: int, boot: int) -> Command:
    """Build a command that reports the exit of the node process with boot ID ``boot``.

    Its transient queues are deleted.
    """
    return {"op": "node_gone", "node": node, "boot": boot}


def set_drain(node: int, drain: Drain) -> Command:
    """Build a command that starts or ends draining a node for maintenance."""
    return {"op": "set_drain", "node": node, "drain": drain}


def update_archive(key: str, previous: object, value: object) -> Command:
    """Build a command that sets a field of the archive's record, if its value still is ``previous``."""
    return {"op": "update_archive", "key": key, "previous": previous, "value": value}


def set_automatic_balance(enabled: bool) -> Command:
    """Build a command that enables or disables automatic rebalancing of queue leaders."""
    return {"op": "set_automatic_balance", "on": enabled}


def set_global_parameter(name: str, value: object) -> Command:
    """Build a command that sets a global parameter. Its result is ``{"created": bool}``.

    Raise ``ValueError`` for an invalid name or value.
    """
    check_global_parameter(name, value)
    return {"op": "set_global_parameter", "name": name, "value": value}


def delete_global_parameter(name: str) -> Command:
    """Build a command that deletes a global parameter."""
    return {"op": "delete_global_parameter", "name": name}


# The standby site


def change_site(version: int, changes: Mapping[str, object], *, if_empty: bool = False) -> Command:
    """Build a command that changes fields of ``Site`` if it still has ``version``."""
    return {"op": "change_site", "version": version, "changes": dict(changes), "if_empty": if_empty}


def replicate(version: int, commands: Iterable[Command]) -> Command:
    """Build a command that applies ``commands`` on a standby whose ``Site`` still has ``version``."""
    return {"op": "replicate", "version": version, "commands": list(commands)}


# Virtual hosts and users


def set_vhost(
    name: str, description: str = "", tags: Iterable[str] = (), default_queue_type: str | None = None
) -> Command:
    """Create or update a vhost. A ``default_queue_type`` of None leaves it unchanged, and "" removes it.

    Raise ``ValueError`` for an unknown type.
    """
    command: Command = {"op": "set_vhost", "vhost": name, "description": description, "tags": list(tags)}
    if default_queue_type is not None:
        command["default_queue_type"] = check_default_queue_type("default_queue_type", default_queue_type)
    return command


def set_tracing(vhost: str, enabled: bool) -> Command:
    """Build a command that enables or disables tracing of publishes and deliveries to the firehose exchange."""
    return {"op": "set_tracing", "vhost": vhost, "on": enabled}


def set_deletion_protection(vhost: str, enabled: bool) -> Command:
    """Build a command that protects a vhost from deletion."""
    return {"op": "set_deletion_protection", "vhost": vhost, "on": enabled}


def delete_vhost(name: str) -> Command:
    return {"op": "delete_vhost", "vhost": name}


def set_user(
    name: str,
    password_hash: str | None = None,
    tags: Iterable[str] | None = None,
    limits: Mapping[str, object] | None = None,
) -> Command:
    """Build a command that creates or updates a user. A None argument leaves that field unchanged.

    An empty ``password_hash`` removes the password, and a malformed one raises ``ValueError``. For
    ``limits``, see ``set_user_limits``.
    """
    if password_hash:
        parse_hash(password_hash)
    check_limits(limits or {}, "user")
    return {
        "op": "set_user",
        "user": name,
        "password_hash": password_hash,
        "tags": None if tags is None else list(tags),
        **({"limits": dict(limits)} if limits else {}),
    }


def set_user_limits(user: str, limits: Mapping[str, object]) -> Command:
    """Build a command that changes the named limits of a user. A negative value removes a limit.

    Raise ``AmqpError`` 406 for an unknown limit.
    """
    check_limits(limits, "user")
    return {"op": "set_user_limits", "user": user, "limits": dict(limits)}


def delete_user(name: str) -> Command:
    return {"op": "delete_user", "user": name}


def set_permissions(user: str, vhost: str, configure: str, write: str, read: str) -> Command:
    """Build a command that sets permissions. Raise ``AmqpError`` 406 for an invalid regular expression."""
    for pattern in (configure, write, read):
        check_pattern(pattern)
    return {
        "op": "set_permissions",
        "user": user,
        "vhost": vhost,
        "configure": configure,
        "write": write,
        "read": read,
    }


def clear_permissions(user: str, vhost: str) -> Command:
    return {"op": "clear_permissions", "user": user, "vhost": vhost}


def set_topic_permissions(user: str, vhost: str, exchange: str, write: str, read: str) -> Command:
    """Build a command that sets the routing keys that a user may use on a topic exchange.

    Raise ``AmqpError`` 406 for an invalid regular expression.
    """
    for pattern in (write, read):
        check_pattern(pattern)
    return {
        "op": "set_topic_permissions",
        "user": user,
        "vhost": vhost,
        "exchange": exchange,
        "write": write,
        "read": read,
    }


def clear_topic_permissions(user: str, vhost: str, exchange: str | None = None) -> Command:
    """Build a command that clears topic permissions on ``exchange``, or on all exchanges if it is None."""
    return {"op": "clear_topic_permissions", "user": user, "vhost": vhost, "exchange": exchange}


def set_vhost_limits(vhost: str, limits: Mapping[str, int]) -> Command:
    """Build a command that replaces all limits of a vhost. Raise ``AmqpError`` 406 for an unknown limit."""
    check_limits(dict(limits))
    return {"op": "set_vhost_limits", "vhost": vhost, "limits": dict(limits)}


def set_policy(vhost: str, policy: Policy, operator: bool = False) -> Command:
    """Build a command that sets a policy or operator policy. Raise ``AmqpError`` 406 if it is invalid."""
    check_policy(policy, operator)
    return {
        "op": "set_policy",
        "vhost": vhost,
        "operator": operator,
        **fields_to_json(policy),
    }


def delete_policy(vhost: str, name: str, operator: bool = False) -> Command:
    return {"op": "delete_policy", "vhost": vhost, "name": name, "operator": operator}


# Runtime parameters


def set_parameter(parameter: Parameter, is_paused: bool | None = None) -> Command:
    """Build a command that stores a result of ``admit_parameter``. Its result is ``{"created": bool}``.

    An ``is_paused`` of None leaves the pause unchanged.
    """
    fields = {key: getattr(parameter, key) for key in ("vhost", "component", "name", "value", "owner")}
    return {"op": "set_parameter", **fields, "is_sealed": parameter.is_sealed, "is_paused": is_paused}


def delete_parameter(vhost: str, component: str, name: str, revision: int | None = None) -> Command:
    """Build a command that deletes a parameter. It is rejected (404) if that has another ``revision``."""
    return {
        "op": "delete_parameter",
        "vhost": vhost,
        "component": component,
        "name": name,
        "revision": revision,
    }


def pause_link(vhost: str, component: str, name: str, is_paused: bool) -> Command:
    return {"op": "pause_link", "vhost": vhost, "component": component, "name": name, "on": is_paused}


def restart_link(vhost: str, component: str, name: str) -> Command:
    return {"op": "restart_link", "vhost": vhost, "component": component, "name": name}


def assign_link(vhost: str, link: str, previous: int | None, holder: int | None) -> Command:
    """Build a compare-and-set of a link's holder. A ``holder`` of None also deletes the link's checkpoint."""
    return {"op": "assign_link", "vhost": vhost, "link": link, "previous": previous, "holder": holder}


def set_link_checkpoint(vhost: str, link: str, checkpoint: object, holder: int | None = None) -> Command:
    """Build a command that stores a link's progress. It is rejected (406) if the link has another ``holder``."""
    return {
        "op": "set_link_checkpoint",
        "vhost": vhost,
        "link": link,
        "checkpoint": checkpoint,
        "holder": holder,
    }


# Exchanges and bindings


def declare_exchange(
    exchange: Exchange, size: int = 0, nodes: Collection[int] = (), local: int = 0
) -> Command:
    """Build a command that declares an exchange. Its result is ``{"created": bool}``.

    ``size``, ``nodes`` and ``local`` place a delayed exchange's internal queue (see ``declare_queue``).
    """
    return {
        "op": "declare_exchange",
        **fields_to_json(exchange),
        "place": {"size": size, "nodes": sorted(nodes), "local": local},
    }


def delete_exchange(vhost: str, name: str, if_unused: bool = False) -> Command:
    return {"op": "delete_exchange", "vhost": vhost, "name": name, "if_unused": if_unused}


def finish_auto_delete(vhost: str, name: str) -> Command:
    """Build a command that deletes an exchange only if its automatic removal is still postponed."""
    return {**delete_exchange(vhost, name), "if_postponed": True}


def bind(binding: Binding, connection: str) -> Command:
    """Build a command that adds a binding. It is rejected for a queue exclusive to another connection."""
    return {"op": "bind", "connection": connection, **fields_to_json(binding)}


def unbind(binding: Binding, connection: str) -> Command:
    """Build a command that removes a binding if it exists."""
    return {"op": "unbind", "connection": connection, **fields_to_json(binding)}


# Queues


def declare_queue(
    queue: QueueInfo,
    size: int = 0,
    nodes: Collection[int] = (),
    local: int = 0,
    *,
    prefers_local: bool = False,
) -> Command:
    """Build a command that declares ``queue``. Its result is ``{"created": bool, "group": int}``.

    The group number is assigned when the command is applied. A transient queue specifies its home node. A
    replicated queue either lists its replicas, or gets ``size`` replicas chosen from ``nodes`` (the live
    nodes), where ``local`` is the client's node. The choice is made when the command is applied, so that
    concurrent declarations on different nodes are still spread evenly. ``choose_replicas`` describes
    ``prefers_local``.
    """
    fields = fields_to_json(queue)
    del fields["group"], fields["uid"]
    return {
        "op": "declare_queue",
        **fields,
        "place": {"size": size, "nodes": sorted(nodes), "local": local, "prefers_local": prefers_local},
    }


def delete_queue(vhost: str, name: str, group: int | None = None, reason: Reason = Reason.DELETED) -> Command:
    """Build a command that deletes a queue. Its result is ``{"deleted": bool}``.

    Pass ``group`` to avoid deleting a newer queue with the same name.
    """
    return {"op": "delete_queue", "vhost": vhost, "name": name, "group": group, "reason": reason.value}


def delete_queues_of_connection(connection: str) -> Command:
    """Build a command that deletes a closed connection's exclusive queues and rejects later ones."""
    return {"op": "delete_queues_of_connection", "connection": connection}


def set_replicas(vhost: str, name: str, group: int, replicas: Iterable[int]) -> Command:
    """Build a command that sets the queue's replica nodes, with the preferred leader first."""
    return {"op": "set_replicas", "vhost": vhost, "name": name, "group": group, "replicas": list(replicas)}
