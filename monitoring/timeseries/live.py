"""Computes current metrics from a cluster's nodes and queues, without clock or database access.

The collector stores the results. Code that cannot rely on the collector computes them from a snapshot.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Final

from brokers.adapters.fault_domains import FaultDomains, count_missing_replicas, voting_nodes
from brokers.adapters.interfaces.clients import STUCK_AFTER_S
from brokers.domain.health import AffectedObjects, Health
from brokers.domain.refusals import is_recurring, label_target, list_refusals
from brokers.domain.types import Node, Queue, SiteRole, list_restrictions
from brokers.text.naming import escape_for_storage, queue_name
from monitoring.timeseries.metric import DECLARED_METRICS, PERCENTILE_METRICS
from monitoring.timeseries.subject import Subject, subject_of_queue

Values = dict[str, float]


def _list_totaled(total: str) -> list[str]:
    return [name for name, declared in DECLARED_METRICS.items() if declared.total == total]


CLUSTER: Final = Subject("cluster", "")
SUMMED_METRICS: Final = (*_list_totaled("sum"), "replicas_missing")
"""Queue metrics whose cluster value is the sum over all queues."""
METRICS_AGGREGATED_BY_MAX: Final = (
    *_list_totaled("max"),
    "lag",
    "replica_lag",
    "replica_lag_bytes",
    "replica_lag_seconds",
)
"""Queue metrics whose cluster value is the maximum over all queues."""
TRAFFIC_CONTROL_METRICS: Final = ("paused_indefinitely", "breaker_open", "delivery_rate_limit")
"""Queue metrics that exist only while the queue is paused, has a circuit breaker or has a rate limit."""
OWNER_FIELDS: Final = {"memory_share": "memory_owners", "disk_left_share": "disk_owners"}
"""The attribute of ``Node`` that explains each metric."""
MAX_WAIT_S: Final = 86_400.0
"""The cap on the estimated wait time, which is infinite if no messages are consumed."""
MIN_BACKLOG_S: Final = 5.0
"""Messages that wait for less than this are not a backlog."""
MIN_LOOP_SHARE: Final = 0.5
"""A queue may be in a redelivery loop if at least this fraction of deliveries are failed redeliveries."""
MIN_DUPLICATE_TAKEOVERS: Final = 10
"""The number of consecutive session takeovers that indicates two MQTT clients with the same ID."""
_QUEUE_METRICS: Final = {
    "lag": "lag",
    **{name: declared.field for name, declared in DECLARED_METRICS.items()},
}
"""The attribute of ``Queue`` that holds each metric."""


def compute_metrics(
    nodes: Sequence[Node],
    queues: Collection[Queue],
    connection_error: str | None = None,
    health: Health | None = None,
) -> dict[Subject, Values]:
    """Return the metrics of all subjects. Unknown metrics are omitted.

    If the cluster is unreachable (``connection_error`` is set), only ``reachable`` is returned.
    """
    if connection_error is not None:
        return {CLUSTER: {"reachable": 0.0}}
    metrics = {Subject("node", node.name): node_values(node) for node in nodes}
    node_count = len(nodes)
    draining = draining_nodes(nodes)
    queue_metrics = {
        Subject("queue", subject_of_queue(queue.vhost, queue.name)): queue_values(queue, node_count, draining)
        for queue in queues
    }
    at_risk = float(sum(map(FaultDomains(nodes).is_at_risk, map(voting_nodes, queues))))
    application_queues = [queue for queue in queues if not queue.is_internal]
    cluster = {
        **cluster_values(nodes, queue_metrics.values(), len(application_queues)),
        **health_values(health),
        "queues_at_risk": at_risk,
        "queues_without_statistics": float(sum(queue.lacks_statistics for queue in application_queues)),
    }
    return {CLUSTER: cluster, **metrics, **queue_metrics}


def health_values(health: Health | None) -> Values:
    """Return the cluster's metrics that come from its health checks."""
    return {} if health is None else {name: float(count) for name, count in health.problem_counts().items()}


def site_role_values(role: SiteRole) -> Values:
    return {"site_read_only": float(role != "primary"), "site_fenced": float(role == "fenced")}


