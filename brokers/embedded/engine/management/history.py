"""Reads and searches the messages that a queue retains, including those that were already acked or removed.

Any replica's log can be read. Scans run in time slices, so that a long history does not starve the node's
clients.
"""

from __future__ import annotations

import asyncio
import base64
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from time import perf_counter, thread_time
from typing import NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.control.message_codec import message_to_json, parse_search
from brokers.embedded.engine.control.message_outcomes import OUTCOMES
from brokers.embedded.engine.control.message_rows import Message, TimelineBucket
from brokers.embedded.engine.control.protocol import ControlError, bad_params, not_found
from brokers.embedded.engine.core.messages.search import MessageSearch
from brokers.embedded.engine.core.messages.searchable_body import needs_decoding
from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.core.queue.entries import EntryLost, EntryMessages, split_messages
from brokers.embedded.engine.core.queue.intervals import to_runs
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import stream
from brokers.embedded.engine.core.raft.records import UnreadableRecord
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi
from brokers.embedded.engine.management.message_traces import (
    MessageOutcomes,
    MessageTraces,
    TraceReader,
)
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.pacing import Pacer
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from brokers.embedded.engine.storage.search import find_matching_ranges

MAX_SKIP_TIME_S = 1.0
"""After skipping messages for this long, the prefilter returns a candidate anyway, so that the caller can
stop and resume from that position.
"""
MAX_ENTRY_SEARCH_S = 0.25
"""One log entry can hold thousands of compressed bodies. After this time its search resumes in another step."""
MAX_INLINE_SEARCH_BYTES = 2048
"""Searching this many bytes of a log entry takes less time than switching to a thread and back.

Each part of the query needs its own pass, so the bytes count once per part.
"""


class LogPrefilter:
    """Speeds up a message search by scanning the raw log for byte strings (hints) that a match must contain."""

    def __init__(self, replica: QueueReplica, search: MessageSearch) -> None:
        self._replica = replica
        self._hints = search.hints
        self._entries: deque[int] = deque()
        """The log indexes of the entries that contain the hints."""
        self._deadline = perf_counter() + MAX_SKIP_TIME_S
        self._searched_to = 0
        """The entries from the first requested position up to this log index (exclusive) have been searched."""

    async def next(self, position: int, end: int) -> int:
        """Return the first queue position in [position, end) whose message may match the search, or ``end``.

        All positions must be readable at the time of the call. They may be settled or discarded during the await.
        """
        if not self._hints or position >= end or position < self._replica.state.kept:
            return position
        index = self._replica.state.index
        first, last = index.find(position).entry, index.find(end - 1).entry
        # Otherwise the message was relocated or discarded while the log was being read.
        while position >= self._replica.state.kept:
            while self._entries and self._entries[0] < first:
                self._entries.popleft()
            if self._entries and self._entries[0] <= last:
                return self._clamp_entry_position(self._entries[0], position, end)
            if self._searched_to > last:
                return end
            if self._searched_to > first and perf_counter() > self._deadline:
                self._deadline += MAX_SKIP_TIME_S
                return self._clamp_entry_position(self._searched_to, position, end)
            low = max(self._searched_to, first)
            matching_entries, self._searched_to = await asyncio.to_thread(
                self._replica.search, low, last, self._hints
            )
            self._entries += matching_entries
        return position

    def candidates(
        self, messages: EntryMessages, first: int, end: int
    ) -> Iterable[tuple[int, tuple[bytes, bytes, bytes]]]:
        """Return the messages at offsets [first, end) of a log entry that may match the search.

        Each item is ``(offset, (route, header, body))``.
        """
        ends, data = messages.slice(first, end)
        if not self._hints:
            return enumerate(split_messages(ends, data), first)
        starts = [0, *ends[:-1]]
        matching = find_matching_ranges(
            self._hints, lambda size, start: data[start : start + size], starts, ends
        )
        return [
            (first + nth, split_messages((ends[nth] - starts[nth],), data[starts[nth] : ends[nth]])[0])
            for nth in matching
        ]

    def _clamp_entry_position(self, entry: int, position: int, end: int) -> int:
        entry_position = self._replica.state.index.position_from(entry)
        return end if entry_position is None else min(end, max(position, entry_position))


