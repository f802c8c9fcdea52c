"""Selects the next deliverable messages of a queue with message groups. Held only in the leader's memory.

The *head* of a group is its oldest message that is neither settled nor awaiting dead-lettering, according to the
committed log. Only heads are delivered. Every leader therefore agrees on the head, and no message is delivered
again after its successor. See docs/design/queues.md#message-groups.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final

from brokers.embedded.engine.core.queue.entries import EntryMessages, Run
from brokers.embedded.engine.core.queue.group_index import NO_GROUP, GroupIndex
from brokers.embedded.engine.core.queue.intervals import IntervalSet, to_runs
from brokers.embedded.engine.core.queue.ready import RequeuedToBack
from brokers.embedded.engine.core.queue.state import QueueState

MAX_WORK_PER_ITERATION: Final = 8192
"""Approximate number of messages that one queue examines per event loop iteration."""
STEP_MESSAGES: Final = 256
"""The number of messages that are examined in one step."""
STEP_COST: Final = 16
"""The fixed cost of a step, in the unit of ``MAX_WORK_PER_ITERATION``."""
YIELD_AFTER_REQUEUES: Final = 2
"""After this many requeues of a group's head, other groups go first, so that it cannot monopolize a consumer."""
TRIM_INTERVAL_BOUNDS: Final = 128
MAX_SKIPPED_BLOCKS: Final = 16
"""The number of index blocks that one step skips if they contain only messages of blocked groups."""
MAX_SKIPPED_GROUPS: Final = 256
"""The number of groups in skipped blocks. Each group later searches these blocks for its own messages."""


