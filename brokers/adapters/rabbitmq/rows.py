"""Converts queue and node rows of RabbitMQ's management API to the adapter's records.

A value that RabbitMQ does not report stays unknown: an invented 0 could fire or suppress an alert.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from operator import itemgetter
from typing import Final

from brokers.adapters.compat.releases import STREAM_RESTART_SINCE, parse_release
from brokers.adapters.compat.rows import Row
from brokers.adapters.rabbitmq.protocols import NO_UNCOUNTED_CLIENTS, UncountedClients
from brokers.domain.types import DiscardReason, Node, Queue, Replica
from brokers.embedded.engine.control.rows import NodeState, QueueState

QUEUE_COLUMNS: Final = (
    "vhost",
    "name",
    "type",
    "durable",
    "exclusive",
    "auto_delete",
    "arguments",
    "state",
    "node",
    "leader",
    "members",
    "online",
    "slave_nodes",
    "messages",
    "messages_details.rate",
    "messages_ready",
    "messages_unacknowledged",
    "message_bytes",
    "head_message_timestamp",
    "consumers",
    "consumer_capacity",
    "consumer_utilisation",
    "policy",
    "operator_policy",
    "effective_policy_definition",
    "message_stats.publish",
    "message_stats.publish_details.rate",
    "message_stats.deliver",
    "message_stats.deliver_no_ack",
    "message_stats.deliver_get",
    "message_stats.deliver_get_details.rate",
    "message_stats.get",
    "message_stats.get_no_ack",
    "message_stats.get_empty",
    "message_stats.ack",
    "message_stats.ack_details.rate",
    "message_stats.redeliver",
    "message_stats.redeliver_details.rate",
)
"""The queue fields that the console reads, about a tenth of a full row."""
NODE_COLUMNS: Final = (
    "name",
    "running",
    "being_drained",
    "os_pid",
    "uptime",
    "mem_used",
    "mem_limit",
    "mem_alarm",
    "disk_free",
    "disk_free_limit",
    "disk_free_alarm",
    "fd_used",
    "fd_total",
    "applications.name",
    "applications.version",
    "connection_created",
    "connection_closed",
    "channel_created",
    "channel_closed",
    "queue_declared",
    "queue_created",
    "queue_deleted",
)
OVERVIEW_COLUMNS: Final = (
    "cluster_name",
    "node",
    "rabbitmq_version",
    "listeners",
    "disable_stats",
    "rates_mode",
    "message_stats.publish_details.rate",
    "message_stats.confirm_details.rate",
    "message_stats.drop_unroutable_details.rate",
    "message_stats.return_unroutable_details.rate",
)
CONNECTION_COUNT_QUERY: Final = {"columns": "name,node,vhost", "disable_stats": "true"}
"""The cheapest query of ``/api/connections`` that suffices for counting them."""
STATISTICS_INTERVAL_S: Final = 5
FULL_RATIO: Final = 0.99
"""A queue counts as full from this fraction of its limit, because a delivery leaves it slightly below."""
_MQTT_QOS_0: Final = "rabbit_mqtt_qos0_queue"
"""A queue type that passes messages straight to its subscriber. It stores none and reports no statistics."""
_SERVING_STATES: Final = ("running", "idle", "flow", "syncing", "live")
"""States in which a queue accepts and delivers messages. Without statistics, RabbitMQ reports "live"."""
_QUEUE_COUNTERS: Final = {
    "published": "publish",
    "delivered": "deliver_get",
    "acked": "ack",
    "redelivered": "redeliver",
}
_NODE_COUNTERS: Final = {
    "connections_opened": "connection_created",
    "connections_closed": "connection_closed",
    "channels": "channel_created",
    "channels_closed": "channel_closed",
    "queues_declared": "queue_declared",
    "queues_created": "queue_created",
    "queues_deleted": "queue_deleted",
}


def nodes_down(rows: Iterable[Row]) -> frozenset[str]:
    """Return the names of the stopped nodes among the rows of ``/api/nodes``."""
    return frozenset(row["name"] for row in rows if not row.get("running"))


def nodes_drained(rows: Iterable[Row]) -> frozenset[str]:
    """Return the nodes in maintenance mode. Their quorum replicas are stopped but reported as online."""
    return frozenset(row["name"] for row in rows if row.get("being_drained"))


def parse_queue(
    row: Row,
    down: frozenset[str] = frozenset(),
    drained: frozenset[str] = frozenset(),
    now: float | None = None,
    release: str = "",
    uncounted: UncountedClients = NO_UNCOUNTED_CLIENTS,
) -> Queue:
    """Parse a row of ``/api/queues``. ``down`` names the stopped nodes, and ``now`` is a Unix timestamp."""
    arguments = row.get("arguments") or {}
    policy = row.get("effective_policy_definition") or {}
    stats = row.get("message_stats") or {}
    leader_node = row.get("leader") or row.get("node") or None
    queue_type = row.get("type") or arguments.get("x-queue-type") or "classic"
    members, online_members = _replica_nodes(
        row, leader_node, down | drained if queue_type == "quorum" else down
    )
    state = _queue_state(row, leader_node, members, online_members)
    leader = leader_node if state == "running" else None
    utilization = row.get("consumer_capacity", row.get("consumer_utilisation"))
    # For a few seconds, until a new leader emits statistics, RabbitMQ reports 0 messages and no size.
    is_awaiting_statistics = (
        queue_type == "quorum" and "messages_details" in row and "message_bytes" not in row
    )
    count_row: Row = {} if is_awaiting_statistics and not row.get("messages") else row
    consumers = row.get("consumers") or count_row.get("consumers")
    rates = _queue_rates(count_row, has_uncounted_clients=uncounted.can_use(row["vhost"], queue_type))
    if queue_type == _MQTT_QOS_0:
        count_row = dict.fromkeys(("messages", "messages_ready", "messages_unacknowledged"), 0)
    queue = Queue(
        vhost=row["vhost"],
        name=row["name"],
        type=queue_type,
        leader_stays=queue_type == "stream" and parse_release(release) < STREAM_RESTART_SINCE,
        durable=row.get("durable", True),
        on_disk=row.get("durable", True),
        exclusive=row.get("exclusive", False),
        auto_delete=row.get("auto_delete", False),
        arguments=arguments,
        leader=leader,
        state=state,
        replicas=_build_replicas(members, online_members, leader),
        messages=count_row.get("messages"),
        ready=None if queue_type == "stream" else count_row.get("messages_ready"),
        unacked=count_row.get("messages_unacknowledged"),
        bytes=row.get("message_bytes"),
        consumers=consumers,
        gets=sum(stats.get(name, 0) for name in ("get", "get_no_ack", "get_empty")),
        publish_rate=rates["publish"],
        deliver_rate=rates["deliver_get"],
        ack_rate=rates["ack"],
        redeliver_rate=rates["redeliver"],
        oldest_age=_head_message_age(row.get("head_message_timestamp"), time.time() if now is None else now),
        counts={
            key: stats[rabbitmq_key] for key, rabbitmq_key in _QUEUE_COUNTERS.items() if rabbitmq_key in stats
        },
        consumer_utilisation=float(utilization)
        if consumers and isinstance(utilization, int | float)
        else None,
        policy=row.get("policy") or None,
        operator_policy=row.get("operator_policy") or None,
        dead_letter_exchange=arguments.get("x-dead-letter-exchange", policy.get("dead-letter-exchange")),
        dead_letter_key=arguments.get("x-dead-letter-routing-key", policy.get("dead-letter-routing-key")),
        max_length=_strictest_limit(arguments.get("x-max-length"), policy.get("max-length")),
        max_bytes=_strictest_limit(arguments.get("x-max-length-bytes"), policy.get("max-length-bytes")),
        message_ttl=_strictest_limit(arguments.get("x-message-ttl"), policy.get("message-ttl")),
        confirm_rate=None,
        expire_rate=None,
        dead_letter_rate=None,
        drop_rate=None,
    )
    discarded = estimate_discards(queue, policy, rate(row, "messages"))
    return replace(queue, discarded=discarded) if discarded else queue


def estimate_discards(queue: Queue, policy: Row, growth: float | None) -> dict[DiscardReason, int]:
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


def _queue_rates(row: Row, *, has_uncounted_clients: bool) -> dict[str, float | None]:
    """Return a queue's message rates by RabbitMQ's names.

    RabbitMQ omits the counters of an idle queue, so a missing counter normally means 0. It means "unknown" if the
    queue has no statistics, or if there is evidence of traffic that RabbitMQ does not count.
    """
    stats = row.get("message_stats") or {}
    # With ``rates_mode = none``, a row has message counts but no rates.
    if "messages" not in row or not (stats or "messages_details" in row):
        return dict.fromkeys(_QUEUE_COUNTERS.values())
    rates = {name: message_rate(stats, name) for name in _QUEUE_COUNTERS.values()}
    # Dead-lettering and local shovels are not counted either, and have no connection that would reveal them.
    growth = rate(row, "messages") or 0.0
    is_refilled = bool(rates["deliver_get"]) and growth >= 0
    if not rates["publish"] and (
        growth > 0 or ((has_uncounted_clients or is_refilled) and not stats.get("publish"))
    ):
        rates["publish"] = None
    has_counted_consumers = rates["deliver_get"] or stats.get("deliver") or stats.get("deliver_no_ack")
    if row.get("consumers") and not has_counted_consumers:
        rates |= dict.fromkeys(("deliver_get", "ack", "redeliver"))
    return rates


def _replica_nodes(
    row: Row, leader_node: str | None, down: Container[str]
) -> tuple[Sequence[str], Sequence[str]]:
    """Return the nodes that have a replica, and the subset whose replica is online.

    For a while, releases before 3.13 keep reporting failed nodes as online and their queues as running.
    """
    members: Sequence[str] | None = row.get("members")
    online: Container[str]
    if members is not None:
        online = row.get("online") or ()
    else:  # A classic queue: one replica, plus mirrors in releases that have them.
        mirrors = row.get("slave_nodes") or ()
        members = online = [*([leader_node] if leader_node else []), *mirrors]
        if (row.get("state") or "running") not in _SERVING_STATES:
            online = mirrors
    return members, [node for node in members if node in online and node not in down]


def _queue_state(
    row: Row, leader_node: str | None, members: Sequence[str], online_members: Sequence[str]
) -> QueueState:
    """Return a queue's state. A just-declared queue has no state, and maybe no node; it counts as running."""
    if 2 * len(online_members) <= len(members) and members:
        return "no-quorum"
    is_serving = (row.get("state") or "running") in _SERVING_STATES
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


