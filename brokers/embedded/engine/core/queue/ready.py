"""A queue's ready messages in delivery order."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.state import QueueState

PRIORITY_CYCLE_MESSAGES: Final = 3
"""A quorum queue delivers two high-priority messages for each one of normal priority, as in RabbitMQ 4.2."""


class RequeuedToBack:
    """The requeued messages that wait behind other messages, in the order of their return."""

    __slots__ = ("_order", "positions")

    def __init__(self) -> None:
        self.positions = IntervalSet()
        self._order: deque[tuple[int, int, int]] = deque()
        """``(boundary, first, end)``: messages [first, end) follow all ready messages below ``boundary``.

        Messages that are no longer in ``positions`` are skipped.
        """

    def add(self, boundary: int, first: int, end: int) -> None:
        self.peek()  # Otherwise, the entry of an earlier requeue would apply again, with its old boundary.
        self.positions.add(first, end)
        self._order.append((boundary, first, end))

    def peek(self) -> tuple[int, int, int] | None:
        """Return the earliest requeued messages as (position that they wait behind, first, end), or None."""
        while self._order:
            boundary, first, end = self._order[0]
            for low, high in self.positions.runs(first, end):
                return boundary, low, high
            self._order.popleft()
        return None

    def take(self, first: int, end: int) -> None:
        """Remove the messages returned by ``peek``, or a prefix of them."""
        self.positions.remove(first, end)
        boundary, _, stop = self._order[0]
        self._order[0] = boundary, end, stop


class PriorityLevel:
    """The ready messages of one priority: those in ``explicit``, plus all unsettled ones from ``cursor`` onward."""

    __slots__ = ("cursor", "explicit", "priority", "sent")

    def __init__(self, priority: int, cursor: int, sent: int) -> None:
        self.priority = priority
        self.cursor = cursor
        self.explicit = IntervalSet()
        """The positions of the ready messages below ``cursor``, such as requeued ones."""
        self.sent = sent
        """No message at or after this position has been delivered."""


class ReadyRun(NamedTuple):
    """Consecutive ready messages that are next in delivery order."""

    level: PriorityLevel | None
    """None if the messages were selected by their groups, and not by ``ReadyMessages.next``."""
    first: int
    end: int
    redelivered: bool


class ReadyMessages:
    """Ready messages ordered by priority, then position. Each priority has its own ``PriorityLevel``.

    The two priorities of a quorum queue share deliveries (``PRIORITY_CYCLE_MESSAGES``), so that neither starves.
    """

    def __init__(self, state: QueueState, skipped: IntervalSet | None = None) -> None:
        self._state = state
        self.skipped = state.settled if skipped is None else skipped
        """The positions that the cursors skip: the settled messages, and the scheduled ones if there can be any."""
        self._has_scheduled = skipped is not None
        self.redelivered_below = state.redelivered_below
        """Messages below this position may have been delivered by an earlier leader."""
        self.seen = IntervalSet()
        """Positions of messages in the queue that may have reached a client under this leader.

        Excludes deliveries canceled in transit.
        """
        highest = state.priorities.max_priority if state.priorities is not None else 0
        self._levels = [
            PriorityLevel(priority, state.settled.floor, state.redelivered_below)
            for priority in range(highest + 1)
        ]
        self._is_two_tier = state.priorities is not None and state.priorities.is_two_tier
        self._requeued_to_back = RequeuedToBack()
        """As in RabbitMQ, these messages have the lowest priority, so that they cannot block any others."""
        self._taken_count = 0
        """The number of messages taken, except those requeued to the head.

        It decides which priority is served next.
        """
        self.is_fifo = not highest
        """True while the next message is always the ready one with the lowest position."""
        self._taken_ahead_of_cursor: IntervalSet | None = None
        """Positions of unsettled messages that the cursors must skip (see ``expect_sparse_removals``)."""
        if state.groups is not None:
            self.expect_sparse_removals()

    def expect_sparse_removals(self) -> None:
        """Optimize for out-of-order delivery: ``remove`` then records positions instead of advancing the cursors.

        With message groups, any number of ready messages may lie between a cursor and a delivered message.
        """
        if self._taken_ahead_of_cursor is None:
            self._taken_ahead_of_cursor = IntervalSet()

    def on_committed(self, first: int, end: int) -> None:
        """Forget the messages at positions [first, end), which were settled or marked for dead-lettering."""
        self.seen.remove(first, end)
        if self._has_scheduled:
            self.skipped.add(first, end)
        if self._taken_ahead_of_cursor is not None and (
            not self._state.dying or self._is_settled(first, end)
        ):
            self._taken_ahead_of_cursor.remove(first, end)

    def _is_settled(self, first: int, end: int) -> bool:
        return self._state.settled.next_gap(first, end)[0] >= end

    def on_enqueued(self, base: int) -> None:
        """Skip the duplicates in the batch at position ``base``, and add the level of its high priority."""
        if self._has_scheduled:
            for run in self._state.settled.runs(base):
                self.skipped.add(*run)
        if self._state.priorities is not None and len(self._levels) == 1:
            self._levels.append(PriorityLevel(1, base, self.redelivered_below))
            self._is_two_tier = True
            self.is_fifo = False

    @property
    def sent(self) -> int:
        """The position at or after which no message has been delivered."""
        return max(level.sent for level in self._levels)

    @property
    def redelivered_end(self) -> int:
        """The position at or after which no ready message was delivered or requeued."""
        requeued = [level.explicit.ceiling for level in self._levels]
        return max(
            self.redelivered_below, self.seen.ceiling, self._requeued_to_back.positions.ceiling, *requeued
        )

    def mark_sent(self, end: int) -> None:
        """Mark all messages below position ``end`` as possibly delivered."""
        self.redelivered_below = max(self.redelivered_below, end)
        for level in self._levels:
            level.sent = max(level.sent, end)

    def next(self, ceiling: int) -> ReadyRun | None:
        """Return the next consecutive ready messages below position ``ceiling``, or None."""
        if self.is_fifo:
            return self._next_by_position(self._levels[0], ceiling)
        if self._is_two_tier:
            return self._next_of_tiers(ceiling)
        for level in reversed(self._levels):
            if (ready_run := self._next_in_level(level, ceiling)) is not None:
                return ready_run
        return None

    def oldest_of_tiers(self, ceiling: int) -> ReadyRun | None:
        """Return the older of the next normal and next high-priority messages, or None without these two tiers."""
        if not self._is_two_tier:
            return None
        runs = filter(None, [self._next_in_level(level, ceiling) for level in self._levels])
        return min(runs, key=lambda run: run.first, default=None)

    def _next_of_tiers(self, ceiling: int) -> ReadyRun | None:
        normal, high = [self._next_in_level(level, self._state.next_position) for level in self._levels]
        if normal is not None and high is not None:
            ready_run = self._choose_tier(normal, high)
            if ready_run.first < ceiling:
                return ready_run._replace(end=min(ready_run.end, ceiling))
        normal_level, high_level = self._levels
        return self._next_in_level(high_level, ceiling) or self._next_in_level(normal_level, ceiling)

    def _choose_tier(self, normal: ReadyRun, high: ReadyRun) -> ReadyRun:
        """Return the next messages when both priorities have some.

        Messages that were requeued to the head go first. A normal message never overtakes an older one of high
        priority.
        """
        for ready_run, level in sorted(
            zip((normal, high), self._levels, strict=True), key=lambda pair: pair[0].first
        ):
            if ready_run.redelivered and ready_run.first in level.explicit:
                return ready_run
        if high.first < normal.first:
            return high
        turns = PRIORITY_CYCLE_MESSAGES - 1 - self._taken_count % PRIORITY_CYCLE_MESSAGES
        if turns:
            return high._replace(end=min(high.end, high.first + turns))
        return normal._replace(end=normal.first + 1)

    def _next_in_level(self, level: PriorityLevel, ceiling: int) -> ReadyRun | None:
        requeued = None if level.priority else self._requeued_to_back.peek()
        if requeued is None:
            return self._next_by_position(level, ceiling)
        boundary, first, end = requeued
        ready_run = self._next_by_position(level, min(ceiling, boundary))
        if ready_run is None and first < ceiling:
            return ReadyRun(level, first, min(end, ceiling), True)
        return ready_run

    def _next_by_position(self, level: PriorityLevel, ceiling: int) -> ReadyRun | None:
        redelivered_end = None
        if level.explicit.size:
            first, end = next(level.explicit.runs())
            # A message requeued before any client saw it is not a redelivery, unless later messages
            # overtook it. Those are now unacked, settled, or seen and requeued.
            redelivered_end = end if end < level.sent else self._first_delivered_run_end(first, level.sent)
        else:
            first, end = self._next_from_cursor(level, ceiling)
        if first >= ceiling:
            return None
        if redelivered_end is not None:
            return ReadyRun(level, first, min(redelivered_end, ceiling), True)
        return ReadyRun(level, first, *self.split_at_redelivery(first, min(end, ceiling)))

    def _first_delivered_run_end(self, first: int, end: int) -> int | None:
        """Return the end of the first range of messages in [first, end) that reached a client, or None."""
        return next((high for _, high in self.seen.runs(first, end)), None)

    def split_at_redelivery(self, first: int, end: int) -> tuple[int, bool]:
        """Return (stop, redelivered), where the messages [first, stop) of the range share that redelivered flag."""
        if first < self.redelivered_below:
            return min(end, self.redelivered_below), True
        if not self.seen.size:
            return end, False
        low, high = self.seen.next_gap(first, end)
        return (low, True) if first < low else (high, False)

    def take(self, ready_run: ReadyRun) -> None:
        """Remove the messages returned by ``next``, or a prefix of them, from the ready messages."""
        level, first, end, _ = ready_run
        if level is None:
            self.remove(first, end)
            return
        if not self.is_fifo and first in self._requeued_to_back.positions:
            self._requeued_to_back.take(first, end)
            self._taken_count += end - first
            return
        if first < level.cursor:
            level.explicit.remove(first, end)
        else:
            level.cursor = end
            self._taken_count += end - first
        if end > level.sent:
            level.sent = end

    def _next_from_cursor(self, level: PriorityLevel, ceiling: int) -> Run:
        """Advance to the next ready messages of one priority. Return their range, or (ceiling, ceiling) if none."""
        state = self._state
        while level.cursor < ceiling:
            first, end = level.cursor, ceiling
            if state.priorities is not None:
                first, end = state.priorities.find(level.priority, first, end)
            low, high = self.skipped.next_gap(first, end)
            if self._taken_ahead_of_cursor is not None:
                low, high = self._taken_ahead_of_cursor.next_gap(low, high)
            level.cursor = low
            if low < high:
                return low, high
        return ceiling, ceiling

    def _advance_cursor(self, level: PriorityLevel, end: int) -> None:
        """Advance one priority's cursor to at least ``end``, adding the ready messages on the way to
        ``explicit``.
        """
        while level.cursor < end:
            low, high = self._next_from_cursor(level, end)
            level.explicit.add(low, high)
            level.cursor = high

    def _split_by_level(self, first: int, end: int) -> Iterator[tuple[PriorityLevel, int, int]]:
        if self._state.priorities is None:
            yield self._levels[0], first, end
            return
        for priority, low, high in self._state.priorities.split_by_priority(first, end):
            yield self._levels[priority], low, high

    def remove(self, first: int, end: int) -> list[Run]:
        """Remove the messages at positions [first, end), and return the ranges that were ready."""
        removed: list[Run] = []
        for level, low, high in self._split_by_level(first, min(end, self._state.next_position)):
            if self._taken_ahead_of_cursor is None:
                self._advance_cursor(level, high)
            else:
                for gap in self._state.settled.gaps(max(low, level.cursor), high):
                    removed += self._taken_ahead_of_cursor.gaps(*gap)
                    self._taken_ahead_of_cursor.add(*gap)
            removed += level.explicit.remove(low, high)
        return removed + self._requeued_to_back.positions.remove(first, end)

    def skip(self, position: int) -> None:
        """Remove a ready message that is not due. Unlike ``remove``, this does not advance a cursor."""
        end = position + 1
        self.skipped.add(position, end)
        self._requeued_to_back.positions.remove(position, end)
        for level, _, _ in self._split_by_level(position, end):
            level.explicit.remove(position, end)

    def add(self, first: int, end: int) -> None:
        """Make the messages at positions [first, end) ready again after ``take``, ``remove`` or ``skip``."""
        if self._has_scheduled:
            self.skipped.remove(first, end)
        if self._taken_ahead_of_cursor is not None:
            self._taken_ahead_of_cursor.remove(first, end)
        for level, low, high in self._split_by_level(first, end):
            level.explicit.add(low, min(high, level.cursor))

    def add_to_back(self, first: int, end: int) -> None:
        """Like ``add``, but place the messages behind all those that are ready now."""
        self.is_fifo = False
        self._requeued_to_back.add(self._state.next_position, first, end)
