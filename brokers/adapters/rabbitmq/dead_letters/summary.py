"""Groups the messages of a RabbitMQ dead-letter queue by cause, and caches the results."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final

from brokers.adapters.interfaces.dead_letters import DeadLetterSummary
from brokers.adapters.rabbitmq.consume import QueueReader
from brokers.adapters.rabbitmq.dead_letters.identity import QueueEnd
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.dead_letter_causes import Cause, group_by_cause, update_exceptions
from brokers.embedded.engine.core.amqp.properties import decode_properties

MAX_CACHED_QUEUES: Final = 20


@dataclass(frozen=True, slots=True)
class CachedSummary:
    """A cached summary of a queue's dead letters, with the message counters that reveal later changes."""

    groups: DeadLetterSummary
    counters: Hashable
    created_at: float
    duration_s: float


@dataclass(slots=True)
class SummaryCache:
    """The latest summaries of a cluster's queues. Cached because a scan delivers and requeues every message."""

    entries: OrderedDict[QueueKey, CachedSummary] = field(default_factory=OrderedDict)

    def add(self, queue: QueueKey, summary: CachedSummary) -> None:
        """Cache a summary, and evict the oldest entries beyond ``MAX_CACHED_QUEUES``."""
        self.entries[queue] = summary
        while len(self.entries) > MAX_CACHED_QUEUES:
            self.entries.popitem(last=False)


def summarize_dead_letters(reader: QueueReader) -> DeadLetterSummary:
    """Read a queue's messages and group them by cause."""
    causes: dict[Cause, Cause] = {}
    exceptions: dict[Cause, str] = {}
    labels: dict[int, tuple[Cause, int]] = {}
    latest = 0
    are_all_dated = True
    for message in iter(reader.next, None):
        labels[message.position] = causes.setdefault(message.cause, message.cause), (message.at or 0) * 1000
        headers = decode_properties(message.delivery.header).headers or {}
        update_exceptions(exceptions, message.cause, headers)
        latest = max(latest, message.dead_lettered_at)
        are_all_dated = are_all_dated and message.dead_lettered_at > 0
    end = QueueEnd.from_queue(latest, reader.ready, are_all_dated and reader.delivered_count == reader.ready)
    return group_by_cause(labels, exceptions, reader.ready, end.number)
