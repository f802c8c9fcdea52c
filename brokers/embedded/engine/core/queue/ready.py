"""A queue's ready messages in delivery order."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.state import QueueState

TIER_CYCLE: Final = 3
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
        self.positions.add(first, end)
        self._order.append((boundary, first, end))

    def peek(self) -> tuple[int, int, int] | None:
        """Return (boundary, first, end) of the messages that were requeued first, or None."""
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


class Lane:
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

    lane: Lane | None
    """None if the messages were selected by their groups, and not by ``ReadyMessages.next``."""
    first: int
    end: int
    redelivered: bool


class ReadyMessages:
    """Ready messages ordered by priority, then position. Each priority has its own ``Lane``.

    The two priorities of a quorum queue share the deliveries (``TIER_CYCLE``), so that neither starves.
    """

    def __init__(self, state: QueueState) -> None:
        self._state = state
        self._redelivered_below = state.redelivered_below
        """Messages below this position may have been delivered by an earlier leader."""
        self.seen = IntervalSet()
        """Positions of messages in the queue that may have reached a client under this leader.

        Excludes deliveries canceled in transit.
        """
        highest = state.priorities.max_priority if state.priorities is not None else 0
        self._lanes = [
            Lane(priority, state.settled.floor, state.redelivered_below) for priority in range(highest + 1)
        ]
        self._is_two_tier = state.priorities is not None and state.priorities.is_two_tier
        self._back = RequeuedToBack()
        """As in RabbitMQ, these messages have the lowest priority, so that they cannot block any others."""
        self._taken_count = 0
        """The number of messages taken, except those requeued to the head.

        It decides which priority is served next.
        """
        self.is_fifo = not highest
        """True while the next message is always the ready one with the lowest position."""
        self._taken_ahead: IntervalSet | None = None
        """Positions of unsettled messages that the cursors must skip (see ``expect_sparse_removals``)."""
        if state.groups is not None:
            self.expect_sparse_removals()

    def expect_sparse_removals(self) -> None:
        """Make ``remove`` record positions instead of advancing the cursors to them.

        With message groups, any number of ready messages may lie between a cursor and a delivered message.
        """
        if self._taken_ahead is None:
            self._taken_ahead = IntervalSet()

    def on_committed(self, first: int, end: int) -> None:
        """Forget the messages at positions [first, end), which were settled or marked for dead-lettering."""
        self.seen.remove(first, end)
        if self._taken_ahead is not None and (not self._state.dying or self._is_settled(first, end)):
            self._taken_ahead.remove(first, end)

    def _is_settled(self, first: int, end: int) -> bool:
        return self._state.settled.next_gap(first, end)[0] >= end

    def update_lanes(self, base: int) -> None:
        """Add the high-priority lane if the batch at position ``base`` has the queue's first such message."""
        if self._state.priorities is not None and len(self._lanes) == 1:
            self._lanes.append(Lane(1, base, self._redelivered_below))
            self._is_two_tier, self.is_fifo = True, False

    @property
    def sent(self) -> int:
        """The position at or after which no message has been delivered."""
        return max(lane.sent for lane in self._lanes)

    def mark_sent(self, end: int) -> None:
        """Mark all messages below position ``end`` as possibly delivered."""
        self._redelivered_below = max(self._redelivered_below, end)
        for lane in self._lanes:
            lane.sent = max(lane.sent, end)

    def next(self, ceiling: int) -> ReadyRun | None:
        """Return the next consecutive ready messages below position ``ceiling``, or None."""
        if self.is_fifo:
            return self._next_by_position(self._lanes[0], ceiling)
        if self._is_two_tier:
            return self._next_of_tiers(ceiling)
        for lane in reversed(self._lanes):
            if (ready_run := self._next_in_lane(lane, ceiling)) is not None:
                return ready_run
        return None

    def oldest_of_tiers(self, ceiling: int) -> ReadyRun | None:
        """Return the next messages of the priority whose next message is older, or None without two tiers."""
        if not self._is_two_tier:
            return None
        runs = filter(None, (self._next_in_lane(lane, ceiling) for lane in self._lanes))
        return min(runs, key=lambda run: run.first, default=None)

    def _next_of_tiers(self, ceiling: int) -> ReadyRun | None:
        normal, high = (self._next_in_lane(lane, self._state.next_position) for lane in self._lanes)
        if normal is not None and high is not None:
            ready_run = self._choose_tier(normal, high)
            if ready_run.first < ceiling:
                return ready_run._replace(end=min(ready_run.end, ceiling))
        normal_lane, high_lane = self._lanes
        return self._next_in_lane(high_lane, ceiling) or self._next_in_lane(normal_lane, ceiling)

    def _choose_tier(self, normal: ReadyRun, high: ReadyRun) -> ReadyRun:
        """Return the next messages when both priorities have some.

        Messages that were requeued to the head go first. A normal message never overtakes an older one of high
        priority.
        """
        for ready_run, lane in sorted(
            zip((normal, high), self._lanes, strict=True), key=lambda pair: pair[0].first
        ):
            if ready_run.redelivered and ready_run.first in lane.explicit:
                return ready_run
        if high.first < normal.first:
            return high
        turns = TIER_CYCLE - 1 - self._taken_count % TIER_CYCLE
        if turns:
            return high._replace(end=min(high.end, high.first + turns))
        return normal._replace(end=normal.first + 1)

    def _next_in_lane(self, lane: Lane, ceiling: int) -> ReadyRun | None:
        requeued = None if lane.priority else self._back.peek()
        if requeued is None:
            return self._next_by_position(lane, ceiling)
        boundary, first, end = requeued
        ready_run = self._next_by_position(lane, min(ceiling, boundary))
        if ready_run is None and first < ceiling:
            return ReadyRun(lane, first, min(end, ceiling), True)
        return ready_run

    def _next_by_position(self, lane: Lane, ceiling: int) -> ReadyRun | None:
        redelivered_end = None
        if lane.explicit.size:
            first, end = next(lane.explicit.runs())
            # A message requeued before any client saw it is not a redelivery, unless later messages
            # overtook it. Those are now unacked, settled, or seen and requeued.
            redelivered_end = end if end < lane.sent else self._first_seen_end(first, lane.sent)
        else:
            first, end = self._next_from_cursor(lane, ceiling)
        if first >= ceiling:
            return None
        if redelivered_end is not None:
            return ReadyRun(lane, first, min(redelivered_end, ceiling), True)
        return ReadyRun(lane, first, *self.split_at_redelivery(first, min(end, ceiling)))

    def _first_seen_end(self, first: int, end: int) -> int | None:
        """Return the end of the first range of messages in [first, end) that reached a client, or None."""
        return next((high for _, high in self.seen.runs(first, end)), None)

    def split_at_redelivery(self, first: int, end: int) -> tuple[int, bool]:
        """Return the end of the prefix of [first, end) with the same redelivered flag, and that flag."""
        if first < self._redelivered_below:
            return min(end, self._redelivered_below), True
        if not self.seen.size:
            return end, False
        low, high = self.seen.next_gap(first, end)
        return (low, True) if first < low else (high, False)

    def take(self, ready_run: ReadyRun) -> None:
        """Remove the messages returned by ``next``, or a prefix of them, from the ready messages."""
        lane, first, end, _ = ready_run
        if lane is None:
            self.remove(first, end)
            return
        if not self.is_fifo and first in self._back.positions:
            self._back.take(first, end)
            self._taken_count += end - first
            return
        if first < lane.cursor:
            lane.explicit.remove(first, end)
        else:
            lane.cursor = end
            self._taken_count += end - first
        if end > lane.sent:
            lane.sent = end

    def _next_from_cursor(self, lane: Lane, ceiling: int) -> Run:
        """Advance to the next ready messages of one priority. Return their range, or (ceiling, ceiling) if none."""
        state = self._state
        while lane.cursor < ceiling:
            first, end = lane.cursor, ceiling
            if state.priorities is not None:
                first, end = state.priorities.find(lane.priority, first, end)
            low, high = state.settled.next_gap(first, end)
            if self._taken_ahead is not None:
                low, high = self._taken_ahead.next_gap(low, high)
            lane.cursor = low
            if low < high:
                return low, high
        return ceiling, ceiling

    def _advance_cursor(self, lane: Lane, end: int) -> None:
        """Advance one priority's cursor to at least ``end``, adding the ready messages on the way to
        ``explicit``.
        """
        while lane.cursor < end:
            low, high = self._next_from_cursor(lane, end)
            lane.explicit.add(low, high)
            lane.cursor = high

    def _split_by_lane(self, first: int, end: int) -> Iterator[tuple[Lane, int, int]]:
        if self._state.priorities is None:
            yield self._lanes[0], first, end
            return
        for priority, low, high in self._state.priorities.split_by_priority(first, end):
            yield self._lanes[priority], low, high

    def remove(self, first: int, end: int) -> list[Run]:
        """Remove the messages at positions [first, end), and return the ranges that were ready."""
        removed: list[Run] = []
        for lane, low, high in self._split_by_lane(first, min(end, self._state.next_position)):
            if self._taken_ahead is None:
                self._advance_cursor(lane, high)
            else:
                for gap in self._state.settled.gaps(max(low, lane.cursor), high):
                    removed += self._taken_ahead.gaps(*gap)
                    self._taken_ahead.add(*gap)
            removed += lane.explicit.remove(low, high)
        return removed + self._back.positions.remove(first, end)

    def add(self, first: int, end: int) -> None:
        """Make the messages at positions [first, end) ready again after ``take`` or ``remove``."""
        if self._taken_ahead is not None:
            self._taken_ahead.remove(first, end)
        for lane, low, high in self._split_by_lane(first, end):
            lane.explicit.add(low, min(high, lane.cursor))

    def add_to_back(self, first: int, end: int) -> None:
        """Like ``add``, but place the messages behind all those that are ready now."""
        self.is_fifo = False
        self._back.add(self._state.next_position, first, end)
