"""Free disk space by deleting segments that hold no live entries.

Hard states and snapshots in such a segment that are still current are first rewritten (a checkpoint),
atomically with a new list of the remaining segments. The checkpoint is queued behind all earlier appends, so
once it is durable, so is every record that made the segment obsolete. Only then is the segment deleted. A
crash in between leaves an unlisted segment, which recovery deletes.

A truncation is rewritten too if an older, retained segment may hold the truncated entries. It is written as a
truncation just above the group's last entry.

A corrupt segment is retained until the affected groups are repaired, and the ``REPAIRED`` records are
retained as long as that segment. A ``DAMAGED`` record is rewritten like a hard state.

A ``REMOVED`` record is retained while an older segment mentions the group, or the group would reappear after
a restart. It is never rewritten, because the group may have been recreated since.
"""

from __future__ import annotations

import time

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.batch import Item, control_record, hard_state_record, item_size
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.groups import GroupLog
from brokers.embedded.engine.storage.reading import read_snapshot
from brokers.embedded.engine.storage.segment import Segment
from brokers.embedded.engine.storage.table import SnapshotLocation
from brokers.embedded.engine.storage.writer import Writer, WriteRequest

MAX_REWRITE_RATIO = 0.5
"""A segment is not worth deleting if more than this fraction of it would have to be rewritten."""
MAX_GROUP_LOOKUPS = 64
"""To find more groups than this in a segment's index, listing its groups is faster than a search for each."""


class Reclaimer:
    """Finds obsolete segments, checkpoints their remaining state and deletes them. Runs on the writer thread."""

    def __init__(self, catalog: Catalog, writer: Writer, min_rewrite_bytes: int) -> None:
        self._catalog = catalog
        self._writer = writer
        self._min_rewrite_bytes = min_rewrite_bytes
        """A segment may always be deleted if at most this many bytes must be rewritten.

        ``MAX_REWRITE_RATIO`` alone would retain compacted segments, because they are small.
        """
        self._is_running = False

    def reclaim(self) -> None:
        """Rewrite the state that obsolete log segments still hold, and delete the segments once that is durable."""
        if self._is_running:
            return
        catalog = self._catalog
        with catalog.lock:
            catalog.needs_reclaim = False
            candidates = self._find_candidates()
        to_delete: set[int] = set()
        retained = _RetainedGroups(catalog, candidates, to_delete)
        for segment in candidates:
            if not retained.precede(segment.number, segment.removed_groups | segment.repaired_groups):
                to_delete.add(segment.number)
        truncated_groups = {
            group
            for number in to_delete
            for group in catalog.segments[number].truncated_groups
            if group in catalog.groups and retained.precede(number, {group})
        }
        with catalog.lock:
            snapshot_locations = [
                (group, group.snapshot)
                for group in catalog.groups.values()
                if group.snapshot_segment in to_delete
                and not group.pending_snapshots
                and group.snapshot is not None
            ]
        snapshots = [
            (group, location, self._read_snapshot(group, to_delete)) for group, location in snapshot_locations
        ]
        with catalog.lock:
            if to_delete:
                self._is_running = True
                catalog.pending_deletion = to_delete
                items = self._checkpoint(to_delete, snapshots, truncated_groups)
                size = sum(map(item_size, items))
                self._writer.enqueue(
                    WriteRequest(
                        items, size, None, time.monotonic(), lambda: self._delete_segments(to_delete)
                    )
                )

    def _read_snapshot(self, group: GroupLog, to_delete: set[int]) -> Snapshot | None:
        """Return the snapshot to rewrite, or None if it is corrupt or its group was removed.

        Until it is repaired, a corrupt snapshot pins its segment and possibly others, so ``to_delete`` is cleared
        and the selection runs again.
        """
        try:
            return read_snapshot(self._catalog, group.group)
        except DamagedRecord:
            with self._catalog.lock:
                to_delete.clear()
                self._catalog.needs_reclaim = True
        except LookupError:  # the group was removed in the meantime
            pass
        return None

    def _checkpoint(
        self,
        to_delete: set[int],
        snapshots: list[tuple[GroupLog, SnapshotLocation, Snapshot | None]],
        truncated_groups: set[int],
    ) -> list[Item]:
        """Return the records that must be durable before the segments in ``to_delete`` are deleted."""
        catalog = self._catalog
        items: list[Item] = [
            catalog.requeue_snapshot(group, snapshot)
            for group, location, snapshot in snapshots
            if snapshot is not None
            and group.snapshot is location
            and not group.pending_snapshots
            and catalog.groups.get(group.group) is group
        ]
        items += [
            hard_state_record(group.hard_state, group)
            for group in catalog.groups.values()
            if group.hard_state is not None
            and group.hard_state_segment in to_delete
            and group.hard_state is group.written_hard_state
        ]
        items += [
            control_record(fmt.TRUNCATE, number, catalog.groups[number].last + 1)
            for number in sorted(truncated_groups & catalog.groups.keys())
        ]
        items += [
            control_record(fmt.DAMAGED, group.group, group.damaged_from)
            for group in catalog.groups.values()
            if group.damaged_from is not None
        ]
        remaining = [number for number in catalog.segments if number not in to_delete]
        items.append(control_record(fmt.LIST, 0, payload=fmt.pack_segment_list(remaining)))
        return items

    def _delete_segments(self, to_delete: set[int]) -> None:
        self._writer.remove(sorted(to_delete))
        self._is_running = False
        with self._catalog.lock:
            self._catalog.needs_reclaim = True
            self._catalog.pending_deletion = set()

    def _find_candidates(self) -> list[Segment]:
        """Return the log segments that have no live entries and little other state to rewrite, oldest first."""
        catalog = self._catalog
        lossy_numbers = [
            segment.number for segment in catalog.segments.values() if segment.has_unidentified_loss
        ]
        is_repair_pending = lossy_numbers and any(
            group.damaged_from is not None for group in catalog.groups.values()
        )
        pinned = {catalog.segment_of(fault) for fault in catalog.faults if fault.is_snapshot}
        candidates = {
            segment.number: segment
            for segment in catalog.segments.values()
            if segment.live_spans == 0
            and segment not in pinned
            and segment.number != self._writer.active_segment_number
            and not (segment.has_unidentified_loss and is_repair_pending)
            and not (segment.repaired_groups and any(number < segment.number for number in lossy_numbers))
        }
        rewrite_bytes = dict.fromkeys(candidates, 0)
        for group in catalog.groups.values():
            if group.hard_state_segment in rewrite_bytes:
                rewrite_bytes[group.hard_state_segment] += fmt.HEADER_BYTES
            if group.snapshot_segment in rewrite_bytes and group.snapshot is not None:
                rewrite_bytes[group.snapshot_segment] += fmt.HEADER_BYTES + group.snapshot.length
        return [
            candidates[number]
            for number in sorted(candidates)
            if rewrite_bytes[number]
            <= max(candidates[number].size * MAX_REWRITE_RATIO, self._min_rewrite_bytes)
        ]


