"""Scan a segment record by record. Used for a segment without a valid index file, such as the active one.

Distinguishing a torn tail from corruption relies on one invariant: the single writer starts a batch only
after fdatasync has returned for the previous one. Every header stores the start offset of its batch, so any
valid header proves that all bytes below that offset were synced. The highest such offset is the *watermark*.
A checksum failure below it is corruption and is never truncated. Only the last batch lies at or above it, and
that batch is atomic: if it is incomplete, it was never reported as durable and is discarded. An idle log
appends an empty batch just to raise the watermark above the last real batch.

A segment is sealed and synced before its successor is created. All of it is therefore below the watermark,
and a missing ``END`` record means that the file was truncated.

The scan continues past corruption. A corrupt header is restored from the batch trailer or the copy file
(``copies``). An entry with a corrupt payload stays in the index, so that it can be repaired (``repair``). Without a
copy of a header, the scan searches for the next valid one and treats all groups as damaged, because the owner of
the lost record is unknown.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.copies import RecordCopy
from brokers.embedded.engine.storage.losses import Damage, LostRecords, supersede_losses
from brokers.embedded.engine.storage.table import SegmentTable, SnapshotLocation

Buffer = mmap.mmap | bytes


class ScanResult(NamedTuple):
    """The contents of a scanned segment."""

    table: SegmentTable
    losses: LostRecords
    damages: list[Damage]
    end: int
    """The end offset of the synced records. Any data after it is a torn tail."""
    is_sealed: bool
    """True if the segment ends with an ``END`` record, which proves that it was not truncated."""
    records: list[ScannedRecord]
    is_intact: bool
    """False if any checksum before ``end`` failed, even if nothing was lost."""


class ScannedRecord(NamedTuple):
    """A log record that a segment scan has found. Its header is known, and ``is_intact`` refers to its payload."""

    offset: int
    header: fmt.Header
    is_intact: bool


def scan(
    data: Buffer, path: Path, salt: int, copies: Mapping[int, RecordCopy], *, last: bool, synced: int = 0
) -> ScanResult:
    """Scan a segment. ``last`` means that it has no successor, so it may have a torn tail.

    ``synced`` is an offset up to which the segment was synced according to the node's sync marker.
    """
    records, gaps = _find_records(data, salt)
    end = len(data)
    if last:
        copied_end = max(
            (
                _end_offset(ScannedRecord(offset, copy.header, False))
                for offset, copy in copies.items()
                if copy.header.type == fmt.BATCH
            ),
            default=0,
        )
        end = max(_find_synced_end(records, synced), copied_end)
        records = [record for record in records if record.offset < end]
        gaps = [(gap_start, min(gap_end, end)) for gap_start, gap_end in gaps if gap_start < end]
    restored, unknown_ranges = _restore_headers(data, salt, records, gaps, copies)
    records = sorted(records + restored)
    is_sealed = any(
        record.header.type == fmt.END and _end_offset(record) + fmt.batch_record_size(1) == end
        for record in records[-2:]
    )
    if not last and not is_sealed:
        unknown_ranges.append((end, end))
    table, losses, damages = _replay_records(data, path, records, unknown_ranges, copies)
    is_intact = not gaps and not damages and all(record.is_intact for record in records)
    return ScanResult(table, losses, damages, end, is_sealed, records, is_intact)


def _end_offset(record: ScannedRecord) -> int:
    return record.offset + fmt.HEADER_BYTES + record.header.length


def _find_records(data: Buffer, salt: int) -> tuple[list[ScannedRecord], list[tuple[int, int]]]:
    """Return all records with a valid header, and the unreadable byte ranges between them."""
    records: list[ScannedRecord] = []
    gaps: list[tuple[int, int]] = []
    offset = fmt.SEGMENT_HEADER_BYTES
    size = len(data)
    while offset < size:
        header = fmt.unpack_header(data[offset : offset + fmt.HEADER_BYTES], 0, salt + offset)
        if header is None:
            next_offset = _find_next_header(data, offset + 1, salt)
            gaps.append((offset, next_offset))
            offset = next_offset
            continue
        records.append(ScannedRecord(offset, header, _is_payload_intact(data, offset, header)))
        offset += fmt.HEADER_BYTES + header.length
    return records, gaps


def _find_next_header(data: Buffer, offset: int, salt: int) -> int:
    """Return the offset of the next valid header, or the length of ``data`` if there is none."""
    while True:
        offset = data.find(fmt.RECORD_MAGIC, offset)
        if offset < 0:
            return len(data)
        if fmt.unpack_header(data[offset : offset + fmt.HEADER_BYTES], 0, salt + offset) is not None:
            return offset
        offset += 1


def _is_payload_intact(data: Buffer, offset: int, header: fmt.Header) -> bool:
    start = offset + fmt.HEADER_BYTES
    if start + header.length > len(data):
        return False
    with memoryview(data) as view, view[start : start + header.length] as payload:
        return crc32(payload) == header.payload_crc


def _find_synced_end(records: list[ScannedRecord], synced: int) -> int:
    """Return the end offset of the last complete batch."""
    watermark = max((record.header.batch for record in records), default=fmt.SEGMENT_HEADER_BYTES)
    if records and records[-1].header.type == fmt.BATCH and _end_offset(records[-1]) <= synced:
        return _end_offset(records[-1])
    offset = watermark
    count = 0
    for record in records:
        if record.offset < watermark:
            continue
        # The disk may persist pages out of order, so a valid trailer alone does not prove that the batch is
        # complete.
        if record.offset != offset or not record.is_intact:
            return watermark
        offset = _end_offset(record)
        if record.header.type == fmt.BATCH:
            return offset if record.header.index == count else watermark
        count += 1
    return watermark


def _restore_headers(
    data: Buffer,
    salt: int,
    records: list[ScannedRecord],
    gaps: list[tuple[int, int]],
    file_copies: Mapping[int, RecordCopy],
) -> tuple[list[ScannedRecord], list[tuple[int, int]]]:
    """Return the records in ``gaps`` recovered from header copies, and the ranges still unexplained."""
    if not gaps:
        return [], []
    copies = {offset: copy.header for offset, copy in file_copies.items()}
    for record in records:
        if record.header.type == fmt.BATCH and record.is_intact:
            start = record.offset + fmt.HEADER_BYTES
            copies.update(fmt.unpack_header_copies(data[start : start + record.header.length], salt))
    restored: list[ScannedRecord] = []
    unknown_ranges: list[tuple[int, int]] = []
    for start, end in gaps:
        offset = start
        while offset < end and offset in copies:
            header = copies[offset]
            restored.append(ScannedRecord(offset, header, _is_payload_intact(data, offset, header)))
            offset += fmt.HEADER_BYTES + header.length
        if offset < end and not _is_batch_record(offset, end, records + restored):
            unknown_ranges.append((offset, end))
    return restored, unknown_ranges


def _is_batch_record(start: int, end: int, records: list[ScannedRecord]) -> bool:
    """Return whether a corrupt byte range is just a ``BATCH`` record, whose loss loses no data.

    That is the case if a whole batch precedes the range, the range has the size of that batch's trailer, and
    the next batch starts right after it.
    """
    before = sorted(record for record in records if record.offset < start)
    after = [record for record in records if record.offset >= end]
    if after and min(after).header.batch != end:
        return False
    offset = start
    count = 0
    batch = start
    for record in reversed(before):
        if _end_offset(record) != offset or record.header.type == fmt.BATCH:
            break
        offset = record.offset
        batch = record.header.batch
        count += 1
    return offset == batch and end - start == fmt.batch_record_size(count)


def _replay_records(
    data: Buffer,
    path: Path,
    records: list[ScannedRecord],
    unknown_ranges: list[tuple[int, int]],
    copies: Mapping[int, RecordCopy],
) -> tuple[SegmentTable, LostRecords, list[Damage]]:
    """Replay the records in order and return the segment's index, losses and corrupt ranges."""
    table = SegmentTable()
    losses = LostRecords()
    damages: list[Damage] = []
    lost_ranges = list(reversed(unknown_ranges))
    for offset, header, is_intact in records:
        while lost_ranges and lost_ranges[-1][0] < offset:
            _record_unknown_loss(losses, damages, path, lost_ranges.pop())
        payload = b""
        if header.type in (fmt.SNAPSHOT, fmt.LIST):
            start = offset + fmt.HEADER_BYTES
            copy = copies.get(offset)
            if is_intact:
                payload = data[start : start + header.length]
            elif copy is not None and copy.is_complete:
                payload = copy.payload
            elif header.type == fmt.SNAPSHOT:
                damages.append(_record_lost_snapshot(table, losses, path, offset, header))
                continue
        supersede_losses(losses, header)
        _apply_record(payload, table, losses, offset, header)
    for byte_range in reversed(lost_ranges):
        _record_unknown_loss(losses, damages, path, byte_range)
    return table, losses, damages


