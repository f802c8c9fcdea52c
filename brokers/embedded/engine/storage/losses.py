"""Track the losses that ``repair`` cannot undo, and determine which of them still matter.

These are snapshots without a copy, and records whose identity is unknown. A lost snapshot is superseded by a newer
one. All losses are cleared when the group is removed or a leader has refilled its log.

This applies only to records written before the loss was detected. After detection, the group is marked as
damaged in the log until its repair completes. A repair overwrites the lost records early on, but until it
completes the replica may lack entries that it acknowledged, so it must not vote.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.groups import GroupLog
from brokers.embedded.engine.storage.table import GroupSummary


class Damage(NamedTuple):
    """A corrupt byte range in the log."""

    path: Path
    offset: int
    length: int
    group: int | None
    """The group that owned the record. None if unknown, in which case any group may have lost records."""
    description: str


class LostRecords:
    """The records lost to corruption that no later record has superseded. Records must be reported in log order."""

    def __init__(self) -> None:
        self._snapshots: dict[int, int] = {}
        """The index of each group's lost snapshot."""
        self._has_unknown_loss = False
        self._cleared: set[int] = set()
        self._written_after: dict[int, int] = {}
        """For each group, the lowest index that was written or truncated after an unknown loss."""

    def __bool__(self) -> bool:
        return bool(self._snapshots) or self._has_unknown_loss

    # Recording losses.

    def add_lost_snapshot(self, group: int, index: int) -> None:
        self._snapshots[group] = index

    def add_unknown_loss(self) -> None:
        """Record a loss that cannot be attributed to a group, so that every group is suspect."""
        self._has_unknown_loss = True
        self._cleared = set()

    # Records that supersede losses.

    def on_truncate(self, group: int, index: int) -> None:
        """Forget a lost snapshot at or above ``index``, because later entries replaced it."""
        if self._has_unknown_loss:
            self._written_after[group] = min(index, self._written_after.get(group, index))
        if self._snapshots.get(group, -1) >= index:
            del self._snapshots[group]

    def on_snapshot(self, group: int) -> None:
        """Forget a lost snapshot, because a newer one was written."""
        self._snapshots.pop(group, None)

    def clear_group(self, group: int) -> None:
        """Clear all losses of a group that was removed or repaired."""
        self._snapshots.pop(group, None)
        self._cleared.add(group)

    def apply_summary(self, summary: GroupSummary) -> None:
        """Forget the lost records of one Raft group that a later segment's records supersede."""
        group = summary.group
        if summary.is_removed or summary.is_repaired:
            self.clear_group(group)
        if summary.truncated_from is not None:
            self.on_truncate(group, summary.truncated_from)
        if summary.runs:
            self.on_truncate(group, summary.runs[0][0])
        if summary.snapshot is not None:
            self.on_snapshot(group)

    def merge(self, later: LostRecords) -> None:
        """Add the records lost in a later segment. Call ``apply_summary`` for that segment first."""
        self._snapshots |= later._snapshots
        self._written_after = later._written_after | self._written_after
        if later._has_unknown_loss:
            self._has_unknown_loss = True
            self._cleared = set(later._cleared)

    # Results.

    def groups(self) -> set[int]:
        """Return the Raft groups that are known to have lost records."""
        return set(self._snapshots)

    def first_lost(self, group: GroupLog) -> int | None:
        """Return the group's first untrustworthy index, or None if its log is intact."""
        candidates: list[int] = []
        lost_snapshot = self._snapshots.get(group.group)
        base = group.base[0]
        if lost_snapshot is not None and group.snapshot is None:
            candidates.append(1)  # entries are useless without the group's initial state
        elif lost_snapshot is not None and lost_snapshot > base:
            gap = group.first_gap(base + 1, lost_snapshot)
            candidates.extend([] if gap is None else [gap])
        if self._has_unknown_loss and group.group not in self._cleared:
            keep_from = group.snapshot.keep_from if group.snapshot is not None else 1
            gap = group.first_gap(keep_from, base)
            # The entries before the loss are a log that this replica once had. Later ones may continue another.
            first_unknown = max(base + 1, self._written_after.get(group.group, group.last + 1))
            candidates.append(first_unknown if gap is None else gap)
        gap = group.first_gap(base + 1, group.last)
        if gap is not None and candidates:
            candidates.append(gap)
        return min(candidates, default=None)


def supersede_losses(losses: LostRecords, header: fmt.Header) -> None:
    """Forget lost records superseded by an intact later one. For snapshots, see ``LostRecords.on_snapshot``."""
    if header.type in (fmt.ENTRY, fmt.TRUNCATE):
        losses.on_truncate(header.group, header.index)
    elif header.type in (fmt.REMOVED, fmt.REPAIRED):
        losses.clear_group(header.group)
