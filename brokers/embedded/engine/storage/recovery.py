"""Crash recovery: rebuild the state of all Raft groups from the files in the log directory.

Segments are replayed in ascending order. A segment with a valid index file is not read; the others are scanned
(``scan`` distinguishes a torn tail from corruption). Only the highest segment may have a torn tail, which is
discarded. That segment also holds the latest segment list. An unlisted segment older than the newest listed one
was about to be deleted, and is deleted now. A segment that is missing or too short is extended with zeros, so
that its records are damaged like any others and can be repaired.

The recovered data is synced, and writing resumes in the same segment, because its preallocated space may be the
only space left. After a clean shutdown or corruption, writing resumes in a new segment.

A gap in a group's entries that corruption does not explain comes from an interrupted snapshot transfer, whose
entries were written ahead of the snapshot. The entries above the gap are not part of the group's log and are
discarded. A ``TRUNCATE`` record persists this, so that they cannot reappear when the entries that later fill the
gap are released.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from brokers.embedded.engine.core.raft.records import GroupImage, HardState, Snapshot
from brokers.embedded.engine.storage import copies
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.disk import Disk, read_file
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.files import (
    TEMP_SUFFIX,
    clear_tail,
    remove_segments,
    seal_segment,
    write_sidecar,
)
from brokers.embedded.engine.storage.groups import GroupLog
from brokers.embedded.engine.storage.losses import Damage, LostRecords
from brokers.embedded.engine.storage.reading import read_entries, read_snapshot
from brokers.embedded.engine.storage.repair import Repairer
from brokers.embedded.engine.storage.reserve import ReserveFile
from brokers.embedded.engine.storage.scan import Buffer, ScanResult, scan
from brokers.embedded.engine.storage.segment import ID_INDEX_SUFFIX, Segment, log_path, sidecar_path
from brokers.embedded.engine.storage.sidecar import Sidecar
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION, Position
from brokers.embedded.engine.storage.table import Index, SegmentTable


@dataclass(slots=True)
class Recovered:
    """The result of recovery."""

    highest: int = 0
    unfinished: Segment | None = None
    """The highest segment, if writing can resume in it."""
    damages: list[Damage] = field(default_factory=list)
    gaps: list[tuple[int, int]] = field(default_factory=list)
    """(group, index) pairs. Entries from the index onward were discarded, and the caller must log the truncation.
    """
    end: Position = ZERO_POSITION
    """The end position of the log."""


@dataclass(slots=True)
class _LoadedSegment:
    segment: Segment
    index: Index
    losses: LostRecords
    listed_segments: list[int] | None
    is_unfinished: bool = False


def recover(folder: Path, catalog: Catalog, disk: Disk, reserve: ReserveFile, synced: Position) -> Recovered:
    """Populate ``catalog`` from the log files, discard a torn tail and delete leftover files.

    ``synced`` is the position in the node's sync marker.

    Raises:
        UnsupportedFormat: If a newer release wrote a segment. This is checked before any file is changed.
    """
    # A segment's other files are deleted before it, so they prove that it must exist.
    patterns = ("*.log", "*.idx", "*" + copies.SUFFIX)
    stems = {path.stem for pattern in patterns for path in folder.glob(pattern)}
    numbers = sorted({int(stem) for stem in stems if stem.isdecimal()})
    for number in numbers:
        fmt.read_segment_header(log_path(folder, number))
    for path in folder.glob("*" + TEMP_SUFFIX):
        if _is_current_copy_file(path):
            disk.rename(path, path.with_suffix(""))
        else:
            disk.remove(path)
    result = Recovered(max(numbers, default=0))
    loaded = {
        number: _load_segment(catalog, number, number == numbers[-1], disk, result.damages, synced)
        for number in numbers
    }
    listed_segments = loaded[numbers[-1]].listed_segments if numbers else None
    if listed_segments is not None:
        # A crash may occur between writing the list and deleting the files. An unlisted segment must be
        # deleted: the records that superseded its contents may already be gone, so replaying it would
        # resurrect them.
        stale = [
            number for number in numbers if number < max(listed_segments) and number not in listed_segments
        ]
        for number in stale:
            del loaded[number]
        if stale:
            remove_segments(disk, folder, stale, reserve)
        for number in set(listed_segments) - set(numbers):
            loaded[number] = _load_lost_segment(folder, number, result.damages)
    if numbers:
        last = loaded[numbers[-1]]
        result.end = (numbers[-1], last.segment.size)
        if last.is_unfinished:
            segment = result.unfinished = last.segment
            segment.handle = segment.create_handle(disk.open(segment.path, os.O_RDWR), last.index)
    result.gaps = _replay(catalog, [loaded[number] for number in sorted(loaded)], disk, folder)
    id_indexes = {segment.id_index_path for segment in catalog.segments.values()}
    for path in set(folder.glob("*" + ID_INDEX_SUFFIX)) - id_indexes:  # These have outlived their segments.
        path.unlink()
    return result


def _is_current_copy_file(temp_path: Path) -> bool:
    """Return whether a temporary copy file is valid, because compaction replaced its segment before a crash."""
    final_path = temp_path.with_suffix("")
    if final_path.suffix != copies.SUFFIX or not final_path.stem.isdecimal():
        return False
    header = fmt.read_segment_header(final_path.with_suffix(".log"))
    return header is not None and read_file(temp_path, fmt.SEGMENT_HEADER_BYTES) == fmt.pack_segment_header(
        *header
    )


def _load_segment(
    catalog: Catalog, number: int, is_highest: bool, disk: Disk, damages: list[Damage], synced: Position
) -> _LoadedSegment:
    folder = catalog.folder
    path = log_path(folder, number)
    header = fmt.read_segment_header(path)
    sidecar = Sidecar.open(sidecar_path(folder, number), number)
    if sidecar is not None and header is not None and header[1] != sidecar.salt:
        sidecar = None  # stale index from before the segment was compacted
    salt = (
        header[1] if header is not None else sidecar.salt if sidecar is not None else copies.read_salt(path)
    )
    if salt is None:
        return _load_lost_segment(folder, number, damages)
    if sidecar is not None:
        # An index file is written only after its segment is fully synced, so no scan is needed. Later
        # corruption is detected on read.
        _restore_size(catalog, disk, path, salt, sidecar.size, has_header=header is not None)
        return _LoadedSegment(
            Segment(number, path, salt, sidecar.size, None), sidecar, LostRecords(), sidecar.listed_segments
        )
    record_copies = copies.read_copies(path, salt)
    copied_end = max(
        (offset + fmt.HEADER_BYTES + copy.header.length for offset, copy in record_copies.items()), default=0
    )
    _restore_size(catalog, disk, path, salt, copied_end, has_header=header is not None)
    # Only the segment that was active during a crash may end in mid-batch. In any other segment, that is
    # corruption.
    result = _scan_file(path, salt, record_copies, is_highest, disk, synced[1] if synced[0] == number else 0)
    damages.extend(result.damages)
    if not result.is_intact:
        catalog.mark_suspect(path)
    return _LoadedSegment(
        Segment(number, path, salt, result.end, result.table),
        result.table,
        result.losses,
        result.table.listed_segments,
        is_unfinished=is_highest and not result.is_sealed and result.is_intact,
    )


def _restore_size(
    catalog: Catalog, disk: Disk, path: Path, salt: int, size: int, *, has_header: bool
) -> None:
    """Restore the header and the minimum ``size`` of a segment that is missing, truncated or overwritten."""
    if has_header and path.stat().st_size >= size:
        return
    catalog.mark_suspect(path)
    fd = disk.open(path, os.O_RDWR | os.O_CREAT)
    try:
        disk.erase_unreadable(fd, 0, fmt.SEGMENT_HEADER_BYTES)
        disk.write(fd, (fmt.pack_segment_header(int(path.stem), salt),), 0)
        disk.truncate(fd, max(size, os.fstat(fd).st_size))
        disk.sync_all(fd, path)
    finally:
        disk.close(fd)
    disk.sync_folder(path.parent)


def _scan_file(
    path: Path, salt: int, record_copies: dict[int, copies.RecordCopy], is_last: bool, disk: Disk, synced: int
) -> ScanResult:
    fd = disk.open(path, os.O_RDWR)
    try:
        disk.erase_unreadable(fd, 0, os.fstat(fd).st_size)
        with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as data:
            result = scan(data, path, salt, record_copies, last=is_last, synced=synced)
            missing_copies = list(_pack_missing_copies(data, salt, result, record_copies))
        if is_last and result.is_sealed:
            disk.truncate(fd, result.end)
            disk.sync_all(fd, path)
        elif is_last and result.is_intact:
            # Also syncs the retained data: after a process crash it may be only in the page cache.
            clear_tail(disk, fd, path, result.end)
        elif is_last:
            result = result._replace(end=seal_segment(disk, fd, path, result.end, salt))
    finally:
        disk.close(fd)
    copies.append_copies(disk, path, salt, missing_copies, sync=True)
    return result


def _pack_missing_copies(
    data: Buffer, salt: int, result: ScanResult, existing: dict[int, copies.RecordCopy]
) -> Iterator[bytes]:
    """Yield the encoded copies of the intact records that a segment's copy file lacks after a crash."""
    for offset, header, is_intact in result.records:
        if is_intact and offset not in existing:
            start = offset + fmt.HEADER_BYTES
            payload = b"" if header.type == fmt.BATCH else data[start : start + header.length]
            if header.type == fmt.ENTRY:
                payload = copies.copied_part(header.group, header.kind, payload)
            yield copies.pack_copy(offset, fmt.repack_header(header, salt + offset), payload)


