"""The log's in-memory state, shared under one lock by the appending, writing and reading threads.

An append updates the state immediately, so records are readable before they are durable. The writer later
adds their locations on disk. A single write queue guarantees that the order on disk equals the append order.
"""

from __future__ import annotations

import shutil
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Lock
from typing import Final

from brokers.embedded.engine.core.raft.records import KIND_CONFIG, Entry, HardState, Record, Snapshot
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.batch import (
    ControlRecord,
    Item,
    PlacedItem,
    control_record,
    hard_state_record,
    index_item,
    snapshot_record,
)
from brokers.embedded.engine.storage.disk import DISK_FULL_ERRNOS
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.groups import Extent, Fault, GroupLog
from brokers.embedded.engine.storage.segment import SUSPECT_SUFFIX, OpenSegments, Segment
from brokers.embedded.engine.storage.table import GroupSummary, SegmentTable

MIB: Final = 1 << 20
MIN_SEGMENTS_PER_DISK: Final = 128
"""Space is freed one segment at a time, so a segment may take at most 1/N of its disk."""
ENTRY_OVERHEAD_BYTES: Final = 300
"""The memory of a cached entry besides its payload: the tuple, its integers, and its slots in two indexes."""
MAX_EXPIRED_ENTRIES: Final = 2000
MIN_OPEN_SEGMENTS: Final = 2
MIN_SEGMENT_BYTES: Final = 8 * MIB
"""Lower bound of the segment size: a segment must hold a node's largest single write."""


