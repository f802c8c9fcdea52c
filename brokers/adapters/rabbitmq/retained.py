"""Browses and replays past messages on RabbitMQ by reading a stream: the queue itself, or its history stream."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.browser import (
    CONTENT_CRITERIA,
    ID_CRITERIA,
    RANGE_CRITERIA,
    MessageCount,
    MessageSelection,
    ScanPage,
    criteria_of,
    remainder,
)
from brokers.adapters.interfaces.dead_letters import WHOLE_MESSAGE_BYTES
from brokers.adapters.interfaces.retained import (
    UNREPORTED_OUTCOME,
    HistoryNotEnabled,
    Message,
    Replay,
    ReplayTarget,
    Retained,
    Timeline,
    TimelineBucket,
)
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.dead_letters.scan import build_filter
from brokers.adapters.rabbitmq.histories import RabbitMQHistories
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.replay import CONSOLE_NODE, ActiveReplay, ReplayOptions
from brokers.adapters.rabbitmq.stream import MAX_UNCONVERTIBLE_PER_PAGE, Stream, StreamMessage, offset_after
from brokers.adapters.republishing import INSPECTION_TIMEOUT_S, ClientPublisher, properties_of
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.runners import current_runner
from brokers.domain.stream_gaps import Gap, clip, describe_gaps, merge
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.message_codec import message_to_json, wire_headers_of
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.search import NO_MATCH, SearchResult
from brokers.system import clock
from brokers.text.translatable import gettext as _

STREAM_CRITERIA: Final = (
    CONTENT_CRITERIA | ID_CRITERIA | {"history", "since", "until", "first", "end", "positions"}
)
SEARCH_TIMEOUT_S: Final = 2.0
"""The time that one page may spend searching."""
SEARCH_CHUNK_MESSAGES: Final = 1000
"""The number of messages per step of a backward search."""
MAX_COUNTED_MESSAGES: Final = 100_000
"""The maximum number of messages that are read to count the matches of a filter."""
TIMELINE_BUCKETS: Final = 12
"""The number of time buckets in the history chart. Each boundary costs RabbitMQ one search of the stream."""

Matcher = Callable[[StreamMessage], SearchResult]


class RabbitMQRetained(Retained):
    """Reads and replays streams.

    ``connect`` opens an AMQP connection to a virtual host; ``replays`` has this process's replays by ID and term.
    """

    def __init__(
        self,
        management: Management,
        connect: Callable[[str], AmqpClient],
        open_stream: Callable[[str, str], Stream],
        publisher: ClientPublisher,
        replays: dict[tuple[str, int], ActiveReplay],
    ) -> None:
        self._api = management
        self._connect = connect
        self._open_stream = open_stream
        self._publisher = publisher
        self._replays = replays

    def _open_history(self, queue: QueueKey) -> Stream:
        """Open the stream that stores a queue's messages. Raises ``HistoryNotEnabled`` if there is none."""
        stream_name = RabbitMQHistories(self._api).source_stream(queue)
        try:
            return self._open_stream(queue[0], stream_name)
        except NotFound as error:
            raise HistoryNotEnabled(
                _(
                    "message history is not enabled for this queue, and RabbitMQ does not keep messages "
                    "after they are consumed"
                )
            ) from error

    def bound(self, queue: QueueKey, selection: MessageSelection) -> MessageSelection:
        build_filter(selection, STREAM_CRITERIA)
        with self._open_history(queue) as stream:
            span = _find_offsets(stream, selection)
        return replace(selection, first=span.start, end=span.stop, since=None, until=None)

    def scan(
        self,
        queue: QueueKey,
        selection: MessageSelection,
        *,
        count: int,
        max_bytes: int,
        newest_first: bool = False,
        resume_at: int | None = None,
    ) -> ScanPage:
        """Return a page of messages. A search covers only as much as can be read in ``SEARCH_TIMEOUT_S``."""
        examine = _build_matcher(selection)
        gaps = dict[int, str]()
        with self._open_history(queue) as stream:
            stream.max_unconvertible = MAX_UNCONVERTIBLE_PER_PAGE
            span = _find_offsets(stream, remainder(selection, resume_at, newest_first))
            start, end = span.start, span.stop
            if newest_first:
                chunk = count if criteria_of(selection) <= RANGE_CRITERIA else SEARCH_CHUNK_MESSAGES
                start, items = _search_backward(stream, examine, span, chunk, count, gaps)
            else:
                end, items = _scan(stream, examine, span, count, gaps)
            counts = Counter(gap for position, gap in gaps.items() if start <= position < end)
            messages, unreadable = _split_messages_and_gaps(items)
            rows = _to_messages(stream, messages, max_bytes)
        page = ScanPage.of_range(rows, range(start, end), span, newest_first, counts)
        return replace(page, gaps=clip(unreadable, start, end))

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        with self._open_history(queue) as stream:
            messages, gaps = _split_messages_and_gaps(stream.read(position, position + 1))
            if gaps:
                raise RequestRejected(describe_gaps(gaps))
            if not messages or messages[0].position != position:
                raise NotFound(
                    _("the queue's message history has no message at position %s") % f"{position:,}"
                )
            return _to_messages(stream, messages, max_bytes)[0]

    def timeline(self, queue: QueueKey) -> Timeline:
        with self._open_history(queue) as stream:
            if stream.first == stream.end:
                return Timeline([])
            now = int(time.time())
            oldest_at = stream.write_times([stream.first]).get(stream.first, now - 1)
            bucket_s = max(1, -(-(now - oldest_at) // TIMELINE_BUCKETS))
            times = [oldest_at + bucket_s * number for number in range(TIMELINE_BUCKETS + 1)]
            boundaries = [stream.first, *stream.offsets_at(times[1:-1]), stream.end]
        buckets = [
            TimelineBucket(times[number], times[number + 1], boundaries[number], boundaries[number + 1], 0)
            for number in range(TIMELINE_BUCKETS)
        ]
        return Timeline(buckets)

    def check_target(self, queue: QueueKey, target: ReplayTarget) -> None:
        resource, name = (
            ("exchanges", target.exchange or "amq.default")
            if target.queue is None
            else ("queues", target.queue)
        )
        try:
            self._api.get(responses.Named, resource, target.vhost, name)
        except NotFound as error:
            raise NotFound(
                _("%(name)s does not exist in virtual host %(vhost)s") % {"vhost": target.vhost, "name": name}
            ) from error

    def count(self, queue: QueueKey, selection: MessageSelection) -> MessageCount:
        examine = _build_matcher(selection)
        is_contiguous = criteria_of(selection) <= RANGE_CRITERIA
        with self._open_history(queue) as stream:
            offsets = _find_offsets(stream, selection)
            if not is_contiguous and len(offsets) > MAX_COUNTED_MESSAGES:
                raise RequestRejected(
                    _(
                        "counting the matches would require reading %(count)s messages, but the limit is "
                        "%(max)s. Choose a shorter time range or fewer positions."
                    )
                    % {"count": f"{len(offsets):,}", "max": f"{MAX_COUNTED_MESSAGES:,}"}
                )
            total = MessageCount()
            deadline = clock.monotonic() + INSPECTION_TIMEOUT_S
            with closing(stream.read(offsets.start, offsets.stop)) as items:
                for item in items:
                    if isinstance(item, Gap):
                        total.gaps.append(item)
                    elif (result := examine(item)).is_match:
                        total.messages += 1
                        total.body_bytes += len(item.body)
                        key = split_route(item.route)[1]
                        total.summary.add(key, len(item.body), properties_of(item.header), self._publisher)
                    elif result.gap is not None:
                        total.search_gaps[result.gap] += 1
                    # Without a filter, the offsets show how many messages remain.
                    if is_contiguous and clock.monotonic() > deadline:
                        total.extrapolate(offsets.stop - offset_after(item))
                        break
        return replace(total, gaps=merge(total.gaps))

    # -- Replay: runs in the console, so the ``node`` argument is ignored --

    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: MessageSelection,
        target: ReplayTarget,
        rate: int,
        published: Sequence[tuple[int, int]] = (),
    ) -> Replay:
        options = ReplayOptions(
            job,
            queue,
            *position_range,
            build_filter(selection, STREAM_CRITERIA - {"since", "until"}),
            target,
            rate,
            selection.positions,
            published,
        )
        self._close(job)
        self._replays[job, current_runner().term] = ActiveReplay(
            options, self._open_history(queue), partial(self._connect, target.vhost), self._publisher
        )
        return self.replay_status(job, CONSOLE_NODE)

    def replay_status(self, job: str, node: str, saved: int = 0) -> Replay:
        """Publish the replay's next batch, and return its progress."""
        replay = self._get_replay(job)
        try:
            status = replay.advance()
        except BaseException:
            self._close(job)
            raise
        if status.state != "running":
            self._close(job)
        return status

    def replay_cancel(self, job: str, node: str) -> Replay:
        status = self._get_replay(job).status()
        self._close(job)
        return status

    def _get_replay(self, job: str) -> ActiveReplay:
        if (replay := self._replays.get((job, current_runner().term))) is None:
            raise NotFound(_("message replay %s is not running in this process of the console") % job)
        return replay

    def _close(self, job: str) -> None:
        if (replay := self._replays.pop((job, current_runner().term), None)) is not None:
            replay.close()


def _build_matcher(selection: MessageSelection) -> Matcher:
    content = build_filter(selection, STREAM_CRITERIA)
    positions = selection.positions
    return lambda item: (
        content.examine(item.route, item.header, item.body)
        if positions is None or item.position in positions
        else NO_MATCH
    )


def _find_offsets(stream: Stream, selection: MessageSelection) -> range:
    """Return the smallest range of stored offsets that contains ``selection``."""
    first = max(selection.first, stream.first)
    end = stream.end if selection.end is None else min(selection.end, stream.end)
    if (positions := selection.positions) is not None:
        first, end = max(first, min(positions, default=0)), min(end, max(positions, default=-1) + 1)
    if selection.since is not None:
        first = max(first, stream.offsets_at([int(selection.since)])[0])
    if selection.until is not None:
        end = min(end, stream.offsets_at([int(selection.until)])[0])
    return range(first, max(first, end))


def _split_messages_and_gaps(items: Iterable[StreamMessage | Gap]) -> tuple[list[StreamMessage], list[Gap]]:
    items = list(items)
    gaps = merge(item for item in items if isinstance(item, Gap))
    return [item for item in items if isinstance(item, StreamMessage)], gaps


def _scan(
    stream: Stream, examine: Matcher, positions: range, count: int, search_gaps: dict[int, str]
) -> tuple[int, list[StreamMessage | Gap]]:
    """Search a range of stream offsets. Return the offset reached, and the matches and unreadable ranges in order.

    Stop after ``count`` matches or ``SEARCH_TIMEOUT_S``. ``search_gaps`` receives the offset of each message
    that was not fully searched, with the reason.
    """
    items: list[StreamMessage | Gap] = []
    matches = 0
    deadline = clock.monotonic() + SEARCH_TIMEOUT_S
    with closing(stream.read(positions.start, positions.stop)) as stream_items:
        for item in stream_items:
            if isinstance(item, Gap):
                items.append(item)
                if item.cause == "unconvertible":
                    continue  # A timeout here would let the next request crash as many connections again.
            else:
                is_match, gap = examine(item)
                if is_match:
                    items.append(item)
                    matches += 1
                elif gap is not None:
                    search_gaps[item.position] = gap
            if matches >= count or clock.monotonic() > deadline:
                return offset_after(item), items
    return positions.stop, items


def _search_backward(
    stream: Stream, examine: Matcher, span: range, chunk: int, count: int, search_gaps: dict[int, str]
) -> tuple[int, list[StreamMessage | Gap]]:
    """Search the offsets ``span`` backward for ``count`` matches, in steps of ``chunk`` messages.

    Return the first offset of the searched range, and the matches and unreadable ranges within it.
    """
    end = first = span.stop
    matches: list[StreamMessage] = []
    gaps: list[Gap] = []
    deadline = clock.monotonic() + SEARCH_TIMEOUT_S
    while first > span.start and len(matches) < count:
        if first < end and clock.monotonic() >= deadline and not stream.is_abandoned:
            break
        # One gap then covers the rest of the stream, so that no further request continues the search.
        start = span.start if stream.is_abandoned else max(span.start, first - chunk)
        reached, items = _scan(stream, examine, range(start, first), chunk, search_gaps)
        if reached < first:
            # The searched range must be contiguous, so an unfinished chunk is repeated with a smaller size.
            chunk = max(1, min((reached - start) // 2, chunk // 8))
            continue
        older, skipped = _split_messages_and_gaps(items)
        matches = older + matches
        gaps = skipped + gaps
        first = start
    if len(matches) > count:
        matches = matches[-count:]
        first = matches[0].position
    return first, [*matches, *gaps]


def _to_messages(stream: Stream, messages: Iterable[StreamMessage], max_body_bytes: int) -> list[Message]:
    """Convert stream messages to ``Message`` dictionaries.

    RabbitMQ does not report whether they were acked or rejected.
    """
    messages = list(messages)
    times = stream.write_times([message.position for message in messages]) if messages else {}
    return [
        {
            **message_to_json(message.route, message.header, message.body, max_body_bytes),
            **(wire_headers_of(message.header) if max_body_bytes >= WHOLE_MESSAGE_BYTES else Message()),
            "position": message.position,
            "at": times.get(message.position),
            "state": "settled",
            "outcome": UNREPORTED_OUTCOME,
            "reason": None,
            "settled_at": None,
            "settled_by": None,
            "holder": None,
            "held_by": None,
            "returned": None,
            "redelivered": None,
            "steps": [],
            "steps_left_out": 0,
            "complete": True,
        }
        for message in messages
    ]