def _load_lost_segment(folder: Path, number: int, damages: list[Damage]) -> _LoadedSegment:
    """Record the loss of a segment of which nothing is known, because its other files are gone too."""
    path = log_path(folder, number)
    damages.append(Damage(path, 0, 0, None, "the whole segment: it is missing or has no valid header"))
    table = SegmentTable()
    losses = LostRecords()
    losses.add_unknown_loss()
    return _LoadedSegment(Segment(number, path, 0, 0, table), table, losses, None)


def _replay(
    catalog: Catalog, loaded: list[_LoadedSegment], disk: Disk, folder: Path
) -> list[tuple[int, int]]:
    """Replay the segments into ``catalog``. Return the (group, index) gaps at which logs were truncated."""
    gaps: list[tuple[int, int]] = []
    losses = LostRecords()
    wrote_sidecars = False
    for item in loaded:
        segment = item.segment
        catalog.segments[segment.number] = segment
        for group in item.index.groups():
            summary = item.index.summary(group)
            losses.apply_summary(summary)
            catalog.apply(segment, summary)
        losses.merge(item.losses)
        segment.has_unidentified_loss = bool(item.losses)
        # A lossy segment gets no index file, so that every startup scans it and detects the loss again.
        if segment.table is not None and not segment.has_unidentified_loss and not item.is_unfinished:
            if write_sidecar(disk, folder, segment, segment.table):
                segment.table = None
            wrote_sidecars = True
    if wrote_sidecars:
        disk.sync_folder(folder)
    for number in losses.groups():
        catalog.group(number)
    for state in catalog.groups.values():
        state.last = max(state.last, state.base[0])
        state.is_damage_logged = state.damaged_from is not None
        keep_from = state.snapshot.keep_from if state.snapshot is not None else state.base[0] + 1
        damage_indexes = (
            state.damaged_from,
            losses.first_lost(state),
            state.first_gap(keep_from, state.base[0]),
        )
        state.damaged_from = min((index for index in damage_indexes if index is not None), default=None)
        gap = state.first_gap(state.base[0] + 1, state.last)
        if gap is not None and state.damaged_from is None:
            catalog.truncate_from(state, gap)
            gaps.append((state.group, gap))
        if state.snapshot is not None and state.snapshot.keep_from > state.released_below:
            catalog.release(state, state.snapshot.keep_from)
    return gaps