class _GroupBacklog:
    """The ascending positions of the messages that wait behind their group's first one. Some may be gone."""

    __slots__ = ("_bounds", "_start", "has_other_groups")

    def __init__(self, first: int, end: int) -> None:
        self._bounds = array("q", (first, end))
        """first, end, first, end, ... from index ``_start`` on."""
        self._start = 0
        self.has_other_groups = False
        """True if the ranges also contain messages of other groups."""

    def append(self, first: int, end: int, settled: IntervalSet) -> None:
        bounds = self._bounds
        if bounds[-1] == first and self._start < len(bounds):
            bounds[-1] = end
            return
        bounds.extend((first, end))
        # Expiry and drop-head remove the messages behind a head that may stay unacked indefinitely.
        if not len(bounds) % TRIM_INTERVAL_BOUNDS:
            for _ in range(TRIM_INTERVAL_BOUNDS):
                if not self._skip_settled(settled):
                    break

    def pop(self, settled: IntervalSet, index: GroupIndex, key: int) -> int | None:
        """Remove and return the next position of the group ``key``, or None if none is left.

        Only the first range of settled messages is skipped, so the returned message may be settled.
        """
        self._skip_settled(settled)
        bounds = self._bounds
        while (start := self._start) < len(bounds):
            first, end = bounds[start], bounds[start + 1]
            position = index.find(key, first, end) if self.has_other_groups else first
            if position is None or position + 1 == end:
                self._move_start(start + 2)
            else:
                bounds[start] = position + 1
            if position is not None:
                return position
        return None

    def _skip_settled(self, settled: IntervalSet) -> bool:
        bounds = self._bounds
        if self._start == len(bounds) or bounds[self._start] not in settled:
            return False
        unsettled = settled.next_gap(bounds[self._start], bounds[-1])[0]
        start = bisect_right(bounds, unsettled, self._start)
        if start % 2:
            start -= 1
            bounds[start] = unsettled
        self._move_start(start)
        return True

    def _move_start(self, start: int) -> None:
        self._start = start
        if start > max(TRIM_INTERVAL_BOUNDS, len(self._bounds) // 2):
            del self._bounds[: start - 2]  # ``append`` needs a last bound.
            self._start = 2


class GroupScheduler:
    """Finds the deliverable messages, oldest first: the first of each group (its *head*), and ungrouped ones.

    It scans the queue only as far as needed to find one. Its memory therefore depends on the number of unacked
    messages and of messages behind them, but not on the number of groups in the queue.

    Args:
        held: The dispatcher's unacked messages.
        withheld: The dispatcher's other sets of messages that are not ready.
    """

    def __init__(
        self,
        state: QueueState,
        index: GroupIndex,
        read: Callable[[int], EntryMessages],
        held: IntervalSet,
        withheld: Sequence[IntervalSet],
    ) -> None:
        self.index = index
        self.requested_end = 0
        """The position after the last message that was delivered or is waiting for the watermark."""
        self.is_behind = False
        """True if the work limit of this event loop iteration was reached, so ``next`` may have missed messages."""
        self._state = state
        self._read = read
        self._held = held
        self._unready = (held, *withheld)
        self._work_left = MAX_WORK_PER_ITERATION
        self._is_out_of_time: Callable[[], bool] = lambda: False
        self._cursor = state.settled.floor
        """Each message below this position is a head, is in ``_waiting``, or belongs to no group."""
        self._heads: dict[int, int] = {}
        """The position of the head, by group key."""
        self._head_keys: dict[int, int] = {}
        """The inverse of ``_heads``."""
        self._waiting: dict[int, _GroupBacklog] = {}
        self._deliverable = IntervalSet()
        self._requeued_to_back = RequeuedToBack()
        """Deliverable messages that were requeued behind the other ready messages."""
        self._removed: deque[Run] = deque()
        self._returned: deque[tuple[int, int, bool]] = deque()
        self._parked: deque[Run] = deque()
        self._claimed: deque[Run] = deque(held.runs())
        self._inherited: dict[int, int] = {}
        """The group keys, by position, of unacked messages that this scheduler did not select for delivery.

        One that was delivered before a policy enabled groups need not be a head, but it still blocks its group.
        """
        self._inherited_counts: Counter[int] = Counter()

    @property
    def has_waiting(self) -> bool:
        """True if a message may be waiting for the head of its group."""
        return bool(self._waiting)

    def find_head(self, key: int) -> int | None:
        """Return the position of a group's head, or None if the scan has not reached one."""
        return self._heads.get(key)

    # -- changes at the dispatcher. A range can be of any size, so most are processed later, in steps. --

    def on_taken(self, first: int, end: int) -> None:
        """Record that the messages at positions [first, end) are no longer ready."""
        self._deliverable.remove(first, end)
        self._requeued_to_back.positions.remove(first, end)

    def on_claimed(self, first: int, end: int) -> None:
        """Record that a consumer reported the messages at positions [first, end) as unacked."""
        self._claimed.append((first, end))

    def on_parked(self, first: int, end: int) -> None:
        """Record that the messages at positions [first, end) are no longer unacked, but not ready either."""
        if self._inherited:
            self._parked.append((first, end))

    def on_returned(self, first: int, end: int, to_back: bool) -> None:
        """Record that the messages at positions [first, end) are ready again."""
        self._returned.append((first, end, to_back))

    def on_removed(self, first: int, end: int) -> None:
        """Record the committed removal or dead-lettering of the messages at positions [first, end)."""
        self._removed.append((first, end))

    # -- selection ------------------------------------------------------------------------------------

    def start_iteration(self, is_out_of_time: Callable[[], bool]) -> None:
        """Reset the work limit, and process the recorded changes even if no consumer has credit."""
        self._work_left = MAX_WORK_PER_ITERATION
        self.is_behind = False
        self._is_out_of_time = is_out_of_time
        self._process_changes()

    def next(self) -> Run | None:
        """Return the next consecutive deliverable messages, or None (see also ``is_behind``)."""
        if not self._process_changes():
            return None
        while True:
            run = next(self._deliverable.runs(), None)
            requeued = self._requeued_to_back.peek()
            if requeued is not None and (self._cursor if run is None else run[0]) >= requeued[0]:
                return requeued[1:]
            if run is not None:
                return run if requeued is None else (run[0], min(run[1], requeued[0]))
            if self._cursor >= self._state.next_position or not self._has_work_budget():
                return None
            self._scan()

    def _has_work_budget(self) -> bool:
        # Each iteration takes at least one step, however slow the machine is.
        has_started = self._work_left < MAX_WORK_PER_ITERATION
        self.is_behind = self._work_left <= 0 or (has_started and self._is_out_of_time())
        self._work_left -= STEP_COST
        return not self.is_behind

    def _process_changes(self) -> bool:
        """Process the recorded changes within the work limit. Return whether none remain."""
        while self._claimed or self._parked or self._returned or self._removed:
            if not self._has_work_budget():
                return False
            if self._claimed:
                self._process_claimed(*self._claimed.popleft())
            elif self._parked:
                self._process_parked(*self._parked.popleft())
            elif self._returned:
                first, end, to_back = self._returned.popleft()
                if end - first > STEP_MESSAGES:
                    self._returned.appendleft((first + STEP_MESSAGES, end, to_back))
                self._process_returned(first, min(end, first + STEP_MESSAGES), to_back)
            else:
                self._process_removed()
        return True

    def _process_claimed(self, first: int, end: int) -> None:
        run = next(self._held.runs(first, end), None)
        if run is None:
            return
        # The index may not reach these messages yet, and other groups must not wait for it.
        entry, base, size = self._state.locate(run[0])
        stop = min(run[1], base + size)
        if stop < end:
            self._claimed.appendleft((stop, end))
        keys = self.index.read_keys(self._read(entry), run[0] - base, stop - base)
        self._work_left -= len(keys)
        for position, key in enumerate(keys, run[0]):
            if key != NO_GROUP and position not in self._inherited:
                self._inherited[position] = key
                self._inherited_counts[key] += 1
                self._withhold_head(key)

    def _withhold_head(self, key: int) -> None:
        head = self._heads.get(key)
        if head is not None:
            self.on_taken(head, head + 1)

    def _release_inherited(self, first: int, end: int) -> None:
        for position in range(first, end):
            if position in self._inherited and position not in self._held:
                key = self._inherited.pop(position)
                self._inherited_counts[key] -= 1
                if not self._inherited_counts[key]:
                    del self._inherited_counts[key]
                    if key in self._heads and self._heads[key] != position:
                        self._mark_deliverable(self._heads[key], key)

    def _process_parked(self, first: int, end: int) -> None:
        stop = min(end, first + STEP_MESSAGES)
        if stop < end:
            self._parked.appendleft((stop, end))
        self._work_left -= stop - first
        self._release_inherited(first, stop)

    def _process_returned(self, first: int, end: int, to_back: bool) -> None:
        self._work_left -= 8 * (end - first)
        if self._inherited:
            self._release_inherited(first, end)
        state = self._state
        for position in range(first, min(end, self._cursor)):
            key = self._head_keys.get(position, NO_GROUP)
            if key == NO_GROUP and (position in state.settled or self.index.key(position) != NO_GROUP):
                continue
            boundary = state.next_position if to_back else None
            if not to_back and key != NO_GROUP and state.counts.get(position, 0) >= YIELD_AFTER_REQUEUES:
                boundary = min(self._cursor + 1, state.next_position)
            self._mark_deliverable(position, key, boundary)

    def _process_removed(self) -> None:
        removed = self._removed
        heads = self._heads
        head_keys = self._head_keys
        budget = STEP_MESSAGES
        while removed and budget > 0:
            first, end = removed.popleft()
            if end - first > STEP_MESSAGES:
                removed.appendleft((first + STEP_MESSAGES, end))
                end = first + STEP_MESSAGES
            budget -= end - first
            if self._inherited:
                self._release_inherited(first, end)
            for position in range(first, end):
                key = head_keys.pop(position, NO_GROUP)
                if key in self._waiting:
                    self._advance_head(key)
                elif key != NO_GROUP:
                    del heads[key]
        self._work_left -= STEP_MESSAGES - budget

    def _advance_head(self, key: int) -> None:
        """Replace the head of a group with its successor."""
        state = self._state
        position = self._waiting[key].pop(state.settled, self.index, key)
        if position is None:
            del self._waiting[key], self._heads[key]
            return
        self._heads[key] = position
        self._head_keys[position] = key
        if position in state.settled or position in state.dying:
            self._removed.append((position, position + 1))
        else:
            self._mark_deliverable(position, key)

    def _mark_deliverable(self, position: int, key: int, boundary: int | None = None) -> None:
        """Make the message at ``position`` deliverable if it is ready. It must be a head or have no group.

        With ``boundary``, it is delivered after the messages below that position.
        """
        state = self._state
        if key in self._inherited_counts or position in state.dying or position in state.settled:
            return
        for positions in (*self._unready, self._requeued_to_back.positions):
            if position in positions:
                return
        if boundary is None:
            self._deliverable.add(position, position + 1)
        elif position not in self._deliverable:
            self._requeued_to_back.add(boundary, position, position + 1)

    def _scan(self) -> None:
        """Scan the next few messages of the queue for deliverable ones, and advance the cursor past them."""
        state = self._state
        index = self.index
        first = self._cursor = state.settled.next_gap(self._cursor, state.next_position)[0]
        if first >= state.next_position:
            return
        if first >= index.end:
            self._work_left -= 4 * index.read_next_entry(state.next_position, state.locate, self._read)
            return
        end = index.block_end(first)
        keys = index.keys(first, end)
        if not isinstance(keys, int):
            if end - first > STEP_MESSAGES and keys[0] in self._heads and self._skip_blocked(first):
                return
            end = min(end, first + STEP_MESSAGES)
        runs = list(state.settled.gaps(first, end))
        if state.dying:
            self._work_left -= end - first
            runs = to_runs(
                position for run in runs for position in range(*run) if position not in state.dying
            )
        self._work_left -= 4 * len(runs)
        self._cursor = end
        if isinstance(keys, int):
            candidates = self._scan_uniform(runs, keys)
        else:
            self._work_left -= end - first
            candidates = self._scan_mixed(runs, keys, first)
        if not candidates:
            return
        for run in candidates:
            self._deliverable.add(*run)
        for positions in self._unready:
            for run in positions.runs(first, end):
                self._deliverable.remove(*run)
        if self._inherited:
            for key in self._inherited_counts.keys() & ({keys} if isinstance(keys, int) else set(keys)):
                self._withhold_head(key)

    def _skip_blocked(self, first: int) -> bool:
        """Move the cursor past the index blocks whose messages all wait for a head. Return whether it has moved.

        This is much faster than registering each message, which matters when a new leader meets a large backlog of
        interleaved groups.
        """
        index = self.index
        end = first
        skipped: set[int] = set()
        for _ in range(MAX_SKIPPED_BLOCKS):
            if end >= index.end or end in self._state.settled:
                break
            stop = index.block_end(end)
            keys = index.keys(end, stop)
            if not isinstance(keys, array):
                break
            self._work_left -= len(keys) // 16
            if not skipped.issuperset(keys):
                combined = skipped.union(keys)
                if len(combined) > MAX_SKIPPED_GROUPS or not combined <= self._heads.keys():
                    break
                skipped = combined
            end = stop
        self._work_left -= len(skipped)
        for key in skipped:
            self._add_waiting(key, first, end)
            self._waiting[key].has_other_groups = True
        self._cursor = end
        return end > first

    def _scan_uniform(self, runs: list[Run], key: int) -> list[Run]:
        """Register scanned messages that all have the group ``key``. Return those that wait for no other."""
        if key == NO_GROUP:
            return runs
        candidates = []
        for first, end in runs:
            if key not in self._heads:
                self._heads[key] = first
                self._head_keys[first] = key
                candidates.append((first, first + 1))
                first += 1
            if first < end:
                self._add_waiting(key, first, end)
        return candidates

    def _scan_mixed(self, runs: list[Run], keys: Sequence[int], base: int) -> list[Run]:
        """Register scanned messages of several groups (see ``_scan_uniform``). ``keys`` starts at ``base``."""
        heads = self._heads
        head_keys = self._head_keys
        candidates = []
        for first, end in runs:
            for position, key in enumerate(keys[first - base : end - base], first):
                if key in heads:
                    self._add_waiting(key, position, position + 1)
                    if first < position:
                        candidates.append((first, position))
                    first = position + 1
                elif key != NO_GROUP:
                    heads[key] = position
                    head_keys[position] = key
            if first < end:
                candidates.append((first, end))
        return candidates

    def _add_waiting(self, key: int, first: int, end: int) -> None:
        waiting = self._waiting.get(key)
        if waiting is None:
            self._waiting[key] = _GroupBacklog(first, end)
        else:
            waiting.append(first, end, self._state.settled)
