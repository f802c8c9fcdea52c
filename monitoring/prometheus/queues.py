"""The queue and replica metrics that only the console exports."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from brokers.adapters.fault_domains import count_missing_replicas
from brokers.domain.types import Queue, QueueCounter, Replica
from brokers.embedded.http_api.prometheus.exposition import COUNTER, ExportedMetric, aggregate
from monitoring.timeseries import live

QueueMetric = ExportedMetric[Queue]
ReplicaMetric = ExportedMetric[Replica]

EXTRA_QUEUE_FAMILY: Final = "mqconsole_queue_metrics"
REPLICA_FAMILY: Final = "replica_metrics"


def oldest_age(queue: Queue) -> float | None:
    """Return the age of the oldest message in seconds: 0 for an empty queue, None if it is unknown."""
    if queue.oldest_age is None and 0 in (queue.depth, queue.ready):
        return 0.0
    return queue.oldest_age


def _counter_reader(name: QueueCounter) -> Callable[[Queue], float | None]:
    return lambda queue: queue.counts.get(name)


def _traffic_control_reader(name: str) -> Callable[[Queue], float | None]:
    """Return a function that reads the metric ``name`` of a queue, or None if it has no traffic control."""
    return lambda queue: None if queue.gate is None else live.traffic_control_values(queue).get(name)


_TRAFFIC_CONTROL: Final = (
    ("paused", "1 if the queue's deliveries are paused"),
    ("paused_indefinitely", "1 if the queue's pause has no end time"),
    ("breaker_open", "1 if the queue's circuit breaker is open"),
    ("delivery_rate_limit", "Max messages per second that the queue delivers"),
)
_COUNTERS: Final[tuple[tuple[QueueCounter, str], ...]] = (
    ("published", "Messages published to the queue"),
    ("delivered", "Messages delivered from the queue"),
    ("acked", "Messages acknowledged"),
    ("redelivered", "Messages redelivered"),
    ("expired", "Messages expired"),
    ("dead_lettered", "Messages dead-lettered"),
    ("dropped", "Messages dropped or rejected because the queue was full"),
    ("deduplicated", "Messages dropped as duplicates"),
)

EXTRA_METRICS: Final = (
    QueueMetric(
        "queue_has_leader",
        "1 if the queue has a leader",
        lambda queue: queue.led,
    ),
    QueueMetric("queue_replicas", "Replicas of the queue", lambda queue: len(queue.replicas) or None),
    QueueMetric(
        "queue_replicas_up",
        "Running replicas of the queue",
        lambda queue: queue.online_replica_count if queue.replicas else None,
    ),
    QueueMetric(
        "queue_replica_lag_entries",
        "Maximum replica lag in log entries",
        lambda queue: queue.max_replica_lag,
    ),
    QueueMetric("queue_limit_ratio", "Queue length as a fraction of its length limit", live.limit_ratio_of),
    QueueMetric(
        "queue_wait_seconds",
        "Estimated wait time of a new message at the current consumption rate (capped at one day)",
        live.estimated_wait_s,
    ),
    QueueMetric(
        "queue_discarded_messages",
        "Messages discarded or refused, until a minute after the last loss",
        lambda queue: sum(queue.losses.values()),
    ),
    QueueMetric(
        "queue_backlog",
        "1 if messages wait for consumers. Delay queues, streams and MQTT sessions have no backlog",
        # Prometheus has no diagnosis that would dismiss a delay queue.
        lambda queue: (
            live.queue_values(queue, 0).get("backlog", 0)
            if queue.depth and (queue.holds_unroutable or not queue.is_delay_queue)
            else 0
        ),
    ),
    QueueMetric(
        "queue_failure_ratio",
        "Fraction of messages that are dead-lettered, except by the expiry in a delay queue",
        lambda queue: live.queue_values(queue, 0).get("failure_share", 0) if queue.dead_letter_rate else 0,
    ),
    QueueMetric(
        "queue_lag_seconds", "Time for which the most overdue message has been due", lambda queue: queue.lag
    ),
    QueueMetric(
        "queue_failed_arrival_ratio",
        "Fraction of the arriving messages that have failed in another queue",
        lambda queue: sum(queue.failure_origins.values()),
    ),
    QueueMetric("queue_oldest_message_age_seconds", "Age of the oldest message", oldest_age),
    *(QueueMetric(f"queue_{name}", help, _traffic_control_reader(name)) for name, help in _TRAFFIC_CONTROL),
    *(
        QueueMetric(
            f"queue_messages_{name}_total",
            f"{help} since the last leader change",
            _counter_reader(name),
            COUNTER,
        )
        for name, help in _COUNTERS
    ),
)
"""Metrics that have no RabbitMQ equivalent."""


def extra_queue_metrics(
    node_count: int, is_dead_letter_target: Callable[[Queue], bool]
) -> tuple[QueueMetric, ...]:
    """Return the metrics of ``EXTRA_QUEUE_FAMILY`` for a cluster of ``node_count`` nodes."""
    parked = QueueMetric(
        "queue_parked",
        "1 if the queue retains dead letters that no client consumes",
        lambda queue: bool(queue.messages) and not queue.was_consumed and is_dead_letter_target(queue),
    )
    missing = QueueMetric(
        "queue_replicas_missing",
        "Running replicas missing from the target count",
        lambda queue: count_missing_replicas(queue, node_count),
    )
    return (*EXTRA_METRICS, missing, parked)


REPLICA_LAG_METRICS: Final = (
    ReplicaMetric("replica_lag_entries", "Log entries behind the leader", lambda replica: replica.lag),
    ReplicaMetric("replica_lag_bytes", "Log bytes behind the leader", lambda replica: replica.lag_bytes),
    ReplicaMetric(
        "replica_lag_seconds",
        "Time since the replica was last caught up",
        lambda replica: replica.lag_seconds,
    ),
)
NODE_LAG_METRICS: Final = tuple(
    aggregate(
        replace(lag, name=f"node_{lag.name}", help=f"{lag.help}, maximum over the node's replicas"), max
    )
    for lag in REPLICA_LAG_METRICS
)