def restore_essential_records(catalog: Catalog, repairer: Repairer, state: GroupLog) -> None:
    """Verify and repair the records that a node reads before it can ask its peers for copies.

    These are the snapshot and the membership changes after it. Without a local copy, the group counts as damaged
    from that record on.
    """
    group = state.group
    first = state.base[0] + 1
    with suppress(LookupError, DamagedRecord):  # Reading registers the damage.
        read_snapshot(catalog, group)
    for index in state.config_indexes:
        with suppress(LookupError, DamagedRecord):
            if index >= first:
                read_entries(catalog, group, index, index, 0)
    for fault in repairer.repair_locally([fault for fault in catalog.faults if fault.group == group]):
        if not fault.is_snapshot and fault.index < (state.damaged_from or fault.index + 1):
            state.damaged_from = fault.index
            state.is_damage_logged = False


def build_image(catalog: Catalog, state: GroupLog) -> GroupImage:
    """Return the group's persistent state in the form that Raft starts from."""
    snapshot: Snapshot | None = None
    try:
        snapshot = read_snapshot(catalog, state.group)
    except LookupError:
        snapshot = None
    except DamagedRecord:
        state.damaged_from = 1
        state.is_damage_logged = False
        state.snapshot = None
        state.snapshot_segment = 0
        state.base = (0, 0)
    hard_state = state.hard_state or HardState(state.group, 0, 0)
    first = state.lowest_index()
    terms = [(max(first, index), term) for index, term in state.terms if index <= state.last]
    while len(terms) > 1 and terms[1][0] <= first:
        del terms[0]
    if first > state.last:
        terms = []
    highest_term = max(
        hard_state.term, terms[-1][1] if terms else 0, snapshot.term if snapshot is not None else 0
    )
    if highest_term > hard_state.term:
        # The hard state for this term was lost to corruption. The vote is unknown, which is safe because the
        # replica does not vote until it is repaired.
        hard_state = hard_state._replace(term=highest_term, vote=0)
    return GroupImage(
        state.group,
        hard_state,
        snapshot,
        first,
        state.last,
        terms,
        state.damaged_from,
        tuple(state.config_indexes),
    )
