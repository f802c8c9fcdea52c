"""Message history for RabbitMQ queues: a size-limited stream that has the same bindings as the queue."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from brokers.adapters.interfaces import shovels
from brokers.adapters.interfaces.histories import HISTORY_STREAM_PREFIX as HISTORY_STREAM_PREFIX
from brokers.adapters.interfaces.histories import Histories, HistoryLimits, HistorySources
from brokers.adapters.interfaces.topology import ResourceKind
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.decoding import select_columns
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management
from brokers.adapters.rabbitmq.model import build_vhost_model, unpredictable_exchange_type
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import Queue, QueueKey
from brokers.text.translatable import gettext as _

MAX_QUEUE_NAME_BYTES: Final = 255
SEGMENTS_PER_STREAM: Final = 10
"""A stream removes only whole segment files, so its size limit is divided into this many."""
MAX_SEGMENT_BYTES: Final = 500_000_000
"""RabbitMQ's default segment size."""
PAGE_SIZE: Final = 500
"""The largest page of queues that RabbitMQ returns."""


def is_history(queue: Queue) -> bool:
    """Return whether ``queue`` is a stream that the console created to record another queue's messages."""
    return queue.type == "stream" and queue.name.startswith(HISTORY_STREAM_PREFIX)


class RabbitMQHistories(Histories):
    """Creates and deletes the streams that record copies of a queue's messages, through the management API."""

    def __init__(self, management: Management) -> None:
        self._api = management
        self._topology = RabbitMQTopology(management)

    def limits_by_queue(self) -> Mapping[QueueKey, HistoryLimits]:
        return {
            (row.vhost, row.name.removeprefix(HISTORY_STREAM_PREFIX)): _parse_limits(row.arguments)
            for row in self._streams()
        }

    def _streams(self) -> Iterator[responses.DeclaredQueue]:
        query = {
            "name": f"^{HISTORY_STREAM_PREFIX}",
            "use_regex": "true",
            "page_size": PAGE_SIZE,
            **select_columns(responses.DeclaredQueue),
            **WITHOUT_STATS,
        }
        page = pages = 1
        while page <= pages:
            response = self._api.get(responses.QueuePage, "queues", page=page, **query)
            yield from (row for row in response.items if row.type == "stream")
            page += 1
            pages = response.page_count

    def stream_name(self, queue: QueueKey) -> str:
        name = HISTORY_STREAM_PREFIX + queue[1]
        if len(name.encode()) > MAX_QUEUE_NAME_BYTES:
            raise RequestRejected(
                _("the queue name is too long: with the prefix %(prefix)s, it must not exceed %(max)s bytes")
                % {"prefix": HISTORY_STREAM_PREFIX, "max": MAX_QUEUE_NAME_BYTES}
            )
        return name

    def source_stream(self, queue: QueueKey) -> str:
        """Return the name of the stream that stores a queue's messages: the queue itself, or its history stream."""
        row = self._api.find_queue(responses.DeclaredQueue, *queue, **WITHOUT_STATS)
        return queue[1] if row.type == "stream" else self.stream_name(queue)

    def sources(self, queue: QueueKey) -> HistorySources:
        vhost, name = queue
        all_bindings = self._topology.bindings(vhost, destination=(ResourceKind.QUEUE, name)).rows
        # A move's exchange must be deleted with the queue, and messages moved by a type change are already
        # recorded.
        bindings = [binding for binding in all_bindings if not binding.source.startswith(shovels.MOVE_PREFIX)]
        declared = self._api.get(list[responses.DeclaredExchange], "exchanges", vhost) if bindings else []
        exchanges = build_vhost_model(vhost, exchanges=declared)
        # An exchange that picks one of its queues would divert messages from the queue to the history.
        excluded = [binding for binding in bindings if unpredictable_exchange_type(exchanges, binding.source)]
        return HistorySources([binding for binding in bindings if binding not in excluded], excluded)

    def enable(self, queue: QueueKey, limits: HistoryLimits) -> None:
        arguments = {
            "x-queue-type": "stream",
            "x-max-length-bytes": limits.bytes,
            "x-max-age": f"{limits.seconds}s",
            "x-stream-max-segment-size-bytes": min(MAX_SEGMENT_BYTES, limits.bytes // SEGMENTS_PER_STREAM),
        }
        self._topology.declare_queue(queue[0], self.stream_name(queue), arguments=arguments)
        self._sync_queue_bindings(queue)

    def disable(self, queue: QueueKey) -> None:
        self._api.delete("queues", queue[0], self.stream_name(queue))

    def sync_bindings(self) -> None:
        errors: list[Exception] = []
        for queue in self.limits_by_queue():
            try:
                self._sync_queue_bindings(queue)
            except (NotFound, RequestRejected) as error:  # This error affects only this queue.
                errors.append(error)
        if errors:
            raise errors[0]

    def _sync_queue_bindings(self, queue: QueueKey) -> None:
        vhost = queue[0]
        stream = self.stream_name(queue)
        # A deleted queue has no bindings. Remove the history's too, so that publishers learn that messages
        # are unroutable.
        expected = [replace(binding, destination=stream) for binding in self.sources(queue).included]
        actual = self._topology.bindings(vhost, destination=(ResourceKind.QUEUE, stream)).rows
        for binding in expected:
            if binding not in actual:
                self._topology.bind(binding)
        obsolete = [binding for binding in actual if binding not in expected]
        if obsolete and not self._is_down(queue):
            for binding in obsolete:
                self._topology.unbind(binding)

    def _is_down(self, queue: QueueKey) -> bool:
        """Return whether the queue's node is down. With Mnesia, RabbitMQ then omits the queue's bindings."""
        try:
            return self._api.find_queue(responses.DeclaredQueue, *queue, **WITHOUT_STATS).state == "down"
        except NotFound:
            return False


def _parse_limits(arguments: responses.Table) -> HistoryLimits:
    size = arguments.get("x-max-length-bytes")
    age = str(arguments.get("x-max-age", ""))
    seconds = age.removesuffix("s")
    return HistoryLimits(size if isinstance(size, int) else 0, int(seconds) if seconds.isdecimal() else 0)