def affected_objects(nodes: Collection[Node], health: Health | None) -> AffectedObjects:
    """Return the objects behind each cluster metric, such as the shovels that are down.

    For the node metrics in ``OWNER_FIELDS``, map each node's name to its largest owners as JSON.
    """
    affected = {} if health is None else dict(health.affected_objects())
    if exchanges := {escape_for_storage(name) for node in nodes for name in node.unroutable_exchanges}:
        affected["unroutable_rate"] = dict.fromkeys(exchanges, "")
    if expired := {escape_for_storage(name) for node in nodes for name in node.expired_queues}:
        affected["expired_queue_messages"] = dict.fromkeys(expired, "")
    if client_ids := find_duplicate_client_ids(nodes):
        affected["duplicate_client_ids"] = dict.fromkeys(map(escape_for_storage, client_ids), "")
    if refusals := [refusal for refusal in list_refusals(nodes) if is_recurring(refusal)]:
        affected["recurring_refusals"] = {label_target(refusal): refusal.text for refusal in refusals}
    for item in list_restrictions(nodes):
        label = escape_for_storage(queue_name(item.vhost, item.queue) if item.queue else item.vhost)
        affected["restrictions"] = {**affected.get("restrictions", {}), label: item.resource}
    for metric, field in OWNER_FIELDS.items():
        for node in nodes:
            if owners := getattr(node, field):
                affected[metric] = {**affected.get(metric, {}), node.name: json.dumps([*map(asdict, owners)])}
    return affected


def find_duplicate_client_ids(nodes: Iterable[Node]) -> list[str]:
    """Return the MQTT client IDs whose connections keep replacing each other, on one node or on several."""
    takeovers: Counter[str] = Counter()
    for node in nodes:
        takeovers.update(node.session_takeovers if node.running else {})
    return [client_id for client_id, count in takeovers.items() if count >= MIN_DUPLICATE_TAKEOVERS]


def draining_nodes(nodes: Iterable[Node]) -> frozenset[str]:
    """Return the nodes in maintenance mode. Their stopped replicas do not count as missing."""
    return frozenset(node.name for node in nodes if node.state == "draining")


def queue_values(queue: Queue, node_count: int, draining: Container[str] = ()) -> Values:
    """Return the metrics of one queue in a cluster of ``node_count`` nodes."""
    health = {"has_leader": float(queue.led), "quorum": float(queue.state != "no-quorum")}
    if queue.replicated:
        health |= _replica_values(queue, node_count, draining)
    if queue.is_internal or queue.is_task_stream:
        return health  # An internal queue's traffic must not count toward the cluster's totals.
    metrics = health | {
        name: float(value)
        for name, field in _QUEUE_METRICS.items()
        if (value := getattr(queue, field)) is not None
    }
    if not queue.expects_consumers and queue.consumers == 0:
        # The messages can be read at any time, so having no consumers must not raise an alert.
        del metrics["consumers"]
    if queue.mqtt_role or queue.is_failed_task_queue:
        metrics.pop("oldest_age", None)
    metrics |= _redelivery_metrics(metrics) | traffic_control_values(queue)
    if queue.discarded:
        metrics["discarded"] = float(sum(queue.losses.values()))
    if _has_waiting_messages(queue, metrics):
        metrics["backlog"] = 1.0
    # A delay queue dead-letters every message by design.
    if failure_rate := queue.dead_letter_rate and (
        queue.drop_rate if queue.is_delay_queue else queue.dead_letter_rate
    ):
        metrics["failure_share"] = failure_rate / max(failure_rate, queue.deliver_rate or 0.0)
    if (limit_ratio := limit_ratio_of(queue)) is not None:
        metrics["limit_share"] = limit_ratio
    if (seconds := estimated_wait_s(queue)) is not None:
        metrics["wait"] = seconds
    for measure, names in PERCENTILE_METRICS.items():
        if (percentiles := getattr(queue, measure)) is not None:
            metrics.update(zip(names, percentiles.by_name.values(), strict=True))
    return metrics


def has_backlog(queue: Queue) -> bool:
    """Return whether messages wait noticeably, in the queue or in the consumers' prefetch buffers."""
    if not (queue.ready or queue.unacked):
        return False  # Either the queue is empty, or it is reported as lacking statistics.
    if queue.evidence.overdue_s is not None:
        return queue.evidence.overdue_s >= MIN_BACKLOG_S
    prefetched = max(0, queue.unacked_count.known_part - queue.consumer_count.known_part)
    waiting = queue.ready_count.known_part + prefetched
    is_old = bool(queue.ready) and (queue.oldest_age or 0.0) >= MIN_BACKLOG_S
    return is_old or waiting > MIN_BACKLOG_S * (consume_rate_of(queue) or 0.0)