class StoredMessage(NamedTuple):
    """A message that a queue holds or retains. ``stamp`` is its publish time in Unix milliseconds."""

    position: int
    stamp: int
    route: bytes
    header: bytes
    body: bytes


def stamp_at(replica: QueueReplica, position: int) -> int:
    """Return the publish time in ms of the message at ``position``. Raise ``LookupError`` if it is not retained."""
    return replica.read(replica.state.index.find(position).entry).stamp


def position_at(replica: QueueReplica, stamp: int) -> int:
    """Return the position of the first retained message published at or after ``stamp`` (ms).

    If there is none, return the position of the next message to be published.
    """
    return stream.position_at(replica.state, replica.read, stamp, oldest_position(replica.state))


def oldest_position(state: QueueState) -> int:
    """Return the position of the oldest message that the queue still retains."""
    return min(state.kept, state.next_position)


def count_settled(state: QueueState, first: int, end: int) -> int:
    """Return how many of the messages at positions [first, end) have left the queue."""
    return end - first - sum(high - low for low, high in state.settled.gaps(first, end))


class HistoryScan:
    """Scans a queue's retained messages at positions [first, end), in order, for those that match a filter.

    All messages before ``position`` have been scanned. ``gone`` counts the messages that were discarded before
    the scan reached them. ``gaps``, if given, receives the position of each message that could not be searched
    completely, and the reason (``SearchGap``).
    """

    def __init__(
        self,
        replica: QueueReplica,
        first: int,
        end: int,
        criteria: HistoryFilter,
        gaps: dict[int, str] | None = None,
    ) -> None:
        self._gaps = gaps
        self.position = first
        self.end = end
        self.gone = 0
        self._replica = replica
        self._filter = criteria
        self._prefilter = LogPrefilter(replica, criteria.search)
        self._busy_s = 0.0

    async def entries(self) -> AsyncIterator[list[StoredMessage]]:
        """Yield the matching messages of each log entry as a list, which may be empty."""
        while self.position < self.end:
            first, end = next(self._replica.state.readable(self.position, self.end), (self.end, self.end))
            self.gone += first - self.position
            self.position = await self._prefilter.next(first, end)
            started_at = thread_time()  # Prefiltering does not hold the GIL, so its time is not counted.
            first, end = next(self._replica.state.readable(self.position, end), (end, end))
            if first == self.position < end:
                yield await self._read_next_entry(end)
            self._busy_s += thread_time() - started_at
            if self._busy_s >= STEP_S:
                await asyncio.sleep(self._busy_s)
                self._busy_s = 0.0

    async def _read_next_entry(self, end: int) -> list[StoredMessage]:
        first = self.position
        entry, base, size = self._replica.state.locate(first)
        end = min(base + size, end)
        try:
            messages = self._replica.read(entry)
        except (EntryLost, UnreadableRecord) as error:
            if isinstance(error, UnreadableRecord) and any(self._replica.state.settled.gaps(first, end)):
                raise
            self.gone += end - first
            self.position = end
            return []

        def find_matches() -> list[StoredMessage]:
            nonlocal end
            matches = []
            deadline = perf_counter() + MAX_ENTRY_SEARCH_S
            for offset, message in self._prefilter.candidates(messages, first - base, end - base):
                is_match, gap = self._filter.examine(*message)
                if is_match:
                    matches.append(StoredMessage(base + offset, messages.stamp, *message))
                elif gap is not None and self._gaps is not None:
                    self._gaps[base + offset] = gap
                if self._filter.search and perf_counter() > deadline:
                    end = base + offset + 1
                    break
            return matches

        def find_matches_timed() -> list[StoredMessage]:
            started_at = thread_time()
            matches = find_matches()
            self._busy_s += thread_time() - started_at
            return matches

        # Parsing many or large bodies would block the event loop for too long.
        needs_thread = self._filter.is_expensive and (
            bool(self._filter.routing_key)
            or not _is_small_and_plain(messages, first - base, end - base, self._filter.search.part_count)
        )
        matches = await asyncio.to_thread(find_matches_timed) if needs_thread else find_matches()
        self.position = end
        return matches


