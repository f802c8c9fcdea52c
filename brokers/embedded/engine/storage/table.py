"""The per-group index of one segment: entry locations, and markers that supersede older segments.

The index is built in record order while a segment is written or scanned, and ``sidecar`` stores it once the
segment is closed. Invariant: applying the indexes of all segments in order yields the same state as replaying
all records.
"""

from __future__ import annotations

from array import array
from typing import NamedTuple, Protocol

from brokers.embedded.engine.core.raft.records import KIND_CONFIG


class SnapshotLocation(NamedTuple):
    """A snapshot's log position and the location of its record in the segment."""

    index: int  # type: ignore[assignment]  # Raft's term; tuple.index() is not needed
    term: int
    keep_from: int
    offset: int
    length: int


class Run(NamedTuple):
    """Consecutive entries of a group. Element ``i`` of each array describes entry ``first + i``."""

    first: int
    offsets: array[int]
    lengths: array[int]

    @property
    def last(self) -> int:
        return self.first + len(self.offsets) - 1


class GroupSummary(NamedTuple):
    """A segment's records for one group, without the entry locations."""

    group: int
    is_removed: bool
    """The group was removed in this segment, which invalidates its records in older segments."""
    is_repaired: bool
    """The group was repaired from its peers in this segment, which clears older losses."""
    damaged_from: int | None
    """The first damaged index, if the group was marked as damaged and not repaired later in this segment."""
    truncated_from: int | None
    """Entries in older segments are discarded from this index onward."""
    hard_state: tuple[int, int] | None
    """The last (term, vote) in this segment, with the vote as ``format.pack_vote`` returns it."""
    snapshot: SnapshotLocation | None
    runs: list[tuple[int, int]]
    """(first, last) index of every range of consecutive entries, ascending."""
    terms: list[tuple[int, int]]
    """(first index, term) of every range of entries with the same term."""
    config_indexes: list[int]
    """Indexes of the membership change entries."""


class Index(Protocol):
    """The index of a segment: a ``SegmentTable`` in memory or a ``Sidecar`` on disk."""

    def groups(self) -> list[int]:
        """Return the groups with records in the segment, in ascending order."""

    def contains_group(self, group: int) -> bool:
        """Return whether the segment holds any record of ``group``."""

    def summary(self, group: int) -> GroupSummary:
        """Return the summary of ``group``. Raise ``KeyError`` if it has no records in the segment."""

    def locate(self, group: int, index: int) -> tuple[int, int]:
        """Return (offset, payload length) of an entry. Raise ``KeyError`` if it is not in the segment."""

    def locate_range(self, group: int, first: int, last: int) -> tuple[array[int], array[int]]:
        """Return the offsets and payload lengths of the entries in [first, last] that the segment holds."""


class GroupTable:
    """The index of one group's records in one segment."""

    __slots__ = (
        "config_indexes",
        "damaged_from",
        "hard_state",
        "is_removed",
        "is_repaired",
        "runs",
        "snapshot",
        "terms",
        "truncated_from",
    )

    def __init__(self) -> None:
        self.is_removed = False
        self.is_repaired = False
        self.damaged_from: int | None = None
        self.truncated_from: int | None = None
        self.hard_state: tuple[int, int] | None = None
        self.snapshot: SnapshotLocation | None = None
        self.runs: list[Run] = []
        self.terms: list[tuple[int, int]] = []
        self.config_indexes: list[int] = []

    def truncate(self, index: int) -> None:
        """Discard entries from ``index`` onward, in this segment and in older ones."""
        if self.truncated_from is None or index < self.truncated_from:
            self.truncated_from = index
        if self.snapshot is not None and self.snapshot.index >= index:
            self.snapshot = None
        self.trim(index)

    def trim(self, index: int) -> None:
        """Remove entries from ``index`` onward from this segment's index only."""
        runs = self.runs
        while runs and runs[-1].last >= index:
            run = runs[-1]
            if run.first >= index:
                runs.pop()
                continue
            del run.offsets[index - run.first :]
            del run.lengths[index - run.first :]
        terms = self.terms
        while terms and terms[-1][0] >= index:
            terms.pop()
        while self.config_indexes and self.config_indexes[-1] >= index:
            self.config_indexes.pop()

    def add_entry(self, index: int, term: int, kind: int, offset: int, length: int) -> None:
        """Add the entry stored at ``offset``, replacing any entries at or above ``index``."""
        runs = self.runs
        if not runs or runs[-1].last != index - 1:
            self.trim(index)
            if not runs or runs[-1].last != index - 1:
                runs.append(Run(index, array("I"), array("I")))
                self.terms.append((index, term))
        run = runs[-1]
        run.offsets.append(offset)
        run.lengths.append(length)
        if self.terms[-1][1] != term:
            self.terms.append((index, term))
        if kind == KIND_CONFIG:
            self.config_indexes.append(index)


class SegmentTable:
    """The in-memory index of a segment that is active or was scanned."""

    def __init__(self) -> None:
        self.tables: dict[int, GroupTable] = {}
        self.listed_segments: list[int] | None = None
        """The last segment list written in this segment, if any."""

    def _for_group(self, group: int) -> GroupTable:
        table = self.tables.get(group)
        if table is None:
            table = self.tables[group] = GroupTable()
        return table

    def add_entry(self, group: int, index: int, term: int, kind: int, offset: int, length: int) -> None:
        self._for_group(group).add_entry(index, term, kind, offset, length)

    def truncate(self, group: int, index: int) -> None:
        """Discard the group's entries from ``index`` onward, in this segment and in older ones."""
        self._for_group(group).truncate(index)

    def set_hard_state(self, group: int, term: int, vote: int) -> None:
        self._for_group(group).hard_state = (term, vote)

    def set_snapshot(self, group: int, location: SnapshotLocation, discards_log: bool) -> None:
        table = self._for_group(group)
        if discards_log:
            table.truncate(location.index + 1)
        table.snapshot = location

    def mark_removed(self, group: int) -> None:
        table = self.tables[group] = GroupTable()
        table.is_removed = True

    def mark_repaired(self, group: int) -> None:
        table = self._for_group(group)
        table.is_repaired = True
        table.damaged_from = None

    def mark_damaged(self, group: int, index: int) -> None:
        self._for_group(group).damaged_from = index

    def groups(self) -> list[int]:
        return sorted(self.tables)

    def contains_group(self, group: int) -> bool:
        return group in self.tables

    def summary(self, group: int) -> GroupSummary:
        table = self.tables[group]
        return GroupSummary(
            group,
            table.is_removed,
            table.is_repaired,
            table.damaged_from,
            table.truncated_from,
            table.hard_state,
            table.snapshot,
            [(run.first, run.last) for run in table.runs],
            list(table.terms),
            list(table.config_indexes),
        )

    def locate(self, group: int, index: int) -> tuple[int, int]:
        for run in reversed(self.tables[group].runs):
            if run.first <= index <= run.last:
                return run.offsets[index - run.first], run.lengths[index - run.first]
        raise KeyError(index)

    def locate_range(self, group: int, first: int, last: int) -> tuple[array[int], array[int]]:
        offsets = array("I")
        lengths = array("I")
        # An index that was rebuilt after corruption can lack all entries of a group.
        for run in self.tables[group].runs if group in self.tables else ():
            overlap = slice(max(0, first - run.first), max(0, last + 1 - run.first))
            offsets += run.offsets[overlap]
            lengths += run.lengths[overlap]
        return offsets, lengths