def _has_waiting_messages(queue: Queue, metrics: Values) -> bool:
    """Return whether messages wait for consumers, are held for long, or are redelivered in a loop."""
    if queue.holds_unroutable:
        return True
    # Only the history tells a delay queue from a work queue whose counters a leader change has reset.
    if not queue.depth or not queue.expects_consumers or queue.is_parking_lot:
        return False
    if queue.evidence.overdue_s == 0 and not queue.redeliver_rate:
        return False
    is_held = not queue.ack_rate if queue.oldest_age is None else queue.oldest_age >= STUCK_AFTER_S
    return is_held or has_backlog(queue) or metrics.get("redeliver_share", 0.0) >= MIN_LOOP_SHARE


def traffic_control_values(queue: Queue) -> Values:
    """Return the metrics of a queue's delivery pause, circuit breaker and rate limit."""
    metrics = {"paused": float(queue.is_paused)}
    if (gate := queue.gate) is None:
        return metrics
    if queue.is_paused:
        metrics["paused_indefinitely"] = float(gate.paused_until is None)
    if gate.breaker is not None:
        metrics["breaker_open"] = float(gate.is_breaker_open)
    if gate.rate is not None:
        metrics["delivery_rate_limit"] = gate.rate
    return metrics


def estimated_wait_s(queue: Queue) -> float | None:
    """Estimate how long a new message will wait at the current consumption rate.

    Return None unless the queue expects consumers and its rates are reported.
    """
    if queue.ready is None or not queue.expects_consumers:
        return None
    if not queue.ready:
        return 0.0
    if (consume_rate := consume_rate_of(queue)) is None:
        return None
    outflow = consume_rate + (queue.expire_rate or 0.0)
    return min(MAX_WAIT_S, queue.ready / outflow) if outflow > 0 else MAX_WAIT_S


def consume_rate_of(queue: Queue) -> float | None:
    """Return the messages per second that consumers take, or None if the rates are not reported."""
    if queue.ack_rate is None or queue.deliver_rate is None or queue.redeliver_rate is None:
        return None
    # Consumers with automatic acknowledgment appear only in the delivery rate.
    return max(queue.ack_rate, queue.deliver_rate - queue.redeliver_rate)


def limit_ratio_of(queue: Queue) -> float | None:
    """Return the queue's length as a fraction of its nearest limit, or None if it has no limit."""
    if queue.is_task_stream or queue.is_failed_task_queue:
        return None  # The console has chosen the limit, and reports its effects.
    size = queue.bytes
    if queue.scheduled:  # These messages take no room.
        size = None if queue.storage is None else queue.storage.ready_bytes
    limits = (
        (queue.ready, queue.max_length, "x-max-length"),
        (size, queue.max_bytes, "x-max-length-bytes"),
    )
    ratios = []
    for current, effective_limit, name in limits:
        # Fall back to the queue arguments if the cluster does not report the effective limit.
        limit = queue.arguments.get(name) if effective_limit is None else effective_limit
        # A queue with a limit of 1 holds only the latest value, and is meant to be full.
        if current is not None and isinstance(limit, int) and limit > 1:
            ratios.append(current / limit)
    return max(ratios, default=None)


def _replica_values(queue: Queue, node_count: int, draining: Container[str]) -> Values:
    followers = [replica for replica in queue.replicas if replica.role != "leader"]
    metrics = {"replicas_missing": float(count_missing_replicas(queue, node_count, draining) or 0)}
    if queue.max_replica_lag is None and any(replica.role != "down" for replica in followers):
        return metrics  # This kind of cluster does not report replica lag.
    metrics |= {
        "replica_lag": float(max((replica.lag or 0 for replica in followers), default=0)),
        "replica_lag_bytes": float(max((replica.lag_bytes or 0 for replica in followers), default=0)),
    }
    lags_s = [replica.lag_seconds for replica in followers if replica.lag_seconds is not None]
    if lags_s:
        metrics["replica_lag_seconds"] = max(lags_s)
    return metrics


