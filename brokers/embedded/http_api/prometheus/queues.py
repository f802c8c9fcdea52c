"""Queue metrics, by the families of RabbitMQ's ``/metrics/detailed``."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final, NamedTuple

from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.engine.control.statistics import list_statistics
from brokers.embedded.http_api.prometheus.exposition import COUNTER, ExportedMetric, export_statistic

QueueMetric = ExportedMetric[Queue]


class _Declared(NamedTuple):
    """The metric of a ``Statistic``."""

    metric: QueueMetric
    families: tuple[str, ...]
    is_summed: bool


QUEUE_COUNT: Final = QueueMetric("queues", "Queues", lambda queue: 1)
_DECLARED: Final = [
    _Declared(export_statistic(name, metric), metric.families, is_summed=statistic.total == "sum")
    for name, statistic in list_statistics(Queue).items()
    for metric in statistic.prometheus
]


def _head_timestamp(queue: Queue) -> float | None:
    return None if queue.oldest_age is None else round(time.time() - queue.oldest_age)


def _storage_metric(name: str, help: str, field: str) -> QueueMetric:
    return QueueMetric(f"queue_{name}", help, lambda queue: getattr(queue.storage, field, None))


def _location_metric(name: str, help: str, field: str, *, is_on_disk: bool = False) -> QueueMetric:
    """Define a metric that is a queue's ``field`` if its messages are in the given location, and otherwise 0."""

    def value(queue: Queue) -> float | None:
        if queue.storage is None:
            return None
        return getattr(queue, field) if queue.storage.is_on_disk == is_on_disk else 0

    return QueueMetric(f"queue_messages_{name}", help, value)


_STORAGE: Final = (
    _storage_metric("messages_ready_bytes", "Body size of ready messages", "ready_bytes"),
    _storage_metric("messages_unacked_bytes", "Body size of unacknowledged messages", "unacked_bytes"),
    _storage_metric("process_memory_bytes", "Memory of the leader's messages and indexes", "memory"),
    _location_metric("persistent", "Messages on disk", "depth", is_on_disk=True),
    _location_metric("persistent_bytes", "Body size of messages on disk", "bytes", is_on_disk=True),
    _location_metric("ram", "Messages that are only in memory", "depth"),
    _location_metric("ram_bytes", "Body size of messages that are only in memory", "bytes"),
    _location_metric("ready_ram", "Ready messages that are only in memory", "ready"),
    _location_metric("unacked_ram", "Unacknowledged messages that are only in memory", "unacked"),
)

_RAFT_TERM: Final = QueueMetric(
    "raft_term_total", "Raft term of the queue", lambda queue: queue.term or None, COUNTER
)
_COMPUTED_FAMILIES: Final[Mapping[str, tuple[QueueMetric, ...]]] = {
    "queue_coarse_metrics": (),
    "queue_consumer_count": (),
    "queue_metrics": (
        *_STORAGE,
        QueueMetric("queue_head_message_timestamp", "Unix timestamp of the oldest message", _head_timestamp),
    ),
    "ra_metrics": (_RAFT_TERM,),
}

QUEUE_FAMILIES: Final[Mapping[str, tuple[QueueMetric, ...]]] = {
    family: (*(declared.metric for declared in _DECLARED if family in declared.families), *computed)
    for family, computed in _COMPUTED_FAMILIES.items()
}
"""The queue metrics, by the family name that ``/metrics/detailed?family=`` accepts."""

AGGREGATED_METRICS: Final = (
    QUEUE_COUNT,
    *(declared.metric for declared in _DECLARED if declared.is_summed),
    _RAFT_TERM,
    *_STORAGE,
)
"""The metrics that the aggregated endpoint exports as sums per leader node."""
