"""Converts the queues and nodes of RabbitMQ's management API to the adapter's records.

A value that RabbitMQ does not report stays unknown: an invented 0 could fire or suppress an alert.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final, NamedTuple

from brokers.adapters.compat.releases import STREAM_RESTART_SINCE, parse_release
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.protocols import NO_UNCOUNTED_CLIENTS, UncountedClients
from brokers.adapters.rabbitmq.responses import NO_MESSAGE_STATS, count_of, rate_of
from brokers.adapters.statistics import total
from brokers.domain.types import DiscardReason, Node, Queue, Replica
from brokers.embedded.engine.control.rows import NodeState, QueueState

STATISTICS_INTERVAL_S: Final = 5
FULL_RATIO: Final = 0.99
"""A queue counts as full from this fraction of its limit, because a delivery leaves it slightly below."""
_MQTT_QOS_0: Final = "rabbit_mqtt_qos0_queue"
"""A queue type that passes messages straight to its subscriber. It stores none and reports no statistics."""
_SERVING_STATES: Final = ("running", "idle", "flow", "syncing", "live")
"""States in which a queue accepts and delivers messages. Without statistics, RabbitMQ reports "live"."""


class _Counts(NamedTuple):
    messages: int | None = None
    ready: int | None = None
    unacked: int | None = None


class _Rates(NamedTuple):
    publish: float | None = None
    deliver: float | None = None
    ack: float | None = None
    redeliver: float | None = None


def nodes_down(rows: Iterable[responses.NodeState]) -> frozenset[str]:
    """Return the names of the stopped nodes."""
    return frozenset(row.name for row in rows if not row.running)


def nodes_drained(rows: Iterable[responses.NodeState]) -> frozenset[str]:
    """Return the nodes in maintenance mode. Their quorum replicas are stopped but reported as online."""
    return frozenset(row.name for row in rows if row.being_drained)


def parse_queue(
    row: responses.Queue,
    down: frozenset[str] = frozenset(),
    drained: frozenset[str] = frozenset(),
    now: float | None = None,
    release: str = "",
    uncounted: UncountedClients = NO_UNCOUNTED_CLIENTS,
) -> Queue:
    """Parse a row of ``/api/queues``. ``down`` names the stopped nodes, and ``now`` is a Unix timestamp."""
    arguments = row.arguments
    policy = row.policy_definition or {}
    stats = row.message_stats
    leader_node = row.leader or row.node or None
    queue_type = row.type or _text_or_none(arguments.get("x-queue-type")) or "classic"
    members, online_members = _replica_nodes(
        row, leader_node, down | drained if queue_type == "quorum" else down
    )
    state = _queue_state(row, leader_node, members, online_members)
    leader = leader_node if state == "running" else None
    utilization = row.consumer_utilisation if row.consumer_capacity is None else row.consumer_capacity
    if _is_awaiting_statistics(row, queue_type):
        counts = _Counts()
        consumers = row.consumers or None
        rates = _Rates()
    else:
        counts = _Counts(row.all_messages, row.messages_ready, row.messages_unacknowledged)
        consumers = row.consumers
        rates = _queue_rates(row, has_uncounted_clients=uncounted.can_use(row.vhost, queue_type))
    if queue_type == _MQTT_QOS_0:
        counts = _Counts(messages=0, ready=0, unacked=0)
    queue = Queue(
        vhost=row.vhost,
        name=row.name,
        type=queue_type,
        leader_stays=queue_type == "stream" and parse_release(release) < STREAM_RESTART_SINCE,
        durable=row.durable,
        on_disk=row.durable,
        exclusive=bool(row.exclusive),
        auto_delete=row.auto_delete,
        arguments=arguments,
        leader=leader,
        state=state,
        replicas=_build_replicas(members, online_members, leader),
        messages=counts.messages,
        ready=None if queue_type == "stream" else counts.ready,
        unacked=counts.unacked,
        scheduled=row.messages_scheduled,
        bytes=row.message_bytes,
        consumers=consumers,
        gets=total((count_of(stats.get), count_of(stats.get_no_ack), count_of(stats.get_empty))),
        publish_rate=rates.publish,
        deliver_rate=rates.deliver,
        ack_rate=rates.ack,
        redeliver_rate=rates.redeliver,
        oldest_age=_head_message_age(row.head_message_timestamp, time.time() if now is None else now),
        counts=_reported_counters(
            {
                "published": stats.publish,
                "delivered": stats.deliver_get,
                "acked": stats.ack,
                "redelivered": stats.redeliver,
            }
        ),
        consumer_utilisation=utilization if consumers else None,
        policy=row.policy or None,
        operator_policy=row.operator_policy or None,
        dead_letter_exchange=_text_or_none(
            arguments.get("x-dead-letter-exchange", policy.get("dead-letter-exchange"))
        ),
        dead_letter_key=_text_or_none(
            arguments.get("x-dead-letter-routing-key", policy.get("dead-letter-routing-key"))
        ),
        max_length=_strictest_limit(arguments.get("x-max-length"), policy.get("max-length")),
        max_bytes=_strictest_limit(arguments.get("x-max-length-bytes"), policy.get("max-length-bytes")),
        message_ttl=_strictest_limit(arguments.get("x-message-ttl"), policy.get("message-ttl")),
        confirm_rate=None,
        expire_rate=None,
        dead_letter_rate=None,
        drop_rate=None,
    )
    discarded = estimate_discards(queue, policy, rate_of(row.messages_details))
    return replace(queue, discarded=discarded) if discarded else queue


def _is_awaiting_statistics(row: responses.Queue, queue_type: str) -> bool:
    """Return whether a new leader has no statistics yet, for which RabbitMQ reports 0 messages and no size."""
    has_rates = row.messages_details is not None
    return queue_type == "quorum" and has_rates and row.message_bytes is None and not row.messages


def _reported_counters[Name: str](counters: Mapping[Name, responses.EventCount]) -> dict[Name, int]:
    return {name: count for name, count in counters.items() if isinstance(count, int)}


def _text_or_none(value: object) -> str | None:
    return value if isinstance(value, str) else None


def estimate_discards(
    queue: Queue, policy: Mapping[str, object], growth: float | None
) -> dict[DiscardReason, int]:
    """Estimate the messages lost in one statistics interval, because RabbitMQ does not count them by queue.

    Only two cases are certain: a full queue receives more than it delivers, or a queue with a TTL receives
    messages, delivers none and hardly grows.
    """
    if queue.publish_rate is None or queue.deliver_rate is None or growth is None or not queue.ready:
        return {}
    missing_rate = queue.publish_rate - queue.deliver_rate - max(0.0, growth)
    if missing_rate <= 0:
        return {}
    count = math.ceil(missing_rate * STATISTICS_INTERVAL_S)
    is_full = queue.ready >= FULL_RATIO * (queue.max_length or math.inf) or (
        queue.byte_count.known_part >= FULL_RATIO * (queue.max_bytes or math.inf)
    )
    if is_full and queue.arguments.get("x-overflow", policy.get("overflow")) == "reject-publish":
        return {"refused": count}
    if queue.dead_letter_exchange is not None:
        return {}
    if is_full:
        return {"maxlen": count}
    has_ttl = "x-message-ttl" in queue.arguments or "message-ttl" in policy
    return {"expired": count} if has_ttl and not queue.deliver_rate and missing_rate > growth else {}


def _queue_rates(row: responses.Queue, *, has_uncounted_clients: bool) -> _Rates:
    """Return a queue's message rates.

    RabbitMQ omits the counters of an idle queue, so a missing counter normally means 0. It means "unknown" if the
    queue has no statistics, or if there is evidence of traffic that RabbitMQ does not count.
    """
    stats = row.message_stats
    # With ``rates_mode = none``, a row has message counts but no rates.
    if row.messages is None or (row.messages_details is None and stats == NO_MESSAGE_STATS):
        return _Rates()
    publish_rate = stats.publish_rate
    deliver_rate = stats.deliver_rate
    # Dead-lettering and local shovels are not counted either, and have no connection that would reveal them.
    growth = rate_of(row.messages_details) or 0.0
    is_refilled = bool(deliver_rate) and growth >= 0
    if not publish_rate and (growth > 0 or ((has_uncounted_clients or is_refilled) and not stats.publish)):
        publish_rate = None
    has_counted_consumers = deliver_rate or stats.deliver or stats.deliver_no_ack
    if row.consumers and not has_counted_consumers:
        return _Rates(publish=publish_rate)
    return _Rates(publish_rate, deliver_rate, stats.ack_rate, stats.redeliver_rate)


def _replica_nodes(
    row: responses.Queue, leader_node: str | None, down: Container[str]
) -> tuple[Sequence[str], Sequence[str]]:
    """Return the nodes that have a replica, and the subset whose replica is online.

    For a while, releases before 3.13 keep reporting failed nodes as online and their queues as running.
    """
    members: Sequence[str] | None = row.members
    online: Container[str]
    if members is not None:
        online = row.online or ()
    else:  # A classic queue: one replica, plus mirrors in releases that have them.
        mirrors = row.slave_nodes
        members = online = [*([leader_node] if leader_node else []), *mirrors]
        if (row.state or "running") not in _SERVING_STATES:
            online = mirrors
    return members, [node for node in members if node in online and node not in down]


def _queue_state(
    row: responses.Queue, leader_node: str | None, members: Sequence[str], online_members: Sequence[str]
) -> QueueState:
    """Return a queue's state. A just-declared queue has no state, and maybe no node; it counts as running."""
    if 2 * len(online_members) <= len(members) and members:
        return "no-quorum"
    is_serving = (row.state or "running") in _SERVING_STATES
    return "running" if is_serving and (leader_node in online_members or not members) else "electing"