def node_values(node: Node) -> Values:
    """Return one node's metrics. The collector adds the election rate, which needs two samples."""
    metrics = {} if node.joining else {"up": float(node.running)}
    if node.data_loss:  # A node that has lost the metadata never finishes starting.
        metrics["data_loss"] = float(len(node.data_loss))
    if not node.running:
        return metrics
    reported = {
        "leaders": node.leaders,
        "replicas": node.replicas,
        "connections": node.connections,
        "memory": node.memory,
        "disk_used": node.disk_used,
        "disk_free": node.disk_free,
        "fsync_ms": node.fsync_ms,
        "loop_delay_ms": node.loop_delay_ms,
        "cpu": node.cpu,
        "broken_links": len(node.relayed),
        "certificate_days": node.certificate_days,
        "clock_skew": None if node.clock_skew is None else abs(node.clock_skew),
    }
    metrics |= {name: float(value) for name, value in reported.items() if value is not None}
    if node.damaged_records is not None:
        metrics["damage_found"] = float(node.damage_totals.get("found", 0))
        metrics.setdefault("data_loss", 0.0)
    if node.has_alarm("memory") is not None:
        metrics["alarm"] = float(bool(node.alarms))
    if node.memory is not None and node.memory_limit:
        metrics["memory_share"] = node.memory / node.memory_limit
    if node.files is not None and node.files_limit:
        metrics["files_share"] = node.files / node.files_limit
    if node.disk_free is not None and node.disk_limit is not None:
        # 0 at the limit, where publishers are blocked; 0.5 when twice the limit is free.
        metrics["disk_left_share"] = max(0.0, 1 - node.disk_limit / node.disk_free) if node.disk_free else 0.0
    return metrics


def cluster_values(nodes: Sequence[Node], queues: Iterable[Mapping[str, float]], count: int) -> Values:
    """Return the cluster's metrics from its nodes and its queues' metrics. ``count`` excludes internal queues."""
    queue_metrics = list(queues)
    return {
        **node_summary_values(nodes),
        "queues_without_leader": float(sum(1 for queue in queue_metrics if not queue["has_leader"])),
        **aggregate_queues(lambda name: [queue[name] for queue in queue_metrics if name in queue], count),
    }


def aggregate_queues(known_values: Callable[[str], Sequence[float]], count: int) -> Values:
    """Return the sums and maximums over ``count`` queues.

    ``known_values`` returns the known values of a metric. A metric that no queue reports is omitted.
    """
    metrics = {"queues": float(count)}
    has_statistics = not count or bool(known_values("depth"))
    for name in SUMMED_METRICS:
        values = known_values(name)
        # Streams have no ready messages and omit a consumer count of 0; classic queues have no replicas.
        is_zero = name == "replicas_missing" or (has_statistics and name in ("ready", "consumers"))
        if values or not count or is_zero:
            metrics[name] = float(sum(values))
    has_replicas = bool(known_values("replicas_missing"))
    is_empty = has_statistics and not metrics["ready"]
    for name in METRICS_AGGREGATED_BY_MAX:
        values = known_values(name)
        if values or (is_empty if name in ("oldest_age", "lag") else not has_replicas):
            metrics[name] = max(values, default=0.0)
    return metrics | _redelivery_metrics(metrics)


def _redelivery_metrics(values: Mapping[str, float]) -> Values:
    is_known = values.keys() >= {"deliver_rate", "redeliver_rate", "ack_rate"}
    return {"redeliver_share": redelivery_ratio(values)} if is_known else {}


def redelivery_ratio(values: Mapping[str, float]) -> float:
    """Return the fraction of deliveries that are redeliveries and are not acknowledged this time either.

    Acknowledged redeliveries, which are normal after a leader change, count as progress.
    """
    delivered = values["deliver_rate"]
    failed_redelivery_rate = min(values["redeliver_rate"], delivered - values["ack_rate"])
    return min(1.0, max(0.0, failed_redelivery_rate / delivered)) if delivered else 0.0


def node_summary_values(nodes: Sequence[Node]) -> Values:
    """Return the cluster metrics that are derived from its nodes."""
    running = [node for node in nodes if node.running]
    unroutable = [node.unroutable_rate for node in running if node.unroutable_rate is not None]
    channels = [node.channels for node in running if node.channels is not None]
    reports_refusals = any(node.refusals is not None for node in running)
    recurring = float(sum(map(is_recurring, list_refusals(running))))
    return {
        **({"recurring_refusals": recurring} if reports_refusals else {}),
        **({"unroutable_rate": sum(unroutable)} if unroutable else {}),
        **({"channels": float(sum(channels))} if channels else {}),
        "remote_guest": float(any(node.allows_remote_guest for node in running)),
        "weak_cookie": float(any(node.has_weak_cookie for node in running)),
        "duplicate_client_ids": float(len(find_duplicate_client_ids(running))),
        "restrictions": float(len(list_restrictions(running))),
        "expired_queue_messages": float(sum(sum(node.expired_queues.values()) for node in running)),
        "reachable": 1.0,
        "nodes": float(len(nodes)),
        "nodes_running": float(len(running)),
        "quorum": float(2 * len(running) > sum(not node.joining for node in nodes)),
        "connections": float(sum(node.connections or 0 for node in running)),
    }
