"""Reads a stream over AMQP 0-9-1, starting at an offset or a timestamp.

A delivery has its offset (``x-stream-offset``) but not its write time. A consumer can start at any second,
however, so write times are found by searching for the timestamps between which a message lies.

AMQP 0-9-1 cannot deliver every message of a stream: RabbitMQ skips compressed sub-entry batches, and closes
the connection at a message that it cannot convert. ``Stream.read`` reports both as a ``Gap``.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import pairwise
from types import TracebackType
from typing import Final, NamedTuple, Self

from brokers.adapters.amqp.amqp10 import is_converted
from brokers.adapters.amqp.client import REPLY_TIMEOUT_S, AmqpClient, DeliveredMessage
from brokers.adapters.rabbitmq.stream_index import OffsetSpec, StreamIndex
from brokers.domain.errors import ClusterUnavailable, RequestRejected, TemporarilyUnavailable
from brokers.domain.stream_gaps import Gap
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.system import clock
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

OFFSET_HEADER: Final = "x-stream-offset"
PREFETCH: Final = 1000
EMPTY_STREAM_TIMEOUT_S: Final = 0.5
"""The time to wait for a delivery before a stream with a message count of 0 is considered empty."""
INITIAL_PROBE_AGES_S: Final = (7 * 86400, 86400, 3600, 60, 0)
"""The ages in seconds that the search for a message's write time tries first. Users mostly view recent messages."""
MAX_CONCURRENT_PROBES: Final = 16
"""The number of timestamps whose stream offsets are looked up at once.

Each costs RabbitMQ a search of the segments.
"""
MAX_SPAN_PARTS: Final = 4
"""The maximum number of parts into which each iteration of the write-time search splits a time range."""
TIME_SEARCH_TIMEOUT_S: Final = 1.0
"""The time allowed for finding when messages were written."""
MAX_TIME_ERROR_S: Final = 60
"""The max time by which a reported write time may be too early if the search timed out."""
MAX_TIMESTAMP: Final = 1 << 32
"""A timestamp after all writes."""
IDLE_TIMEOUT_S: Final = 0.1
"""Time without a delivery after which the stream protocol is used to check for deliverable messages that remain."""
PROBE_TIMEOUT_S: Final = 2.0
"""Time without a delivery after which a stream counts as exhausted, if the stream protocol is unavailable."""
MAX_UNCONVERTIBLE_MESSAGES: Final = 200
"""The number of messages that RabbitMQ may fail to convert to AMQP 0-9-1 before reading stops.

Each one crashes the connection and writes a report to RabbitMQ's log.
"""
MAX_UNCONVERTIBLE_PER_PAGE: Final = 5
"""The lower limit on unconvertible messages for browsing and searching, which any user can repeat."""
CRASHES_TO_CONFIRM: Final = 2
"""Number of connection crashes at the same message after which that message counts as unconvertible."""
MAX_END_PROBES: Final = 64


class SkippedOffsets(Enum):
    """Classifies the stream offsets that AMQP 0-9-1 skips: offset tracking entries, or possibly messages.

    It is used only if the stream protocol is unavailable.
    """

    TRACKING = auto()
    """Skipped offsets are tracking entries: only AMQP clients write to the stream, so none is compressed."""
    SINGLE_IS_TRACKING = auto()
    """One skipped offset is a tracking entry; several may be old compressed messages (the plugin is off)."""
    UNKNOWN = auto()


class StreamMessage(NamedTuple):
    """A message of a stream. ``route`` is the exchange and routing key in wire format."""

    position: int
    route: bytes
    header: bytes
    body: bytes
    is_converted: bool = False
    """True if the message shows that it was published with AMQP 1.0 sections that AMQP 0-9-1 cannot represent."""


