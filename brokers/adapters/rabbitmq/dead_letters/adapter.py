"""Browses, redrives and discards the dead letters of a RabbitMQ cluster.

RabbitMQ shows a message only by delivering it. Messages are therefore consumed without acknowledgment, and are
requeued when the connection closes for any reason. Paging and batched redrives hold their messages until they
finish, so that a batch does not start at the head again.

A redriven message is acknowledged after its destination has confirmed it. A failure in between leaves it in
both queues, and the next attempt marks it as a possible duplicate (see ``domain.runners``).
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage
from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.browser import (
    MessageCount,
    MessageSelection,
    ScanPage,
)
from brokers.adapters.interfaces.dead_letters import (
    END_POSITION,
    BatchResult,
    DeadLetterQueue,
    DeadLetters,
    DeadLetterSummary,
    Message,
    RedriveTarget,
)
from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.browse import check_browsable
from brokers.adapters.rabbitmq.consume import QueueReader, read_constraints
from brokers.adapters.rabbitmq.dead_letters.identity import QueueEnd, UnackedMessage, encode_redrive_id_header
from brokers.adapters.rabbitmq.dead_letters.queues import DeadLetterQueues
from brokers.adapters.rabbitmq.dead_letters.redrive import (
    SOURCE,
    Republisher,
    SendOptions,
    with_possible_duplicates,
)
from brokers.adapters.rabbitmq.dead_letters.scan import (
    ORIGINAL_KEYS_SNAPSHOT,
    QUEUE_CRITERIA,
    MessageScan,
    build_filter,
)
from brokers.adapters.rabbitmq.dead_letters.summary import CachedSummary, SummaryCache, summarize_dead_letters
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.rows import nodes_down
from brokers.adapters.republishing import ClientPublisher, describe_stop
from brokers.domain.errors import ClusterError, RequestRejected, TemporarilyUnavailable
from brokers.domain.runners import current_runner
from brokers.domain.types import QueueKey
from brokers.system import clock

BATCH_BYTES: Final = 4 << 20
"""The approximate total body size of one batch."""
PAGE_BYTES: Final = 16 << 20
"""The approximate total body size of one page."""
MAX_STALE_SUMMARY_S: Final = 60.0
"""The time for which a cached summary is shown while the queue cannot be read."""
MAX_SKIP_TIME_S: Final = 5.0
"""Maximum time for which one redrive batch skips unsendable messages before it returns to report progress."""
_RETURN_COUNT_OFFSET: Final = 1 << 53
"""Added to a count of re-dead-lettered messages to pass it as ``watched`` to ``count_returned``.