def with_progress(replicas: Iterable[Replica], status: Sequence[Row]) -> tuple[Replica, ...]:
    """Add roles and lag from ``/api/queues/quorum/VHOST/NAME/status`` to a quorum queue's replicas."""
    rows = {row["Node Name"]: row for row in status}
    ends = [end for row in rows.values() if isinstance(end := row.get("Last Log Index"), int)]
    return tuple(
        _with_raft_progress(replica, rows.get(replica.node, {}), max(ends, default=0)) for replica in replicas
    )


def _with_raft_progress(replica: Replica, row: Row, end: int) -> Replica:
    written = row.get("Last Written")
    if replica.role != "follower" or written is None:
        return replica
    if not isinstance(written, int):  # The node is running, but the replica is not.
        return Replica(replica.node, "down")
    is_voter = row.get("Membership") == "voter"
    return replace(replica, role="follower" if is_voter else "learner", lag=max(0, end - written))


def parse_rates(overview: Row, uncounted: UncountedClients = NO_UNCOUNTED_CLIENTS) -> dict[str, float]:
    """Return the publish, confirm and unroutable rates, counting each message once. Omit unknown rates."""
    if overview.get("disable_stats") or overview.get("rates_mode") == "none":
        return {}
    stats = overview.get("message_stats") or {}
    rates = {f"{name}_rate": message_rate(stats, name) for name in ("publish", "confirm")}
    known = {name: value for name, value in rates.items() if value is not None and (value or not uncounted)}
    unroutable = (message_rate(stats, name) or 0.0 for name in ("drop_unroutable", "return_unroutable"))
    return {**known, "unroutable_rate": sum(unroutable)}