class _RetainedGroups:
    """Finds the retained segments that mention the groups of the ``candidates``' markers. It reads each index once.

    It iterates without the lock, because it may open thousands of indexes. That is safe because only the writer
    thread changes closed segments.
    """

    def __init__(self, catalog: Catalog, candidates: list[Segment], to_delete: set[int]) -> None:
        self._catalog = catalog
        self._to_delete = to_delete
        self._unread_numbers = sorted(catalog.segments, reverse=True)
        self._unseen_groups = {
            group
            for segment in candidates
            for group in segment.removed_groups | segment.repaired_groups | segment.truncated_groups
        }
        self._first_mentions: dict[int, int] = {}
        """The number of the oldest retained segment that mentions a group."""

    def precede(self, number: int, groups: set[int]) -> bool:
        """Return whether a retained segment older than ``number`` mentions any of ``groups``.

        ``to_delete`` must be final for the older segments.
        """
        if any(self._first_mentions.get(group, number) < number for group in groups):
            return True
        while groups and self._unread_numbers and self._unread_numbers[-1] < number:
            if not groups.isdisjoint(self._read_next_index()):
                return True
        return False

    def _read_next_index(self) -> set[int]:
        """Read the index of the oldest unread segment, and return the groups that it is the first to mention."""
        segment = self._catalog.segments[self._unread_numbers.pop()]
        if not segment.size or segment.number in self._to_delete:
            return set()
        with self._catalog.lock:
            index = self._catalog.open_segments.get(segment).index
        if len(self._unseen_groups) <= MAX_GROUP_LOOKUPS:
            groups = set(filter(index.contains_group, self._unseen_groups))
        else:
            groups = self._unseen_groups.intersection(index.groups())
        self._unseen_groups -= groups
        self._first_mentions.update(dict.fromkeys(groups, segment.number))
        return groups