@dataclass(frozen=True, slots=True)
class LogSettings:
    """Log tuning options. Sizes are in bytes and times in seconds."""

    segment_bytes: int = 64 * MIB
    """The writer starts a new segment when the current one reaches this size."""
    cache_bytes: int = 64 * MIB
    """Size of the cache for followers and consumers near the tail, before scaling to the memory limit.

    Unsynced entries may exceed it.
    """
    batch_bytes: int = 16 * MIB
    """Maximum size of one group commit, which bounds the duration of one fsync."""
    preallocate: bool = True
    """Preallocate the blocks of each segment.

    Measured on ext4 with a virtio disk, the median write + fdatasync takes 132 us instead of 209 us for 500
    bytes, and 322 us instead of 357 us for 100 KB. A full disk is also detected at the start of a segment
    instead of in the middle.
    """
    sync_mark_delay_s: float = 0.3
    """Idle time after which the writer appends an empty batch to prove that the last one was synced (see
    ``scan``). Until then, the sync marker and the copy file prove it, unless the power fails. It exceeds the
    interval at which a spare follower gets its entries, each batch of which is the same proof.
    """
    max_uncopied_records: int = 64
    max_uncopied_bytes: int = MIB
    """The copy file is written when this many records or bytes wait, with a sync mark, and before its sync."""
    copy_sync_interval_s: float = 1.0
    """Time within which a record's copy is written and synced (see ``copies``)."""
    disk_full_retry_s: float = 0.5
    """Interval between write attempts while the disk is full."""
    open_segments: int = 64
    """Maximum number of closed segments with an open file descriptor and a memory-mapped index."""

    def fit_to_disk(self, folder: Path) -> LogSettings:
        """Return a copy with the segment size capped for the disk of ``folder``, which must exist."""
        max_segment_bytes = max(MIN_SEGMENT_BYTES, shutil.disk_usage(folder).total // MIN_SEGMENTS_PER_DISK)
        return replace(self, segment_bytes=min(self.segment_bytes, max_segment_bytes))


@dataclass(slots=True)
class DamageTotals:
    """The numbers of damaged records since the log was opened."""

    found: int = 0
    repaired: int = 0
    discarded: int = 0


class Catalog:
    """Raft groups, segments and the tail cache. The caller of every method must hold ``lock``."""

    def __init__(self, folder: Path, settings: LogSettings) -> None:
        self.folder = folder
        self.lock = Lock()
        self.groups: dict[int, GroupLog] = {}
        self.segments: dict[int, Segment] = {}
        self.open_segments = OpenSegments(settings.open_segments)
        self._settings = settings
        self._cache_limit = settings.cache_bytes
        self._tail: deque[Entry] = deque()
        self._tail_synced = 0
        self._tail_aged = 0
        """The number of cached entries that were already synced at the last ``expire_cache``."""
        self.tail_bytes = 0
        self.needs_reclaim = True
        """Set when a change may have made a segment deletable."""
        self.pending_deletion: set[int] = set()
        """Segments about to be deleted. The segment list on disk may already omit them."""
        self.faults: dict[Fault, None] = {}
        """The damaged records that reads have found. Some may no longer be needed (see ``segment_of``)."""
        self.damage_totals = DamageTotals()
        self.suspects = {int(path.stem) for path in folder.glob("*" + SUSPECT_SUFFIX)}
        """The segments in which damage was found."""

    # Damage. ``report_damage`` and ``mark_suspect`` take the lock themselves.

    def report_damage(
        self, group: int, index: int, path: Path, offset: int, snapshot_term: int | None = None
    ) -> DamagedRecord:
        """Register a damaged entry, or with ``snapshot_term`` a damaged snapshot. Return the error to raise."""
        with self.lock:
            term = snapshot_term
            state = self.groups.get(group)
            if term is None and state is not None:
                term = state.term_at(index)
            if (
                term is not None
                and (fault := Fault(group, index, term, snapshot_term is not None)) not in self.faults
            ):
                self.faults[fault] = None
                self.damage_totals.found += 1
        self.mark_suspect(path)
        return DamagedRecord(group, index, path, offset)

    def mark_suspect(self, path: Path) -> None:
        """Record that the segment at ``path`` has damage, so that it is verified again after a restart."""
        number = int(path.stem)
        with self.lock:
            if number in self.suspects:
                return
            self.suspects.add(number)
        try:
            path.with_suffix(SUSPECT_SUFFIX).touch(0o600)
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise

    def segment_of(self, fault: Fault) -> Segment | None:
        """Return the segment of a damaged record, or None if the record was released or replaced."""
        state = self.groups.get(fault.group)
        if state is None:
            return None
        if fault.is_snapshot:
            is_current = state.snapshot is not None and state.snapshot[:2] == (fault.index, fault.term)
            return self.segments[state.snapshot_segment] if is_current else None
        span = state.span_of(fault.index)
        return self.segments[span.segment] if span and state.term_at(fault.index) == fault.term else None

    # Appending.

    def add(self, records: Sequence[Record]) -> list[Item]:
        """Apply ``records`` to the in-memory state and return the items to write to disk."""
        items: list[Item] = []
        for record in records:
            if isinstance(record, Entry):
                self._add_entry(record, items)
            elif isinstance(record, HardState):
                items.append(self._add_hard_state(record))
            elif isinstance(record, Snapshot):
                items.append(self._add_snapshot(record))
            else:
                group = self.groups.pop(record.group, None)
                if group is not None:
                    self._drop_spans(group.spans)
                items.append(control_record(fmt.REMOVED, record.group))
        return items

    def group(self, number: int) -> GroupLog:
        """Return the group's state, creating it if necessary."""
        group = self.groups.get(number)
        if group is None:
            group = self.groups[number] = GroupLog(number)
        return group

    def _add_entry(self, entry: Entry, items: list[Item]) -> None:
        group = self.groups.get(entry.group)
        if group is None:
            group = self.groups[entry.group] = GroupLog(entry.group)
        index = entry.index
        if index <= group.last:
            # A follower deletes entries that conflict with the leader's log (Raft paper, section 5.3).
            # Persist the truncation, or the deleted entries above this index would reappear after a restart.
            self.truncate_from(group, index)
            items.append(control_record(fmt.TRUNCATE, entry.group, index))
            if index <= group.base[0]:
                self._discard_snapshot(group)
        items.append(entry)
        group.cached_entries[index] = entry
        group.last = index
        if not group.terms or group.terms[-1][1] != entry.term:
            group.terms.append((index, entry.term))
        if entry.kind == KIND_CONFIG:
            group.config_indexes.append(index)
        self._tail.append(entry)
        self.tail_bytes += len(entry.payload) + ENTRY_OVERHEAD_BYTES

    @staticmethod
    def _discard_snapshot(group: GroupLog) -> None:
        """Drop a group's snapshot, because a repair overwrites the entries that it refers to."""
        group.base = (0, 0)
        group.snapshot = None
        group.snapshot_segment = 0

    def _add_hard_state(self, record: HardState) -> ControlRecord:
        group = self.group(record.group)
        group.hard_state = record
        return hard_state_record(record, group)

    def _add_snapshot(self, record: Snapshot) -> ControlRecord:
        group = self.group(record.group)
        kind = 0
        # If the log contains the snapshot's last entry, retain the entries after it. Otherwise discard the
        # log (Raft paper, section 7).
        if record.index > group.base[0] and group.term_at(record.index) != record.term:
            kind = fmt.SNAPSHOT_DISCARDS_LOG
            self.truncate_from(group, record.index + 1)
            group.last = record.index
        group.base = (record.index, record.term)
        group.pending_snapshots.append(record)
        return snapshot_record(record, group, kind)

    @staticmethod
    def requeue_snapshot(group: GroupLog, snapshot: Snapshot) -> ControlRecord:
        """Return a record that rewrites the group's snapshot, so that its old segment can be deleted."""
        group.pending_snapshots.append(snapshot)
        return snapshot_record(snapshot, group)

    def truncate_from(self, group: GroupLog, index: int) -> None:
        """Remove the group's entries from ``index`` onward from the in-memory state."""
        spans = group.spans
        while spans and spans[-1].last >= index:
            span = spans[-1]
            if span.first >= index:
                self._drop_spans((spans.pop(),))
            else:
                span.last = index - 1
        if len(group.cached_entries) < group.last - index:
            group.cached_entries = {key: entry for key, entry in group.cached_entries.items() if key < index}
        else:
            for key in range(index, group.last + 1):
                group.cached_entries.pop(key, None)
        terms = group.terms
        while terms and terms[-1][0] >= index:
            terms.pop()
        while group.config_indexes and group.config_indexes[-1] >= index:
            group.config_indexes.pop()
        group.last = min(group.last, index - 1)

    def release(self, group: GroupLog, keep_from: int) -> None:
        """Release the group's entries below ``keep_from``, so that their segments can be reclaimed."""
        group.released_below = keep_from
        spans = group.spans
        count = 0
        while count < len(spans) and spans[count].last < keep_from:
            count += 1
        self._drop_spans(spans[:count])
        del spans[:count]
        if spans and spans[0].first < keep_from:
            spans[0].first = keep_from
            self.segments[spans[0].segment].release_count += 1
        group.cached_entries = {key: entry for key, entry in group.cached_entries.items() if key >= keep_from}
        while len(group.terms) > 1 and group.terms[1][0] <= keep_from:
            del group.terms[0]
        while group.config_indexes and group.config_indexes[0] < keep_from:
            del group.config_indexes[0]

    def _drop_spans(self, spans: Iterable[Extent]) -> None:
        for span in spans:
            segment = self.segments[span.segment]
            segment.live_spans -= 1
            segment.release_count += 1
            self.needs_reclaim |= segment.live_spans == 0

    # Writing.

    def on_batch_written(self, segment: Segment, table: SegmentTable, placed: list[PlacedItem]) -> None:
        """Record the locations of a batch in ``segment`` and its index ``table``.

        Call this only after the batch is synced, because it makes the entries evictable from the cache.
        """
        number = segment.number
        entry_count = 0
        for place in placed:
            index_item(table, place)
            item = place.item
            if isinstance(item, Entry):
                entry_count += 1
                group = self.groups.get(item.group)
                # Compare identity: an entry that was truncated or replaced while queued must not get a span.
                if group is not None and group.cached_entries.get(item.index) is item:
                    self.add_span(group, item.index, item.index, number)
            else:
                self._on_control_record_written(segment, table, item)
        self._tail_synced += entry_count
        self.trim_entry_cache()

    def _on_control_record_written(self, segment: Segment, table: SegmentTable, item: ControlRecord) -> None:
        frame = item.frame
        owner = item.owner
        if frame.type == fmt.REMOVED:
            segment.removed_groups.add(frame.group)
        elif frame.type == fmt.TRUNCATE or (
            frame.type == fmt.SNAPSHOT and frame.kind & fmt.SNAPSHOT_DISCARDS_LOG
        ):
            segment.truncated_groups.add(frame.group)
        elif frame.type == fmt.REPAIRED:
            segment.repaired_groups.add(frame.group)
        if owner is not None and isinstance(item.record, HardState):
            owner.written_hard_state = item.record
            owner.hard_state_segment = segment.number
        elif owner is not None and frame.type == fmt.SNAPSHOT:
            snapshot = owner.pending_snapshots.pop(0)
            self.faults.pop(Fault(frame.group, frame.index, frame.term, is_snapshot=True), None)
            if (snapshot.index, snapshot.term) <= owner.base:
                owner.snapshot = table.tables[frame.group].snapshot
                owner.snapshot_segment = segment.number

    def add_span(self, group: GroupLog, first: int, last: int, number: int) -> None:
        """Record that segment ``number`` holds entries ``first`` to ``last``, the highest written so far."""
        spans = group.spans
        if spans and spans[-1].segment == number and spans[-1].last == first - 1:
            spans[-1].last = last
            return
        spans.append(Extent(first, last, number))
        self.segments[number].live_spans += 1

    def resize_caches(self, fraction: float) -> None:
        """Limit the entry cache and the open segments to ``fraction`` of their configured size."""
        self._cache_limit = int(self._settings.cache_bytes * fraction)
        self.trim_entry_cache()
        self.open_segments.resize(max(MIN_OPEN_SEGMENTS, int(self._settings.open_segments * fraction)))

    def trim_entry_cache(self) -> None:
        """Evict the oldest synced entries while the remaining entries still fill the cache.

        An entry larger than the cache is therefore still cached when it is applied. Unsynced entries are
        never evicted, because they cannot be read from disk yet.
        """
        limit = self._cache_limit + ENTRY_OVERHEAD_BYTES
        while self._tail_synced and self.tail_bytes - len(self._tail[0].payload) >= limit:
            self._evict_oldest()

    def expire_cache(self) -> None:
        """Evict up to ``MAX_EXPIRED_ENTRIES`` of the entries that were synced before the previous call."""
        for _ in range(min(self._tail_aged, MAX_EXPIRED_ENTRIES)):
            self._evict_oldest()
        self._tail_aged = self._tail_synced

    def _evict_oldest(self) -> None:
        entry = self._tail.popleft()
        self._tail_synced -= 1
        if self._tail_aged:
            self._tail_aged -= 1
        self.tail_bytes -= len(entry.payload) + ENTRY_OVERHEAD_BYTES
        group = self.groups.get(entry.group)
        if group is not None and group.cached_entries.get(entry.index) is entry:
            del group.cached_entries[entry.index]

    # Recovery.

    def apply(self, segment: Segment, summary: GroupSummary) -> None:
        """Replay one Raft group's records of a segment during recovery.

        Segments must be applied in ascending order.
        """
        if summary.is_repaired:
            segment.repaired_groups.add(summary.group)
        if summary.is_removed:
            old = self.groups.pop(summary.group, None)
            if old is not None:
                self._drop_spans(old.spans)
            segment.removed_groups.add(summary.group)
            if not summary.runs and summary.hard_state is None and summary.snapshot is None:
                return
        group = self.group(summary.group)
        if summary.truncated_from is not None:
            self.truncate_from(group, summary.truncated_from)
            if summary.truncated_from <= group.base[0]:
                self._discard_snapshot(group)
            segment.truncated_groups.add(summary.group)
        for first, last in summary.runs:
            if first <= group.last:
                self.truncate_from(group, first)
            self.add_span(group, first, last, segment.number)
            group.last = last
        for item in summary.terms:
            if not group.terms or group.terms[-1][1] != item[1]:
                group.terms.append(item)
        group.config_indexes.extend(summary.config_indexes)
        if summary.is_repaired:
            group.damaged_from = None
        if summary.damaged_from is not None:
            group.damaged_from = summary.damaged_from
        if summary.hard_state is not None:
            term, vote = summary.hard_state
            group.hard_state = group.written_hard_state = HardState(
                summary.group, term, *fmt.unpack_vote(vote)
            )
            group.hard_state_segment = segment.number
        if summary.snapshot is not None:
            place = summary.snapshot
            group.snapshot = place
            group.snapshot_segment = segment.number
            group.base = (place.index, place.term)
            group.last = max(group.last, place.index)