def _apply_record(
    payload: bytes, table: SegmentTable, losses: LostRecords, offset: int, header: fmt.Header
) -> None:
    group = header.group
    if header.type == fmt.ENTRY:
        table.add_entry(group, header.index, header.term, header.kind, offset, header.length)
    elif header.type == fmt.HARD_STATE:
        table.set_hard_state(group, header.term, header.index)
    elif header.type == fmt.SNAPSHOT:
        keep_from, _, _ = fmt.unpack_snapshot(payload)
        discards = bool(header.kind & fmt.SNAPSHOT_DISCARDS_LOG)
        if discards:
            losses.on_truncate(group, header.index + 1)
        losses.on_snapshot(group)
        location = SnapshotLocation(header.index, header.term, keep_from, offset, header.length)
        table.set_snapshot(group, location, discards)
    elif header.type == fmt.REMOVED:
        table.mark_removed(group)
    elif header.type == fmt.TRUNCATE:
        table.truncate(group, header.index)
    elif header.type == fmt.DAMAGED:
        table.mark_damaged(group, header.index)
    elif header.type == fmt.REPAIRED:
        table.mark_repaired(group)
    elif header.type == fmt.LIST:
        table.listed_segments = fmt.unpack_segment_list(payload) or None  # A lost list outdates earlier ones.


def _record_lost_snapshot(
    table: SegmentTable, losses: LostRecords, path: Path, offset: int, header: fmt.Header
) -> Damage:
    group = header.group
    if header.kind & fmt.SNAPSHOT_DISCARDS_LOG:
        table.truncate(group, header.index + 1)
        losses.on_truncate(group, header.index + 1)
    losses.add_lost_snapshot(group, header.index)
    return Damage(path, offset, fmt.HEADER_BYTES + header.length, group, f"snapshot at {header.index}")


def _record_unknown_loss(
    losses: LostRecords, damages: list[Damage], path: Path, byte_range: tuple[int, int]
) -> None:
    losses.add_unknown_loss()
    damages.append(Damage(path, byte_range[0], byte_range[1] - byte_range[0], None, "unknown records"))