def _build_replicas(
    members: Iterable[str], online_members: Container[str], leader: str | None
) -> tuple[Replica, ...]:
    """Return the replicas, leader first. Queue rows do not include replica lag."""
    replicas = [
        Replica(node, "down" if node not in online_members else "leader" if node == leader else "follower")
        for node in members
    ]
    return tuple(sorted(replicas, key=lambda replica: (replica.role != "leader", replica.node)))


def with_progress(replicas: Iterable[Replica], status: Sequence[responses.RaftMember]) -> tuple[Replica, ...]:
    """Add roles and lag from the Raft ``status`` of its members to a quorum queue's replicas."""
    members = {member.node: member for member in status}
    end = max((member.last_log_index or 0 for member in status), default=0)
    return tuple(_with_raft_progress(replica, members.get(replica.node), end) for replica in replicas)


def _with_raft_progress(replica: Replica, member: responses.RaftMember | None, end: int) -> Replica:
    if replica.role != "follower" or member is None or member.last_written is None:
        return replica
    if not isinstance(member.last_written, int):  # The node is running, but the replica is not.
        return Replica(replica.node, "down")
    is_voter = member.membership == "voter"
    return replace(replica, role="follower" if is_voter else "learner", lag=max(0, end - member.last_written))


def parse_rates(
    overview: responses.Overview, uncounted: UncountedClients = NO_UNCOUNTED_CLIENTS
) -> dict[str, float]:
    """Return the publish, confirm and unroutable rates, counting each message once. Omit unknown rates."""
    if overview.disable_stats or overview.rates_mode == "none":
        return {}
    stats = overview.message_stats
    rates = {"publish_rate": stats.publish_rate, "confirm_rate": stats.confirm_rate}
    known = {name: value for name, value in rates.items() if value is not None and (value or not uncounted)}
    unroutable_rate = total((stats.drop_rate, stats.return_rate))
    return known if unroutable_rate is None else {**known, "unroutable_rate": unroutable_rate}


