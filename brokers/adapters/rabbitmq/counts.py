"""The current numbers of messages and consumers of a queue."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from threading import local
from typing import Final

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import Management
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.errors import ClusterError, ClusterUnavailable, NotFound
from brokers.domain.types import Queue, QueueKey
from brokers.system import clock

logger = logging.getLogger(__name__)

_TOTALS_QUERY: Final = {"disable_stats": "true", "enable_queue_totals": "true"}
"""Makes the API ask the queues instead of its statistics, which can be disabled or minutes old."""
LEADER_TIMEOUT_S: Final = 0.25
RECONNECT_INTERVAL_S: Final = 60.0
"""Time without connection attempts after AMQP was unreachable, so that a bulk operation times out only once."""


@dataclass(slots=True)
class _Batch:
    vhost: str = ""
    client: AmqpClient | None = None

    def close(self) -> None:
        if self.client is not None:
            self.client.close()
            self.client = None


def _with_totals(queue: Queue, row: responses.QueueTotals | None) -> Queue:
    if row is None or row.state not in ("running", "idle", "flow"):
        return queue.without_counts()
    if None in (row.messages, row.messages_ready, row.messages_unacknowledged):
        return queue.without_counts()
    return replace(
        queue,
        messages=row.all_messages,
        ready=row.messages_ready,
        unacked=row.messages_unacknowledged,
        scheduled=row.messages_scheduled,
    )


def _count_withheld(queue: Queue) -> int:
    """Return the messages that appear only in the total: scheduled ones, and dead letters that await a target."""
    return max(0, queue.message_count.known_part - (queue.ready_count + queue.unacked_count).known_part)


class QueueCounts:
    """Counts a queue's messages and consumers with a passive ``queue.declare``.

    That count is current, and covers clients of all protocols. The management API's statistics, which are seconds
    old, are the fallback if AMQP is unreachable, a connection limit is reached or the queue is exclusive.
    """

    def __init__(self, management: Management, connect: Callable[[str], AmqpClient] | None = None) -> None:
        self._api = management
        self._connect = connect
        self._reconnect_at = 0.0
        self._thread = local()

    @contextmanager
    def batch(self) -> Iterator[_Batch]:
        """Use one connection for this thread's consecutive counts in the same virtual host."""
        if (outer := getattr(self._thread, "batch", None)) is not None:
            yield outer
            return
        with closing(_Batch()) as batch:
            self._thread.batch = batch
            try:
                yield batch
            finally:
                self._thread.batch = None

    def ready(self, key: QueueKey) -> Count:
        """Return the number of ready messages. Raises ``NotFound``."""
        with suppress(NotFound):  # The API distinguishes a deleted queue from one whose node is down.
            if (counts := self._declare_passively(key)) is not None:
                return counts[0]
        return Count.estimated(self._api.get(responses.QueueTotals, "queues", *key).messages_ready)

    def refresh(self, queue: Queue) -> Queue:
        """Return ``queue`` with live message counts in place of RabbitMQ's periodic statistics."""
        if queue.state != "running":
            return queue.without_counts()
        if queue.messages is None:
            totals = self._read_totals(queue)
            # Only the node of its leader knows a quorum queue's totals. The others report zero.
            queue = totals if totals.messages or queue.type == "classic" else queue
        try:
            counts = None if queue.exclusive else self._declare_passively(queue.key, queue.type)
        except NotFound:
            return queue.without_counts()
        if counts is None:
            return replace(queue, exact_counts="none")
        ready, consumers = counts
        if not ready.is_known:
            return queue.without_counts()
        was_empty = queue.led and queue.messages in (0, None)  # A new queue has no statistics yet.
        queue = queue.with_counts(ready.known_part, consumers, _count_withheld(queue))
        if ready.accuracy == "exact":
            return replace(queue, exact_counts="ready")
        return replace(queue, exact_counts="probably-empty" if was_empty else "none")

    def confirm(self, queues: Sequence[Queue]) -> dict[QueueKey, Queue]:
        """Return classic and quorum queues with their own totals, which are unknown if a queue does not answer."""
        if len(queues) == 1 and queues[0].type == "classic":
            single = self._read_totals(queues[0])
            if single.messages is not None:  # RabbitMQ 3.10 has the totals only in a listing.
                return {single.key: single}
        # A listing reads each queue on the node of its leader.
        rows = {
            row.key: row
            for vhost in {queue.vhost for queue in queues}
            for row in self._api.get(list[responses.QueueTotals], "queues", vhost, **_TOTALS_QUERY)
        }
        with self.batch():
            return {
                queue.key: self._check_leader(_with_totals(queue, rows.get(queue.key))) for queue in queues
            }

    def _check_leader(self, queue: Queue) -> Queue:
        """Keep a quorum queue's totals only if its leader answers. Those of a stalled leader stay unchanged."""
        if queue.type != "quorum" or queue.messages is None:
            return queue
        with suppress(NotFound):
            if (counts := self._declare_passively(queue.key)) and counts[0].is_known:
                # Messages that were ready at the last report may be unacked or held now.
                ready = max(counts[0].known_part, queue.ready_count.known_part)
                return queue.with_counts(ready, counts[1], _count_withheld(queue))
        return queue.without_counts()

    def _read_totals(self, queue: Queue) -> Queue:
        try:
            return _with_totals(
                queue, self._api.get(responses.QueueTotals, "queues", *queue.key, **_TOTALS_QUERY)
            )
        except ClusterError as error:
            logger.debug("the totals of queue %r are unknown: %s", queue.key, error)
            return queue.without_counts()

    def _declare_passively(self, key: QueueKey, queue_type: str = "quorum") -> tuple[Count, int] | None:
        """Return the numbers of ready messages and consumers, or None if AMQP cannot be used."""
        if self._connect is None or clock.monotonic() < self._reconnect_at:
            return None
        vhost, name = key
        with self.batch() as batch:
            try:
                if batch.client is None or batch.client.closed or batch.vhost != vhost:
                    batch.close()
                    batch.client = self._connect(vhost)
                    batch.vhost = vhost
                started_at = clock.monotonic()
                ready, consumers = batch.client.count(name)
                if ready or consumers or queue_type != "quorum":
                    return Count.exact(ready), consumers
                # RabbitMQ also reports (0, 0) after it has waited in vain for a quorum queue's leader.
                elapsed_s = clock.monotonic() - started_at
                is_stalled = (
                    elapsed_s >= LEADER_TIMEOUT_S
                    and elapsed_s - batch.client.measure_round_trip() > LEADER_TIMEOUT_S / 2
                )
                return UNKNOWN if is_stalled else Count.estimated(0), consumers
            except NotFound:
                raise
            except ClusterError as error:
                logger.debug("counting queue %r from statistics instead of AMQP: %s", key, error)
                if isinstance(error, ClusterUnavailable) and batch.client is None:
                    self._reconnect_at = clock.monotonic() + RECONNECT_INTERVAL_S
                return None