def _is_small_and_plain(messages: EntryMessages, first: int, end: int, passes: int) -> bool:
    """Return whether the messages at offsets [first, end) of a log entry can be searched on the event loop."""
    ends, data = messages.view(first, end)
    return passes * len(data) <= MAX_INLINE_SEARCH_BYTES and not any(
        needs_decoding(header, body) for _route, header, body in split_messages(ends, bytes(data))
    )


MAX_PAGE_SIZE = 500
MAX_BODY_CHUNK_BYTES = 6 << 20
"""Maximum bytes of a body in one response. Bodies are sent between nodes as base64 text."""
TIMELINE_BUCKETS = 48

SEARCH_TIME_LIMIT_S = 1.5
"""Time limit of one search call. The caller continues from the returned position."""
INITIAL_CHUNK_MESSAGES = 2000
MAX_CHUNK_MESSAGES = 128 * INITIAL_CHUNK_MESSAGES
"""Chunks grow up to this size, because scanning messages that do not match is cheap."""


class HistoryApi(ManagementApi):
    """Message history methods. They run on the leader, which knows the consumer of each unacked message."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._traces = TraceReader()

    async def do_history(self, command: api.ReadHistory, queue: LeaderQueue) -> api.HistoryPage:
        replica, state = queue.replica, queue.replica.state
        count, max_body_bytes = (
            min(command.count, MAX_PAGE_SIZE),
            min(command.max_bytes, api.DEFAULT_MAX_BODY_BYTES),
        )
        criteria = HistoryQuery.parse(command)
        backwards = criteria is not None and command.at is None and command.first is None
        first = self._first_position(replica, command, count)
        end = min(first + count, state.next_position)
        gaps: dict[int, str] = {}
        if criteria is not None:
            result = await self._search(
                replica, criteria, command.before, count, None if backwards else first, gaps
            )
            positions, first, end = result
        else:
            positions = list(range(first, end))
        rows, complete = await self._rows(replica, positions, max_body_bytes)
        return {
            "oldest": oldest_position(state),
            "end": state.next_position,
            "first": first,
            "next": end,
            "complete": complete,
            "messages": rows,
            "search_gaps": Counter(gap for position, gap in gaps.items() if first <= position < end),
        }

    @staticmethod
    def _first_position(replica: QueueReplica, command: api.ReadHistory, count: int) -> int:
        state = replica.state
        if command.at is not None:
            first = position_at(replica, command.at)
        elif command.first is not None:
            first = command.first
        else:
            first = state.next_position - count
        return max(oldest_position(state), min(first, state.next_position))

    async def do_queue_cursor(self, command: api.GetCursor, queue: LeaderQueue) -> str:
        return queue.replica.state.term_history.to_cursor()

    async def do_message(self, command: api.ReadMessage, queue: LeaderQueue) -> Message:
        position = _require_retained(command.position, queue)
        max_body_bytes = min(command.max_bytes, MAX_BODY_CHUNK_BYTES)
        rows, complete = await self._rows(queue.replica, [position], max_body_bytes)
        if rows:
            return {**rows[0], "complete": complete}
        raise _no_longer_retained(position)

    async def do_body(self, command: api.ReadBody, queue: LeaderQueue) -> api.BodyChunk:
        position = _require_retained(command.position, queue)
        first = command.offset
        max_bytes = min(command.max_bytes or MAX_BODY_CHUNK_BYTES, MAX_BODY_CHUNK_BYTES)
        async for messages in HistoryScan(queue.replica, position, position + 1, HistoryFilter()).entries():
            body = messages[0].body
            piece = base64.b64encode(body[first : first + max_bytes]).decode("ascii")
            return {"data": piece, "bytes": len(body)}
        raise _no_longer_retained(position)

    async def do_timeline(self, command: api.GetTimeline, queue: LeaderQueue) -> api.Timeline:
        return {"buckets": await _build_timeline_buckets(queue.replica)}

    async def _search(
        self,
        replica: QueueReplica,
        criteria: HistoryQuery,
        before: int | None,
        count: int,
        first: int | None,
        gaps: dict[int, str],
    ) -> tuple[list[int], int, int]:
        """Return the positions of up to ``count`` matching messages, and the bounds of the range that was searched.

        Search forward from ``first``. If it is None, search backward from ``before`` or from the
        newest message.
        """
        low, high = oldest_position(replica.state), replica.state.next_position
        positions: list[int] = []
        started_at = chunk_started_at = perf_counter()
        chunk = INITIAL_CHUNK_MESSAGES
        if first is not None:
            at = first
            while at < high and len(positions) < count and perf_counter() - started_at < SEARCH_TIME_LIMIT_S:
                matches, at = await self._find_matching_positions(
                    replica, criteria, at, min(at + chunk, high), gaps
                )
                positions += matches
                chunk, chunk_started_at = _next_chunk(chunk, chunk_started_at)
            if len(positions) > count:
                at = positions[count]
            return positions[:count], first, at
        end = at = high if before is None else min(high, before)
        # A chunk is searched completely, although only its newest matches are needed if most messages match.
        chunk = max(1, count)
        while (
            at > low
            and len(positions) < count
            and (at == end or perf_counter() - started_at < SEARCH_TIME_LIMIT_S)
        ):
            start = max(low, at - chunk)
            matches, reached = await self._find_matching_positions(replica, criteria, start, at, gaps)
            if reached < at:
                # The searched range must be contiguous, so an unfinished chunk is repeated with a smaller size.
                chunk = max(1, min((reached - start) // 2, chunk // 8))
                continue
            positions, at = matches + positions, start
            chunk, chunk_started_at = _next_chunk(chunk, chunk_started_at)
        if len(positions) > count:
            positions = positions[-count:]
            at = positions[0]
        return positions, min(at, end), end

    async def _find_matching_positions(
        self, replica: QueueReplica, criteria: HistoryQuery, first: int, end: int, gaps: dict[int, str]
    ) -> tuple[list[int], int]:
        """Return the positions of the matching messages, and how far the search got.

        It stops before ``end`` if the time runs out.
        """
        positions: Iterable[int] = range(first, end)
        if criteria.search:
            scan = HistoryScan(replica, first, end, HistoryFilter(search=criteria.search), gaps)
            deadline = perf_counter() + SEARCH_TIME_LIMIT_S
            positions = matches = list[int]()
            async for messages in scan.entries():
                matches += [message.position for message in messages]
                if perf_counter() > deadline:
                    end = scan.position
                    break
            if not matches or not (criteria.outcome or criteria.consumer):
                return matches, end
        traces = await self._traces.read(replica, first, end)
        outcomes = self._create_outcome_lookup(replica)
        await asyncio.sleep(0)
        return [position for position in positions if criteria.matches(outcomes, traces, position)], end

    async def _rows(
        self, replica: QueueReplica, positions: list[int], max_body_bytes: int
    ) -> tuple[list[Message], bool]:
        """Return the messages at the ascending ``positions`` with their traces, and whether those are complete."""
        if not positions:
            return [], True
        # The traces of older messages were compacted together with the log entries that published them.
        complete = positions[0] >= replica.state.kept
        until = perf_counter() + SEARCH_TIME_LIMIT_S
        rows: list[Message] = []
        pacer = Pacer()
        for first, end in to_runs(positions):
            traces = await self._traces.read(replica, first, end, until)
            complete &= traces.complete
            outcomes = self._create_outcome_lookup(replica)
            async for messages in HistoryScan(replica, first, end, HistoryFilter()).entries():
                for position, stamp, route, header, body in messages:
                    rows.append(
                        {
                            **message_to_json(route, header, body, max_body_bytes),
                            **outcomes.describe(position, stamp, traces.steps_of(position)),
                            "position": position,
                            "at": stamp / 1000,
                        }
                    )
                    await pacer.pace()
        return rows, complete

    def _create_outcome_lookup(self, replica: QueueReplica) -> MessageOutcomes:
        nodes = self._state.nodes
        return MessageOutcomes(replica, {number: node.name for number, node in nodes.items()})


@dataclass(frozen=True, slots=True)
class HistoryQuery:
    """Search criteria for the message history: content, outcome and consumer.

    ``consumer`` matches a substring of the tag, connection name, address, user or node of any consumer that
    received the message.
    """

    outcome: str | None
    consumer: str
    search: MessageSearch

    @classmethod
    def parse(cls, command: api.ReadHistory) -> HistoryQuery | None:
        """Return the criteria of a request, or None if it has none. Raise ControlError if one is invalid."""
        outcome, consumer, message_search = command.outcome, command.consumer, parse_search(command.search)
        if outcome and outcome not in OUTCOMES:
            raise bad_params(f"'outcome' must be one of {', '.join(OUTCOMES)}, not {outcome:.40}")
        return (
            cls(outcome or None, consumer.lower(), message_search)
            if outcome or consumer or message_search
            else None
        )

    def matches(self, outcomes: MessageOutcomes, traces: MessageTraces, position: int) -> bool:
        steps = traces.steps_of(position)
        if self.outcome is not None and outcomes.outcome(position, steps) != self.outcome:
            return False
        return not self.consumer or outcomes.was_delivered_to(position, steps, self.consumer)


def _next_chunk(chunk: int, since: float) -> tuple[int, float]:
    """Return how many messages to search next, adapted to the duration of the last chunk, and the current time."""
    now = perf_counter()
    if now - since < SEARCH_TIME_LIMIT_S / 16:
        return min(4 * chunk, MAX_CHUNK_MESSAGES), now
    return (
        chunk
        if now - since < SEARCH_TIME_LIMIT_S / 4
        else max(min(chunk, INITIAL_CHUNK_MESSAGES // 4), chunk // 4)
    ), now


def _require_retained(position: int, queue: LeaderQueue) -> int:
    """Return ``position``. Raise ControlError ``not-found`` if that message is not retained."""
    state = queue.replica.state
    if position >= state.next_position or not any(state.readable(position, position + 1)):
        raise not_found(
            f"queue {queue.info.name!r} has no message at position {position}; it retains "
            f"{oldest_position(state)} to {state.next_position - 1}"
        )
    return position


def _no_longer_retained(position: int) -> ControlError:
    return not_found(f"the message at position {position} is no longer retained")


async def _build_timeline_buckets(replica: QueueReplica) -> list[TimelineBucket]:
    """Split the queue's retained history into equal time ranges for the timeline chart."""
    state = replica.state
    first, end = oldest_position(state), state.next_position
    if first >= end:
        return []
    try:
        started_at, ended_at = stamp_at(replica, first), stamp_at(replica, end - 1) + 1
    except EntryLost:
        return []  # The chart has no time range. The other messages can still be searched.
    step = max(1.0, (ended_at - started_at) / TIMELINE_BUCKETS)
    buckets = []
    low = first
    for bucket in range(TIMELINE_BUCKETS):
        until = started_at + step * (bucket + 1)
        high = end if bucket == TIMELINE_BUCKETS - 1 else max(low, min(end, position_at(replica, int(until))))
        buckets.append(
            TimelineBucket(
                at=(started_at + step * bucket) / 1000,
                until=until / 1000,
                first=low,
                end=high,
                settled=count_settled(replica.state, low, high),
            )
        )
        low = high
        await asyncio.sleep(0)
    return buckets