def rate(row: Row, counter: str) -> float | None:
    """Return a counter's change per second, or None if RabbitMQ does not report it."""
    value = (row.get(f"{counter}_details") or {}).get("rate")
    return None if value is None else float(value)


def message_rate(stats: Row, counter: str) -> float | None:
    """Return a rate from ``message_stats``, which contains a counter only after its first event."""
    return rate(stats, counter) if counter in stats or f"{counter}_details" in stats else 0.0


def _head_message_age(timestamp: object, now: float) -> float | None:
    """Return the age in seconds of the head message's ``timestamp`` property, if that is plausible."""
    if not isinstance(timestamp, int) or not 0 < timestamp < now + 3600:
        return None
    return max(0.0, now - timestamp)


def _strictest_limit(*limits: object) -> int | None:
    """Return the stricter of an argument's and a policy's limit."""
    return min((limit for limit in limits if isinstance(limit, int)), default=None)


def parse_nodes(
    rows: Iterable[Row],
    overview: Row,
    queues: Iterable[Queue],
    connections: Iterable[Row],
) -> tuple[Node, ...]:
    """Parse the rows of ``/api/nodes``, sorted by name, with counts from ``queues`` and ``connections``."""
    addresses = _amqp_listener_addresses(overview.get("listeners") or ())
    leaders: Counter[str] = Counter()
    replicas: Counter[str] = Counter()
    for queue in queues:
        if queue.leader is not None:
            leaders[queue.leader] += 1
        for replica in queue.replicas:
            replicas[replica.node] += 1
    connection_counts = Counter(str(row["node"]) for row in connections)
    return tuple(
        _parse_node(number, row, addresses, leaders[name], replicas[name], connection_counts[name])
        for number, (name, row) in enumerate(
            sorted(((str(row["name"]), row) for row in rows), key=itemgetter(0)), 1
        )
    )


