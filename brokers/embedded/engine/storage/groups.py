"""The in-memory state of one Raft group's log. Entries on disk are tracked as index ranges."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from brokers.embedded.engine.core.raft.records import Entry, HardState, Snapshot
from brokers.embedded.engine.storage.table import SnapshotLocation


class Fault(NamedTuple):
    """The identity of an entry or snapshot whose record is damaged."""

    group: int
    index: int  # type: ignore[assignment]  # Raft's term; tuple.index() is not needed
    term: int
    is_snapshot: bool = False


@dataclass(slots=True)
class Extent:
    """A range of a group's entries, ``first`` to ``last`` inclusive, stored in one segment."""

    first: int
    last: int
    segment: int


@dataclass(slots=True)
class GroupLog:
    """A group's state after all appends so far. The disk may lag behind, but follows the same order."""

    group: int
    spans: list[Extent] = field(default_factory=list)
    """Ranges of written entries in ascending order. Gaps are allowed below the snapshot."""
    cached_entries: dict[int, Entry] = field(default_factory=dict)
    """Entries in the tail cache by index, including those that are not on disk yet."""
    last: int = 0
    """The highest entry index, or the snapshot's index if no entry follows the snapshot."""
    terms: list[tuple[int, int]] = field(default_factory=list)
    """(first index, term) of every range of entries with the same term, ascending."""
    config_indexes: list[int] = field(default_factory=list)
    """Indexes of the membership change entries, in ascending order."""
    hard_state: HardState | None = None
    written_hard_state: HardState | None = None
    """The last durable hard state. It is stored in ``hard_state_segment`` (0 if there is none)."""
    hard_state_segment: int = 0
    pending_snapshots: list[Snapshot] = field(default_factory=list)
    """Snapshots that are appended but not yet written, oldest first."""
    snapshot: SnapshotLocation | None = None
    """The location of the last durable snapshot in ``snapshot_segment`` (0 if there is none)."""
    snapshot_segment: int = 0
    base: tuple[int, int] = (0, 0)
    """(index, term) of the most recently appended snapshot."""
    released_below: int = 0
    """Entries below this index are no longer needed."""
    damaged_from: int | None = None
    """The first index lost to corruption. Cleared when the group is repaired."""
    is_damage_logged: bool = False
    """True if the log has a ``DAMAGED`` record for the group."""

    def lowest_index(self) -> int:
        """Return the lowest entry index, or ``last + 1`` if there are no entries."""
        lowest_index = min(self.cached_entries, default=self.last + 1)
        return min(lowest_index, self.spans[0].first) if self.spans else lowest_index

    def first_gap(self, first: int, last: int) -> int | None:
        """Return the first index in [first, last] that is not on disk, or None."""
        for span in self.spans:
            if first > last or span.first > first:
                break
            first = max(first, span.last + 1)
        return first if first <= last else None

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if the entry is not in the log."""
        if index == self.base[0]:
            return self.base[1]
        if index not in self.cached_entries and self.span_of(index) is None:
            return None
        for first, term in reversed(self.terms):
            if first <= index:
                return term
        return None

    def span_of(self, index: int) -> Extent | None:
        """Return the range of on-disk entries that contains ``index``, or None."""
        low, high = 0, len(self.spans)
        while low < high:
            middle = (low + high) // 2
            if self.spans[middle].last < index:
                low = middle + 1
            else:
                high = middle
        if low < len(self.spans) and self.spans[low].first <= index:
            return self.spans[low]
        return None