def _head_message_age(timestamp: int | None, now: float) -> float | None:
    """Return the age in seconds of the head message's ``timestamp`` property, if that is plausible."""
    if timestamp is None or not 0 < timestamp < now + 3600:
        return None
    return max(0.0, now - timestamp)


def _strictest_limit(*limits: object) -> int | None:
    """Return the stricter of an argument's and a policy's limit."""
    return min((limit for limit in limits if isinstance(limit, int)), default=None)


def parse_nodes(
    rows: Iterable[responses.Node],
    listeners: Iterable[responses.Listener],
    queues: Iterable[Queue],
    connections: Iterable[responses.ListedConnection],
) -> tuple[Node, ...]:
    """Parse the rows of ``/api/nodes``, sorted by name, with counts from ``queues`` and ``connections``."""
    addresses = _amqp_listener_addresses(listeners)
    leaders: Counter[str] = Counter()
    replicas: Counter[str] = Counter()
    for queue in queues:
        if queue.leader is not None:
            leaders[queue.leader] += 1
        for replica in queue.replicas:
            replicas[replica.node] += 1
    connection_counts = Counter(connection.node for connection in connections)
    return tuple(
        _parse_node(
            number, row, addresses, leaders[row.name], replicas[row.name], connection_counts[row.name]
        )
        for number, row in enumerate(sorted(rows, key=attrgetter("name")), 1)
    )


