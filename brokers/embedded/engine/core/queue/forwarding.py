"""The state of the messages that a queue has forwarded to only some of their target queues.

Dead letters, delayed messages and redriven messages stay in their source queue until every target has stored
them. The source records the copies that exist, so that neither a retry nor a new leader repeats them.
Targets are identified by their Raft group IDs, and messages by their positions in the source.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet

MIN_RETRY_DELAY_MS = 100
MAX_RETRY_DELAY_MS = 5000
REPORT_DELAY_MS = 1600
"""A target counts as blocked for operators once the backoff has reached this delay."""
RUN_BYTES: Final = 80


class CopiesStored(NamedTuple):
    """A record that the target queue ``group`` has stored the messages ``runs``, but other targets have not."""

    group: int
    runs: list[Run]


class StoredCopies:
    """The positions of the messages that each target has stored."""

    def __init__(self) -> None:
        self.by_group: dict[int, IntervalSet] = {}

    def has(self, group: int, position: int) -> bool:
        return group in self.by_group and position in self.by_group[group]

    def add(self, group: int, first: int, end: int) -> None:
        if group not in self.by_group:
            self.by_group[group] = IntervalSet()
        self.by_group[group].add(first, end)

    def remove(self, first: int, end: int, groups: Iterable[int] | None = None) -> None:
        """Forget the copies of the messages [first, end) in ``groups``, or in all targets."""
        for group in list(self.by_group) if groups is None else groups:
            if (positions := self.by_group.get(group)) is not None:
                positions.remove(first, end)
                if not positions:
                    del self.by_group[group]

    def to_list(self) -> list[CopiesStored]:
        return [CopiesStored(group, list(positions.runs())) for group, positions in self.by_group.items()]

    def memory_bytes(self) -> int:
        return RUN_BYTES * sum(positions.count_runs() for positions in self.by_group.values())


@dataclass(slots=True)
class BlockedTarget:
    """The messages that wait for a queue which has rejected some. Times are in milliseconds.

    After each delay, only the oldest message is retried. Each accepted message allows two more, so a backlog
    costs nothing while the queue stays full, and drains in order afterward.
    """

    name: str
    waiting: IntervalSet = field(default_factory=IntervalSet)
    retry_at: int = 0
    delay: int = 0
    credit: int = 1
    """The number of messages that may be retried once ``retry_at`` has passed."""
    was_reported: bool = False
    _start: int = 0
    """The position at which retries begin. It is above 0 while retries skip messages that were rejected."""
    _next_start: int = 0

    def find_next(self, now: int) -> int | None:
        """Return the position of the message to retry next, if there is one."""
        run = next(self.waiting.runs(self._start), None)
        if run is None and self._start:
            self._next_start = 0
            self._back_off(now)
            return self.find_next(now)
        return None if run is None else run[0]

    def on_accepted(self) -> None:
        self.credit += 2
        if not self._start:
            self.delay = 0

    def on_rejected(self, position: int, now: int, *, may_accept_others: bool = False) -> None:
        self.waiting.add(position, position + 1)
        if now < self.retry_at:
            return  # The message was sent before the current delay began.
        if may_accept_others and self.delay == MAX_RETRY_DELAY_MS and not self._start:
            # The queue may never accept this message, so the others take turns at being retried after it.
            self._start = max(self._next_start, position + 1)
            self.credit = 1
        else:
            self._next_start = position + 1 if self._start else 0
            self._back_off(now)

    def _back_off(self, now: int) -> None:
        self.delay = min(max(2 * self.delay, MIN_RETRY_DELAY_MS), MAX_RETRY_DELAY_MS)
        self.retry_at = now + self.delay
        self.credit = 1
        self._start = 0


class Forwarding:
    """A leader's record of which target queues have stored each forwarded message, and of the retries."""

    def __init__(self, copies: StoredCopies) -> None:
        self._committed = copies
        self._uncommitted = StoredCopies()
        self.unproposed = StoredCopies()
        self.blocked: dict[int, BlockedTarget] = {}
        self.is_full = False
        """True if so many messages wait for blocked targets that only retries may be sent."""

    @property
    def blocked_names(self) -> tuple[str, ...]:
        """The names of up to ten targets that have been rejecting messages for a few seconds."""
        return tuple(target.name for target in self.blocked.values() if target.delay >= REPORT_DELAY_MS)[:10]

    def has(self, group: int, position: int) -> bool:
        return self._committed.has(group, position) or self._uncommitted.has(group, position)

    def has_any_copy(self, position: int) -> bool:
        groups = {*self._committed.by_group, *self._uncommitted.by_group}
        return any(self.has(group, position) for group in groups)

    def add(self, group: int, first: int, end: int) -> None:
        self._uncommitted.add(group, first, end)
        self.unproposed.add(group, first, end)

    def is_waiting(self, position: int) -> bool:
        return any(position in target.waiting for target in self.blocked.values())

    def take_waiting(self) -> IntervalSet:
        """Give up all retries, and return the positions of their messages."""
        waiting = IntervalSet(0, [run for target in self.blocked.values() for run in target.waiting.runs()])
        self.blocked.clear()
        self.is_full = False
        return waiting

    def take_entries(self) -> list[bytes]:
        unproposed, self.unproposed = self.unproposed, StoredCopies()
        return [entries.encode_copies(*stored) for stored in unproposed.to_list()]

    def applied(self, stored: CopiesStored) -> None:
        for first, end in stored.runs:
            self._uncommitted.remove(first, end, (stored.group,))

    def memory_bytes(self) -> int:
        return RUN_BYTES * sum(target.waiting.count_runs() for target in self.blocked.values())