RabbitMQ has no real positions. The offset is larger than any encoded ``QueueEnd``, so the two cannot be
confused.
"""

VhostConnector = Callable[[str], AmqpClient]
"""Opens a connection to a virtual host."""


class _Closable(Protocol):
    def close(self) -> None: ...


class RabbitMQDeadLetters(DeadLetters):
    """Reads, redrives and discards RabbitMQ dead letters during one web request or one attempt of an operation.

    Messages that it still holds unacked are requeued when it is garbage collected.
    """

    can_read_beyond_summary: ClassVar[bool] = False
    preserves_order: ClassVar[bool] = False

    def __init__(
        self,
        management: Management,
        connect: VhostConnector,
        publisher: ClientPublisher,
        summaries: SummaryCache,
    ) -> None:
        self._management = management
        self._connect = connect
        self._publisher = publisher
        self._summaries = summaries
        self._scan: MessageScan | None = None
        self._republisher: Republisher | None = None
        self._dead_letter_queues: DeadLetterQueues | None = None
        self._resources: list[_Closable] = []
        weakref.finalize(self, _close_all, self._resources)

    def queues(self) -> tuple[DeadLetterQueue, ...]:
        return DeadLetterQueues(self._management).all()

    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        row = self._fetch_queue_row(queue)
        stats = row.message_stats
        counters = row.messages, responses.count_of(stats.publish), responses.count_of(stats.ack)
        cached = self._summaries.entries.get(queue)
        started_at = clock.monotonic()
        if cached is not None and (
            cached.counters == counters or started_at - cached.created_at < 5 * cached.duration_s
        ):
            return cached.groups
        try:
            reader = self._open_reader(queue, row)
        except TemporarilyUnavailable:
            if cached is not None and started_at - cached.created_at < MAX_STALE_SUMMARY_S:
                return cached.groups
            raise
        except BrowseRefused as error:
            return DeadLetterSummary((), 0, 0, row.messages or 0, 0, (), str(error), error.remedy)
        started_at = clock.monotonic()
        try:
            groups = summarize_dead_letters(reader)
        except UnconvertibleMessage as error:
            # Cached like any summary, so that a page that refreshes does not crash a connection each time.
            groups = DeadLetterSummary((), 0, 0, reader.ready, 0, (), str(error))
        finally:
            reader.close()
        now = clock.monotonic()
        self._summaries.add(queue, CachedSummary(groups, counters, now, now - started_at))
        return groups

    def bound(self, queue: QueueKey, selection: MessageSelection) -> MessageSelection:
        """Implement ``MessageBrowser.bound``. Chosen rows need no cutoff."""
        has_filter = not build_filter(selection, QUEUE_CRITERIA).matches_all
        if selection.routing_key:
            selection = replace(selection, snapshot=ORIGINAL_KEYS_SNAPSHOT)
        if selection.end is not None or selection.positions is not None:
            return replace(selection, end=END_POSITION) if selection.end is None else selection
        if has_filter:  # A search lists messages that are newer than the cached summary.
            self._summaries.entries.pop(queue, None)
        summary = self.groups(queue)
        if summary.unreadable_reason:
            raise BrowseRefused(summary.unreadable_reason, summary.remedy_policy)
        return replace(selection, end=summary.end)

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
        first = resume_at or 0
        scan = self._resume_scan("page", queue, selection, first)
        if scan is None:
            scan = self._start_scan("page", queue, selection)
            if first and not scan.skip_to(first):
                # The queue has changed before the cursor. Restart at the head, so that no message is skipped.
                scan = self._start_scan("page", queue, selection)
        messages = scan.take_batch(count, PAGE_BYTES)
        next_message = scan.peek() if messages else None
        scan.next_position = next_message.cursor if next_message is not None else None
        if next_message is None:
            self._release()
        rows = [message.to_message(max_bytes) for message in messages]
        remaining = max(1, scan.reader.ready - next_message.queue_index + 1) if next_message else 0
        return ScanPage(rows, scan.next_position, len(rows), remaining, scan.pop_search_gaps())

    def count(self, queue: QueueKey, selection: MessageSelection) -> MessageCount:
        scan = self._start_scan("count", queue, selection)
        sizes = [len(message.delivery.body) for message in iter(scan.take, None)]
        self._release()
        return MessageCount(len(sizes), sum(sizes), Counter(scan.pop_search_gaps()))

    def remaining(self, queue: QueueKey, run: str, selection: MessageSelection, removed: int | None) -> int:
        if removed is not None and selection.end in (None, END_POSITION):
            # Chosen rows have no cutoff, and identical messages inherit each other's IDs. The matches could be
            # messages that were never selected, which is worth reporting only after an interruption.
            return 0
        end = QueueEnd.parse(selection.end)
        scan = self._start_scan(run, queue, selection)
        try:
            if removed is None:
                scan.reader.confirm_empty()
            # Removals change the indexes of later arrivals, so only the dead-letter time can exclude them.
            return sum(
                0 < message.dead_lettered_at < end.dead_lettered_at
                or message.queue_index + (removed or 0) <= end.queue_index
                for message in iter(scan.take, None)
            )
        finally:
            self._release()

    def redrive(
        self,
        queue: QueueKey,
        run: str,
        selection: MessageSelection,
        first: int,
        count: int,
        target: RedriveTarget,
        *,
        watch: int,
        was_interrupted: bool = False,
        edit: Mapping[str, Any] | None = None,
    ) -> BatchResult:
        runner = current_runner()
        if unreported := runner.take_unreported_removals():
            return BatchResult(max(1, first) + unreported, unreported)
        with self._batch(queue, run, selection, first) as scan:
            has_restarted = scan.next_position is None
            deadline = clock.monotonic() + MAX_SKIP_TIME_S
            options = SendOptions(queue[1], run, target, edit)
            skipped = Counter[str]()
            originals: list[Message] = []
            reachable: set[str] = set()
            settled = arrived = 0
            # Every attempt encounters the unsendable messages again, and must get past all of them.
            while (
                not settled
                and clock.monotonic() < deadline
                and (messages := scan.take_batch(count, BATCH_BYTES))
            ):
                messages = self._truncate_before_altered_message(queue, scan, messages, options)
                originals += [message.original() for message in messages] if edit is not None else []
                reachable |= self._reachable_queues(queue, target, messages)
                for confirmed in self._get_republisher(queue).send(messages, options, skipped):
                    try:
                        arrived = scan.reader.settle(confirmed)
                    except UnconvertibleMessage as error:
                        # The redrive does not retry, and the crash may have lost the acknowledgements.
                        raise with_possible_duplicates(error, max(2, settled + len(confirmed))) from error
                    runner.record_removal(SOURCE, [message.position for message in confirmed])
                    settled += len(confirmed)
            # The messages have been removed, so the result must be reported even if a later step fails.
            returned, watched_position = (
                self._count_returned_during_scan(queue, run, watch, scan) if arrived else (0, -1)
            )
            next_position = self._advance(scan, first, settled)
        return BatchResult(
            next_position,
            settled,
            dict(skipped),
            originals,
            returned,
            watched_position,
            tuple(sorted(reachable)),
            has_restarted=has_restarted,
        )

    def discard(
        self, queue: QueueKey, run: str, selection: MessageSelection, first: int, count: int
    ) -> BatchResult:
        with self._batch(queue, run, selection, first) as scan:
            has_restarted = scan.next_position is None
            scan.reject_partial_duplicates()
            messages = scan.take_batch(count, BATCH_BYTES)
            scan.reader.settle(messages)
            return BatchResult(
                self._advance(scan, first, len(messages)), len(messages), has_restarted=has_restarted
            )

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        try:
            returned = self._count_with_redrive_id(queue, run)
        except RequestRejected as error:
            if isinstance(error, TemporarilyUnavailable):
                raise
            return 0, watched
        return _count_dead_lettered_again(returned, watched)

    # -- Reading --

    def _fetch_queue_row(self, queue: QueueKey) -> responses.BrowsedQueue:
        return self._management.get(responses.BrowsedQueue, "queues", *queue)

    def _open_reader(
        self,
        queue: QueueKey,
        row: responses.BrowsedQueue,
        removed_count: int = 0,
        own_consumers: int | None = None,
    ) -> QueueReader:
        constraints = read_constraints(row, check_browsable(self._management, row, "consume"))
        disconnected = partial(self._are_consumers_disconnected, row)
        return QueueReader(
            self._connect(queue[0]), queue[1], constraints, removed_count, own_consumers, disconnected
        )

    def _are_consumers_disconnected(self, row: responses.BrowsedQueue) -> bool:
        """Return whether a node is down and no consumer of the queue is connected to a running one.

        A quorum queue requeues the messages of a consumer whose node fails, but counts the consumer until the node
        returns. The console's own interrupted consumer would otherwise block the queue for that long.
        """
        if row.type != "quorum":
            return False
        down = nodes_down(self._management.get(list[responses.NodeState], "nodes"))
        if not down:
            return False
        details = self._management.get(responses.QueueConsumers, "queues", *row.key).consumer_details
        return details is not None and all(
            consumer.activity_status == "suspected_down" or consumer.channel_details.node in down
            for consumer in details
        )

    def _start_scan(
        self, purpose: str, queue: QueueKey, selection: MessageSelection, removed_count: int = 0
    ) -> MessageScan:
        """Start reading a queue from its head.

        ``removed_count`` is the number of messages the operation already removed.
        """
        self._release()
        build_filter(selection, QUEUE_CRITERIA)  # Refuse before any message is delivered.
        reader = self._open_reader(queue, self._fetch_queue_row(queue), removed_count)
        self._resources.append(reader)
        self._scan = MessageScan(purpose, queue, selection, reader)
        return self._scan

    def _resume_scan(
        self, purpose: str, queue: QueueKey, selection: MessageSelection, first: int
    ) -> MessageScan | None:
        """Return the open queue reader if its next page or batch starts at ``first``, or else None."""
        scan = self._scan
        if scan is None or (scan.purpose, scan.queue, scan.selection) != (purpose, queue, selection):
            return None
        return scan if scan.next_position == first else None

    @contextmanager
    def _batch(
        self, queue: QueueKey, run: str, selection: MessageSelection, first: int
    ) -> Iterator[MessageScan]:
        """Provide the queue reader for the next batch of a redrive or discard, resuming the open one if possible.

        ``first - 1`` messages have been removed so far (``first`` is 0 at the start). After any error, the
        unacked messages are requeued and the next batch starts at the head.
        """
        self._summaries.entries.pop(queue, None)
        scan = self._resume_scan(run, queue, selection, first)
        if scan is not None and not scan.reader.is_valid:
            # The scan's messages may have been redelivered to other consumers, and would be sent twice.
            scan = None
        try:
            if scan is None:
                scan = self._start_scan(run, queue, selection, max(0, first - 1))
                scan.reader.confirm_empty()
            yield scan
        except BaseException:
            self._release()
            raise

    def _advance(self, scan: MessageScan, first: int, settled: int) -> int | None:
        """Return the ``first`` argument for the next redrive or discard batch, or None if none remains."""
        scan.next_position = max(1, first) + settled
        try:
            if scan.peek() is None:
                scan.next_position = None
                self._release()
        except ClusterError:
            self._release()  # The next batch starts at the head, and reports the error if it persists.
        return scan.next_position

    def _release(self) -> None:
        self._scan = self._republisher = None
        _close_all(self._resources)

    # -- Publishing --

    def _get_republisher(self, queue: QueueKey) -> Republisher:
        if self._republisher is None:
            self._republisher = Republisher(partial(self._connect, queue[0]), self._publisher)
            self._resources.append(self._republisher)
        return self._republisher

    def _truncate_before_altered_message(
        self, queue: QueueKey, scan: MessageScan, messages: list[UnackedMessage], options: SendOptions
    ) -> list[UnackedMessage]:
        """End a redrive batch before the first message that would lose properties without the user's consent.

        Raises ``RequestRejected`` if that is the batch's first message. The shortened batch ends normally, so
        that the operation records what it sent.
        """
        for index, message in enumerate(messages):
            if alterations := self._get_republisher(queue).unaccepted_alterations(message, options):
                if not index:
                    raise RequestRejected(describe_stop(alterations))
                scan.put_back(messages[index:])
                return messages[:index]
        return messages

    def _count_returned_during_scan(
        self, queue: QueueKey, run: str, watched: int, scan: MessageScan
    ) -> tuple[int, int]:
        """Count redriven messages that were dead-lettered again into the queue being redriven.

        Return 0 on errors.
        """
        try:
            return _count_dead_lettered_again(self._count_with_redrive_id(queue, run, scan), watched)
        except ClusterError:
            return 0, -1

    def _count_with_redrive_id(self, queue: QueueKey, run: str, scan: MessageScan | None = None) -> int:
        """Count a queue's messages that carry the redrive ID ``run``, including those held unacked."""
        marker = encode_redrive_id_header(run)
        returned = own_consumers = 0
        if scan is not None:
            # Count these first, because the messages requeued below may be delivered to the scan.
            returned = scan.returned_count + scan.reader.count_buffered(marker)
            own_consumers = scan.reader.consumers
        reader = self._open_reader(queue, self._fetch_queue_row(queue), own_consumers=own_consumers)
        try:
            return returned + sum(marker in message.delivery.header for message in iter(reader.next, None))
        finally:
            reader.close()

    def _reachable_queues(
        self, queue: QueueKey, target: RedriveTarget, messages: Iterable[UnackedMessage]
    ) -> set[str]:
        """Return the other queues that the messages may reach if they are dead-lettered again."""
        vhost, name = queue
        if self._dead_letter_queues is None:
            self._dead_letter_queues = DeadLetterQueues(self._management, vhost)
        if target.queue is not None:
            destinations = {target.queue}
        elif target.exchange is None:
            destinations = {message.cause.queue for message in messages}
        elif target.exchange == "" and target.key is None:
            destinations = {message.cause.routing_key for message in messages}
        else:
            destinations = set(self._dead_letter_queues.routing_targets(vhost, target.exchange, target.key))
        return self._dead_letter_queues.dead_letter_targets(vhost, destinations) - {name}


def _count_dead_lettered_again(returned: int, watched: int) -> tuple[int, int]:
    """Return how many redriven messages were dead-lettered again since the last check.

    ``returned`` is the current total and ``watched`` encodes the previous one. Also return the next ``watched``.
    """
    return max(0, returned - max(0, watched - _RETURN_COUNT_OFFSET)), _RETURN_COUNT_OFFSET + returned


def _close_all(resources: list[_Closable]) -> None:
    while resources:
        resources.pop().close()