def _parse_node(
    number: int,
    row: responses.Node,
    addresses: Mapping[str, str],
    leaders: int,
    replicas: int,
    connections: int,
) -> Node:
    name = row.name
    host = name.partition("@")[2]
    if not row.running:
        return Node(number, name, addresses.get(name, ""), "down", host=host)
    state: NodeState = "draining" if row.being_drained else "running"
    alarms = {"memory": row.mem_alarm, "disk": row.disk_free_alarm}
    return Node(
        number,
        name,
        addresses.get(name, ""),
        state,
        host=host,
        pid=_parse_pid(row.os_pid),
        uptime=None if row.uptime is None else row.uptime / 1000,
        leaders=leaders,
        replicas=replicas,
        connections=connections,
        memory=row.mem_used,
        memory_limit=row.mem_limit,
        disk_free=row.disk_free,
        disk_limit=row.disk_free_limit,
        files=row.fd_used,
        files_limit=row.fd_total,
        version=row.versions.get("rabbit"),
        alarms=tuple(resource for resource, is_raised in alarms.items() if is_raised),
        totals=_reported_counters(
            {
                "connections_opened": row.connection_created,
                "connections_closed": row.connection_closed,
                "channels": row.channel_created,
                "channels_closed": row.channel_closed,
                "queues_declared": row.queue_declared,
                "queues_created": row.queue_created,
                "queues_deleted": row.queue_deleted,
            }
        ),
    )


def _parse_pid(pid: str | int | None) -> int | None:
    try:
        return int(pid) if pid else None
    except ValueError:
        return None


def _amqp_listener_addresses(listeners: Iterable[responses.Listener]) -> dict[str, str]:
    """Return each node's AMQP host and port, preferring the TLS listener."""
    addresses = {}
    for listener in sorted(listeners, key=attrgetter("protocol")):  # "amqp" before "amqp/ssl"
        if listener.protocol in ("amqp", "amqp/ssl") and listener.port is not None:
            host = listener.ip_address
            if host in ("", "::", "0.0.0.0"):  # noqa: S104  detects a wildcard address; nothing is bound
                host = listener.node.partition("@")[2]
            addresses[listener.node] = (
                f"[{host}]:{listener.port}" if ":" in host else f"{host}:{listener.port}"
            )
    return addresses