def _parse_node(
    number: int, row: Row, addresses: Mapping[str, str], leaders: int, replicas: int, connections: int
) -> Node:
    name = row["name"]
    host = name.partition("@")[2]
    if not row.get("running"):
        return Node(number, name, addresses.get(name, ""), "down", host=host)
    state: NodeState = "draining" if row.get("being_drained") else "running"
    uptime = row.get("uptime")
    return Node(
        number,
        name,
        addresses.get(name, ""),
        state,
        host=host,
        pid=int(row["os_pid"]) if row.get("os_pid") else None,
        uptime=None if uptime is None else uptime / 1000,
        leaders=leaders,
        replicas=replicas,
        connections=connections,
        memory=_int_metric(row, "mem_used"),
        memory_limit=_int_metric(row, "mem_limit"),
        disk_free=_int_metric(row, "disk_free"),
        disk_limit=_int_metric(row, "disk_free_limit"),
        files=_int_metric(row, "fd_used"),
        files_limit=_int_metric(row, "fd_total"),
        version=applications(row).get("rabbit"),
        alarms=tuple(
            key
            for key, rabbitmq_key in (("memory", "mem_alarm"), ("disk", "disk_free_alarm"))
            if row.get(rabbitmq_key)
        ),
        totals={
            key: row[rabbitmq_key] for key, rabbitmq_key in _NODE_COUNTERS.items() if rabbitmq_key in row
        },
    )


def applications(row: Row) -> dict[str, str]:
    """Return the versions of a node's running applications, including plugins, by name."""
    return {application["name"]: application["version"] for application in row.get("applications") or ()}


def _int_metric(row: Row, name: str) -> int | None:
    """Return an integer metric, or None if the node reports text such as "unknown" instead."""
    value = row.get(name)
    return value if isinstance(value, int) else None


def _amqp_listener_addresses(listeners: Iterable[Row]) -> dict[str, str]:
    """Return each node's AMQP host and port, preferring the TLS listener."""
    addresses = {}
    for listener in sorted(
        listeners, key=lambda listener: str(listener.get("protocol"))
    ):  # "amqp" before "amqp/ssl"
        if listener.get("protocol") in ("amqp", "amqp/ssl"):
            node, host = listener["node"], listener.get("ip_address", "")
            if host in ("", "::", "0.0.0.0"):  # noqa: S104  detects a wildcard address; nothing is bound
                host = node.partition("@")[2]
            addresses[node] = f"[{host}]:{listener['port']}" if ":" in host else f"{host}:{listener['port']}"
    return addresses
