"""The index of old messages that were rewritten later in the log, so that earlier entries can be deleted.

Moved messages retain their positions. The index is derived only from the log and is equal on all replicas.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.positions import Location


class MovedRun(NamedTuple):
    """Consecutive messages [first, end) that compaction has rewritten into the log entry at index ``entry``.

    They start at message number ``slot`` of that entry. ``log_bytes`` is the total size that the queue's log had
    reached at that entry. ``size`` is the messages' size in bytes.
    """

    first: int
    end: int
    entry: int
    slot: int
    log_bytes: int
    size: int


class MovedMessages:
    """The current log locations of the messages that compaction has rewritten, ordered by position."""

    __slots__ = ("_entries", "_runs", "end")

    def __init__(self, end: int = 0, moved_runs: Iterable[MovedRun] = ()) -> None:
        self.end = end
        """Compaction has rewritten all messages below this position that are still in the queue."""
        self._runs = list(moved_runs)
        self._entries: dict[int, dict[int, MovedRun]] = {}
        """Ranges of rewritten messages by log index, oldest first, and then by first position."""
        for moved_run in sorted(self._runs, key=lambda moved_run: (moved_run.entry, moved_run.first)):
            self._entries.setdefault(moved_run.entry, {})[moved_run.first] = moved_run

    def __len__(self) -> int:
        return len(self._runs)

    @property
    def bytes(self) -> int:
        """The total size of the messages that compaction has rewritten."""
        return sum(moved_run.size for moved_run in self._runs)

    def _count_before(self, position: int) -> int:
        """Return the number of rewritten message ranges that start before ``position``."""
        return bisect_left(self._runs, position, key=attrgetter("first"))

    def find(self, position: int) -> Location | None:
        """Return the log location of a rewritten message, or None if it was not rewritten or is gone."""
        start = self._count_before(position + 1) - 1
        if start < 0 or position >= self._runs[start].end:
            return None
        first, end, entry, slot, *_ = self._runs[start]
        return Location(entry, first - slot, slot + end - first)

    @property
    def oldest(self) -> MovedRun | None:
        """A range of rewritten messages in the oldest log entry that is still needed, or None."""
        return next(
            (moved_run for moved_runs in self._entries.values() for moved_run in moved_runs.values()), None
        )

    def by_entry(self) -> Iterator[list[MovedRun]]:
        """Yield the ranges of rewritten messages grouped by log entry, oldest entry first."""
        return (list(moved_runs.values()) for moved_runs in self._entries.values())

    def in_entry(self, entry: int) -> Iterable[MovedRun]:
        """Return the ranges of rewritten messages in the log entry at index ``entry``."""
        return self._entries.get(entry, {}).values()

    def runs(self, first: int, end: int) -> Iterator[Run]:
        """Yield the position ranges of rewritten messages within [first, end)."""
        start = max(0, self._count_before(first + 1) - 1)
        for moved_run in self._runs[start : self._count_before(end)]:
            if moved_run.end > first:
                yield max(first, moved_run.first), min(end, moved_run.end)

    def copy(self) -> MovedMessages:
        return MovedMessages(self.end, self._runs)

    def move(
        self,
        entry: int,
        span: Run,
        runs: Sequence[tuple[int, int, int]],
        log_bytes: int,
        settled: IntervalSet,
    ) -> bool:
        """Record that compaction has rewritten the message ranges ``runs`` (first, end, bytes) into log ``entry``.

        Return False and change nothing unless they cover all remaining messages in ``span``, because a message
        without a location would be lost.
        """
        low, high = span
        start, stop = self._count_before(low), self._count_before(high)
        covered = IntervalSet(low, ((first, end) for first, end, _ in runs))
        if (
            any(settled.gaps(self.end, low))
            or any(any(covered.gaps(*gap)) for gap in settled.gaps(low, high))
            or (start and self._runs[start - 1].end > low)
            or (stop > start and self._runs[stop - 1].end > high)
        ):
            return False
        for moved_run in self._runs[start:stop]:
            self._remove(moved_run)
        moved_runs = []
        slot = 0
        for first, end, size in runs:
            if any(settled.gaps(first, end)):
                moved_runs.append(MovedRun(first, end, entry, slot, log_bytes, size))
            slot += end - first
        if moved_runs:
            self._entries[entry] = {moved_run.first: moved_run for moved_run in moved_runs}
        self._runs[start:stop] = moved_runs
        self.end = max(self.end, high)
        return True

    def settle(self, first: int, end: int, settled: IntervalSet) -> None:
        """Forget the rewritten ranges that have no messages left after [first, end) was removed from the queue."""
        if first >= self.end or not self._runs:
            return
        start, stop = max(0, self._count_before(first + 1) - 1), self._count_before(end)
        remaining = []
        for moved_run in self._runs[start:stop]:
            if any(settled.gaps(moved_run.first, moved_run.end)):
                remaining.append(moved_run)
            else:
                self._remove(moved_run)
        self._runs[start:stop] = remaining

    def _remove(self, moved_run: MovedRun) -> None:
        moved_runs = self._entries[moved_run.entry]
        del moved_runs[moved_run.first]
        if not moved_runs:
            del self._entries[moved_run.entry]

    def to_ints(self) -> list[int]:
        """Serialize to integers for a snapshot."""
        return [value for moved_run in self._runs for value in moved_run]

    @classmethod
    def load(cls, end: int, ints: Sequence[int]) -> MovedMessages:
        """Deserialize the output of ``to_ints``."""
        width = len(MovedRun._fields)
        columns = (ints[column::width] for column in range(width))
        return cls(end, map(MovedRun._make, zip(*columns, strict=True)))