class _TimeSpan(NamedTuple):
    """Stream offsets that are known to be written in the range [``low``, ``high``) of Unix times."""

    low: int
    high: int
    positions: Sequence[int]

    @property
    def seconds(self) -> int:
        return self.high - self.low

    def split_points(self, parts: int) -> list[int]:
        """Return the timestamps that split this time range into ``parts`` equal parts."""
        points = {self.low + self.seconds * number // parts for number in range(1, parts)}
        return sorted(points - {self.low})

    def split(self, first_offsets: Iterable[tuple[int, int]]) -> Iterator[_TimeSpan]:
        """Split the time range at (timestamp, first offset) pairs, and yield the parts with messages."""
        low = self.low
        remaining = self.positions
        for second, first in first_offsets:
            if earlier := [position for position in remaining if position < first]:
                yield _TimeSpan(low, second, earlier)
            low = second
            remaining = remaining[len(earlier) :]
        if remaining:
            yield _TimeSpan(low, self.high, remaining)


class Stream:
    """A reader for the offsets ``first`` to ``end`` - 1 that a RabbitMQ stream had when it was opened.

    ``index`` is a stream protocol connection that tells which offsets hold messages, and is closed with the
    reader. Without one, ``skips`` decides which undelivered offsets are reported as unreadable.
    """

    def __init__(
        self, connect: Callable[[], AmqpClient], name: str, index: StreamIndex | None, skips: SkippedOffsets
    ) -> None:
        self._connect = connect
        self._connection: AmqpClient | None = None
        self._name = name
        self._index = index
        self._skips = skips
        self._is_last_deliverable = True
        self.unconvertible = 0
        """The number of messages that crashed a connection, which ``max_unconvertible`` limits."""
        self.max_unconvertible = MAX_UNCONVERTIBLE_MESSAGES
        try:
            if index is not None and not index.end:
                # A replica that is still catching up looks empty too, so ask over AMQP 0-9-1 as well.
                index.close()
                index = self._index = None
            self.first, self.end = self._bounds() if index is None else (index.first, index.end)
        except BaseException:
            self.close()
            raise

    @property
    def _client(self) -> AmqpClient:
        if self._connection is None or self._connection.closed:
            self._connection = self._connect()
        return self._connection

    @property
    def is_abandoned(self) -> bool:
        """True if reading gave up because too many messages could not be converted to AMQP 0-9-1.

        Each such message crashes the connection. All further offsets count as unreadable.
        """
        return self.unconvertible >= self.max_unconvertible

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def send_heartbeat(self) -> None:
        """Send an AMQP heartbeat to keep the idle reading connection open."""
        self._client.send_heartbeat()

    def close(self) -> None:
        for connection in (self._connection, self._index):
            if connection is not None:
                connection.close()

    def require_end_offset(self, end: int) -> None:
        """Raise ``TemporarilyUnavailable`` if the stream ends before ``end``, a position that was seen earlier."""
        # This replica may lag. That is permanent only if the history was recreated.
        if self.end < end:
            raise TemporarilyUnavailable(
                _(
                    "the queue's message history currently ends at position %s, earlier than expected; the "
                    "stream replica being read may be lagging"
                )
                % f"{self.end:,}"
            )

    def compare_with_leader(self) -> int:
        """Return how many more offsets the stream's leader had some seconds ago than this replica has.

        RabbitMQ reports only the leader's length. A negative result is therefore no sign of a complete replica: the
        leader may be unreachable, or may have removed more old messages than the replica lacks.
        """
        reported_count = self._client.count(self._name)[0]
        if self._index is not None:
            return reported_count - self._index.count_offsets()
        difference = reported_count - (self.end - self.first)
        # Each segment but the first starts with a tracking entry, which AMQP 0-9-1 does not deliver.
        return 0 if self.first and difference == 1 else difference

    def read(self, first: int, end: int) -> Generator[StreamMessage | Gap]:
        """Yield the messages and the unreadable ranges at the offsets ``first`` to ``end`` - 1, in order.

        All other offsets are RabbitMQ's consumer offset tracking entries, or were removed by retention.
        """
        at = max(first, self.first)
        end = min(end, self.end)
        suspect_end = at
        crashes = 0
        while at < end:
            if self.is_abandoned:
                yield Gap(at, end, "abandoned")
                return
            # A crash also loses earlier deliveries, so this range is read again one message at a time.
            is_suspect = at < suspect_end
            stop = min(end, suspect_end) if is_suspect else end
            client = self._client  # outside the try block, so that an outage is not blamed on a message
            try:
                for item in self._consume(client, at, stop, 1 if is_suspect else min(PREFETCH, end - at)):
                    at = offset_after(item)
                    crashes = 0
                    yield item
                at = stop
            except ClusterUnavailable:
                if not client.closed:  # the index failed
                    raise
                self._client.count(self._name)  # raises unless the stream is available
                if is_suspect:
                    crashes += 1
                else:
                    suspect_end = at + PREFETCH
            if crashes >= CRASHES_TO_CONFIRM:
                bad_offset = self._next_deliverable(at, end)
                yield from self._gaps(at, bad_offset)
                if bad_offset < end:
                    self.unconvertible += 1
                    yield Gap(bad_offset, bad_offset + 1, "unconvertible")
                at = bad_offset + 1
                suspect_end = 0
                crashes = 0

    def _consume(
        self, client: AmqpClient, at: int, end: int, prefetch: int
    ) -> Generator[StreamMessage | Gap]:
        tags = client.consume_from(self._name, [at], prefetch)
        unacked = 0
        try:
            while at < end:
                message = self._next_before(client, at, end)
                properties = decode_properties(message.header) if message else BasicProperties()
                position = min(_read_offset_header(properties), end) if message else end
                yield from self._gaps(at, position)
                if message is None or position == end:
                    return
                yield StreamMessage(
                    position,
                    join_route(message.exchange, message.routing_key),
                    rewrite_header(message.header, {}, frozenset((OFFSET_HEADER,))),
                    message.body,
                    is_converted(properties.type, properties.headers),
                )
                at = position + 1
                unacked += 1
                if at < end and unacked >= min(prefetch, PREFETCH // 2):
                    client.ack_all()
                    unacked = 0
        finally:
            self._cancel(client, tags)

    @staticmethod
    def _cancel(client: AmqpClient, tags: Sequence[str]) -> None:
        try:
            if not client.closed:
                client.cancel(tags)
        except (ClusterUnavailable, RequestRejected) as error:
            # Prefetched messages that are no longer needed can crash the connection or exceed the client's buffer.
            # The next read reconnects.
            logger.debug("the connection ended while a stream consumer was cancelled: %s", error)

    def _next_before(self, client: AmqpClient, at: int, end: int) -> DeliveredMessage | None:
        """Return the next delivery, or None if RabbitMQ skips all offsets from ``at`` to ``end`` - 1."""
        if (message := client.next(IDLE_TIMEOUT_S)) is not None:
            return message
        if self._next_deliverable(at, end) == end:
            return None
        if self._index is not None or self._skips is SkippedOffsets.TRACKING:
            return self._next(client)
        if (message := client.next(PROBE_TIMEOUT_S)) is None:
            client.count(self._name)  # raises if the broker is unresponsive rather than finished
            return client.next(IDLE_TIMEOUT_S)
        return message

    def _next_deliverable(self, at: int, end: int) -> int:
        """Return the first offset from ``at`` on that AMQP 0-9-1 may deliver, or ``end``."""
        if self._index is None:
            return at
        return next((item.first for item in self._index.between(at, end) if not item.is_compressed), end)

    def _gaps(self, first: int, end: int) -> Iterator[Gap]:
        """Yield the ranges of unreadable messages among the undelivered offsets ``first`` to ``end`` - 1."""
        if self._index is not None:
            for item in self._index.between(first, end):
                yield Gap(item.first, item.end, "compressed" if item.is_compressed else "unconvertible")
        elif self._may_have_skipped_messages(end - first):
            yield Gap(first, end, "unverified")

    def _may_have_skipped_messages(self, skipped: int) -> bool:
        return self._skips is not SkippedOffsets.TRACKING and skipped > (
            self._skips is SkippedOffsets.SINGLE_IS_TRACKING
        )

    def offsets_at(self, seconds: Sequence[int]) -> list[int]:
        """Return the first offset written at or after each timestamp, or ``end`` if there is none."""
        if self.first == self.end:
            return [self.end for _second in seconds]
        offsets = []
        for start in range(0, len(seconds), MAX_CONCURRENT_PROBES):
            batch = seconds[start : start + MAX_CONCURRENT_PROBES]
            offsets += self._first_offsets([Timestamp(max(0, second)) for second in batch])
        return offsets

    def time_index(self, seconds: Sequence[int]) -> list[tuple[int, int]]:
        """Return (timestamp, first offset) pairs for ascending ``seconds``, skipping periods without writes."""
        last = len(seconds)
        offsets = {-1: self.first, last: self.end}
        spans = [(-1, last)]
        while spans:
            cuts = [
                index
                for low, high in spans
                for index in range(low + 1, high, max(1, (high - low) // MAX_CONCURRENT_PROBES))
            ]
            offsets |= zip(cuts, self.offsets_at([seconds[index] for index in cuts]), strict=True)
            indexes = sorted(offsets)
            spans = [
                (low, high)
                for low, high in pairwise(indexes)
                if high - low > 1 and offsets[low] != offsets[high]
            ]
        return [(seconds[index], offsets[index]) for index in sorted(offsets) if 0 <= index < last]

    def write_times(self, positions: Iterable[int]) -> dict[int, int]:
        """Return the Unix time at which each of the given stream offsets was written.

        If the search times out, a time may be up to ``MAX_TIME_ERROR_S`` too early, or omitted.
        """
        now = int(time.time())
        deadline = clock.monotonic() + TIME_SEARCH_TIMEOUT_S
        spans = [_TimeSpan(0, MAX_TIMESTAMP, sorted(positions))]
        cuts = [[now - ago for ago in INITIAL_PROBE_AGES_S]]
        while any(cuts) and clock.monotonic() < deadline:
            first_offsets = iter(self.offsets_at([second for span_cuts in cuts for second in span_cuts]))
            spans = [
                part
                for span, span_cuts in zip(spans, cuts, strict=True)
                for part in span.split([(second, next(first_offsets)) for second in span_cuts])
            ]
            unresolved_count = sum(span.seconds > 1 for span in spans)
            parts = min(MAX_SPAN_PARTS, 1 + max(1, MAX_CONCURRENT_PROBES // max(1, unresolved_count)))
            cuts = [span.split_points(parts) for span in spans]
        return {
            position: span.low
            for span in spans
            if span.seconds <= MAX_TIME_ERROR_S
            for position in span.positions
        }

    def _bounds(self) -> tuple[int, int]:
        """Return the stream's first offset and its end offset, as far as AMQP 0-9-1 reveals them."""
        # RabbitMQ's count is the distance between the first and the last offset, some seconds ago.
        reported_count = self._client.count(self._name)[0]
        try:
            end = self._end_of_last_chunk(reported_count)
        except ClusterUnavailable:
            self._is_last_deliverable = False
            end = self._search_end(reported_count)
        if not end and not reported_count:
            return 0, 0
        first = self._probe("first", on_crash=0) or 0
        if not end or self._may_have_skipped_messages(reported_count - (end - first)):
            # The stream begins or ends with offsets that are not delivered.
            return (end - reported_count, end) if end >= reported_count else (first, first + reported_count)
        return first, end

    def _end_of_last_chunk(self, reported_count: int) -> int:
        """Return the offset after the stream's last message, or 0 if its last chunk delivers nothing."""
        client = self._client
        tags = client.consume_from(self._name, ["last"], PREFETCH)
        if reported_count and self._skips is SkippedOffsets.TRACKING:
            message: DeliveredMessage | None = self._next(client)
        else:
            message = client.next(PROBE_TIMEOUT_S if reported_count else EMPTY_STREAM_TIMEOUT_S)
        end = 0 if message is None else _position(message) + 1
        while True:
            client.count(self._name)  # A barrier: all deliveries sent before this reply have arrived.
            if not (received := len(client.buffered)):
                break
            end = _position(list(client.buffered)[-1]) + 1
            client.discard_buffered()
            if received < PREFETCH // 2:
                break
        client.cancel(tags)
        self._is_last_deliverable = end > 0
        return end

    def _search_end(self, low: int) -> int:
        """Binary-search for the end offset of a stream whose last chunk crashes the connection."""
        step = 1
        high = None
        for _attempt in range(MAX_END_PROBES):
            offset = low + step - 1 if high is None else (low + high) // 2
            position = self._probe(offset, on_crash=offset)
            if position is None:
                high = offset
            else:
                low = position + 1
                step = 2 * step
            if high is not None and low >= high:
                break
        return low

    def _probe(self, start: OffsetSpec, on_crash: int) -> int | None:
        """Return the offset of the first message that the stream delivers from ``start`` on, or None."""
        client = self._client
        try:
            tags = client.consume_from(self._name, [start], 1)
            message = client.next(
                REPLY_TIMEOUT_S if start == "first" and self._is_last_deliverable else PROBE_TIMEOUT_S
            )
        except ClusterUnavailable:
            self._client.count(self._name)  # raises unless the stream is available
            return on_crash
        self._cancel(client, tags)
        return None if message is None else _position(message)

    def _first_offsets(self, starts: Sequence[Timestamp]) -> list[int]:
        """Return the stream's first message offset from each of ``starts`` on, or ``end`` where there is none."""
        if self._index is not None:
            return [self._index.first_from(start) for start in starts]
        if self._is_last_deliverable:
            try:
                return self._first_deliveries(starts)
            except ClusterUnavailable:
                self._client.count(self._name)  # raises unless the stream is available
        offsets = {}
        offset = self.first
        for start in sorted(starts):
            if offset < self.end:
                # A crash does not reveal the offset, so the nearest known earlier one is used.
                position = self._probe(start, on_crash=offset)
                offset = self.end if position is None else position
            offsets[start] = offset
        return [offsets[start] for start in starts]

    def _first_deliveries(self, starts: Sequence[Timestamp]) -> list[int]:
        """Return the first offset at or after each timestamp, using one consumer per timestamp.

        An extra consumer reads the stream's last chunk. RabbitMQ serves all consumers at once, so one that has
        received nothing after the last chunk has arrived will receive nothing.
        """
        client = self._client
        tags = client.consume_from(self._name, [*starts, "last"], 1)
        offsets: dict[str, int] = {}
        while tags[-1] not in offsets:
            message = self._next(client)
            offsets.setdefault(message.consumer, _position(message))
        client.count(self._name)
        for message in client.buffered:
            offsets.setdefault(message.consumer, _position(message))
        self._cancel(client, tags)
        return [offsets.get(tag, self.end) for tag in tags[:-1]]

    def _next(self, client: AmqpClient) -> DeliveredMessage:
        message = client.next()
        if message is None:
            raise TemporarilyUnavailable(
                _("stream %s has messages, but RabbitMQ is not delivering them") % self._name
            )
        return message


def offset_after(item: StreamMessage | Gap) -> int:
    return item.end if isinstance(item, Gap) else item.position + 1


def _position(message: DeliveredMessage) -> int:
    return _read_offset_header(decode_properties(message.header))


def _read_offset_header(properties: BasicProperties) -> int:
    offset = (properties.headers or {}).get(OFFSET_HEADER)
    return offset if isinstance(offset, int) else 0
