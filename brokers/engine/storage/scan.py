"""Scan a segment record by record. Used for a segment without a valid index file, such as the active one.

Distinguishing a torn tail from corruption relies on one invariant: the single writer starts a batch only
after fdatasync has returned for the previous one. Every header stores the start offset of its batch, so any
valid header proves that all bytes below that offset were synced. The highest such offset is the *watermark*.
A checksum failure below it is corruption and is never truncated. Only the last batch lies at or above it, and
that batch is atomic: if it is incomplete, it was never reported as durable and is discarded. An idle log
appends an empty batch just to raise the watermark above the last real batch.

A segment is sealed and synced before its successor is created. All of it is therefore below the watermark,
and a missing ``END`` record means that the file was truncated.

The scan continues past corruption. A corrupt payload is skipped, using the separately checksummed header. A
corrupt header is restored from its copy in the batch trailer. Without a copy, the scan searches for the next
valid header and treats all groups as damaged, because the owner of the lost record is unknown.
"""

from __future__ import annotations

import mmap
import re
from pathlib import Path
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.engine.storage import format as fmt
from brokers.engine.storage.losses import Damage, Losses, supersede_losses
from brokers.engine.storage.table import SegmentTable, SnapshotLocation

Buffer = mmap.mmap | bytes
_MAGIC = re.compile(re.escape(fmt.RECORD_MAGIC))
"""Used instead of ``mmap.find``, which reads past the end of the mapping and crashes the process in Python
3.11.2 (Debian 12).
"""


class ScanResult(NamedTuple):
    """The contents of a scanned segment."""

    table: SegmentTable
    losses: Losses
    damages: list[Damage]
    end: int
    """The end offset of the synced records. Any data after it is a torn tail."""
    is_sealed: bool
    """Whether the segment ends with an ``END`` record, which proves that it was not truncated."""
    restored: list[tuple[int, bytes]]
    """(offset, header bytes) of corrupt headers to rewrite from their backup copies."""


class _ScannedRecord(NamedTuple):
    offset: int
    header: fmt.Header
    is_intact: bool


def scan(data: Buffer, path: Path, salt: int, *, last: bool) -> ScanResult:
    """Scan a segment. ``last`` means that it has no successor, so it may have a torn tail."""
    records, gaps = _find_records(data, salt)
    end = len(data)
    if last:
        end = _find_synced_end(records)
        records = [record for record in records if record.offset < end]
        gaps = [(gap_start, min(gap_end, end)) for gap_start, gap_end in gaps if gap_start < end]
    restored, unknown_ranges = _restore_headers(data, salt, records, gaps)
    records = sorted(records + restored)
    is_sealed = any(
        record.header.type == fmt.END and _end_offset(record) + fmt.batch_record_size(1) == end
        for record in records[-2:]
    )
    if not last and not is_sealed:
        unknown_ranges.append((end, end))
    restored_headers = [
        (record.offset, fmt.repack_header(record.header, salt + record.offset))
        for record in restored
        if record.is_intact
    ]
    table, losses, damages = _replay_records(data, path, records, unknown_ranges)
    return ScanResult(table, losses, damages, end, is_sealed, restored_headers)


def _end_offset(record: _ScannedRecord) -> int:
    return record.offset + fmt.HEADER_BYTES + record.header.length


def _find_records(data: Buffer, salt: int) -> tuple[list[_ScannedRecord], list[tuple[int, int]]]:
    """Return all records with a valid header, and the unreadable byte ranges between them."""
    records: list[_ScannedRecord] = []
    gaps: list[tuple[int, int]] = []
    offset, size = fmt.SEGMENT_HEADER_BYTES, len(data)
    while offset < size:
        header = fmt.unpack_header(data[offset : offset + fmt.HEADER_BYTES], 0, salt + offset)
        if header is None:
            next_offset = _find_next_header(data, offset + 1, salt)
            gaps.append((offset, next_offset))
            offset = next_offset
            continue
        records.append(_ScannedRecord(offset, header, _is_payload_intact(data, offset, header)))
        offset += fmt.HEADER_BYTES + header.length
    return records, gaps


def _find_next_header(data: Buffer, offset: int, salt: int) -> int:
    """Return the offset of the next valid header, or the length of ``data`` if there is none."""
    while True:
        match = _MAGIC.search(data, offset)
        if match is None:
            return len(data)
        offset = match.start()
        if fmt.unpack_header(data[offset : offset + fmt.HEADER_BYTES], 0, salt + offset) is not None:
            return offset
        offset += 1


def _is_payload_intact(data: Buffer, offset: int, header: fmt.Header) -> bool:
    start = offset + fmt.HEADER_BYTES
    if start + header.length > len(data):
        return False
    with memoryview(data) as view, view[start : start + header.length] as payload:
        return crc32(payload) == header.payload_crc


def _find_synced_end(records: list[_ScannedRecord]) -> int:
    """Return the end offset of the last complete batch."""
    watermark = max((record.header.batch for record in records), default=fmt.SEGMENT_HEADER_BYTES)
    offset, count = watermark, 0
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
    data: Buffer, salt: int, records: list[_ScannedRecord], gaps: list[tuple[int, int]]
) -> tuple[list[_ScannedRecord], list[tuple[int, int]]]:
    """Return the records in ``gaps`` recovered from header copies, and the ranges still unexplained."""
    if not gaps:
        return [], []
    copies: dict[int, fmt.Header] = {}
    for record in records:
        if record.header.type == fmt.BATCH and record.is_intact:
            start = record.offset + fmt.HEADER_BYTES
            copies.update(fmt.unpack_header_copies(data[start : start + record.header.length], salt))
    restored: list[_ScannedRecord] = []
    unknown_ranges: list[tuple[int, int]] = []
    for start, end in gaps:
        offset = start
        while offset < end and offset in copies:
            header = copies[offset]
            restored.append(_ScannedRecord(offset, header, _is_payload_intact(data, offset, header)))
            offset += fmt.HEADER_BYTES + header.length
        if offset < end and not _is_batch_record(offset, end, records + restored):
            unknown_ranges.append((offset, end))
    return restored, unknown_ranges


def _is_batch_record(start: int, end: int, records: list[_ScannedRecord]) -> bool:
    """Return whether a corrupt byte range is just a ``BATCH`` record, whose loss loses no data.

    That is the case if a whole batch precedes the range, the range has the size of that batch's trailer, and
    the next batch starts right after it.
    """
    before = sorted(record for record in records if record.offset < start)
    after = [record for record in records if record.offset >= end]
    if after and min(after).header.batch != end:
        return False
    offset, count, batch = start, 0, start
    for record in reversed(before):
        if _end_offset(record) != offset or record.header.type == fmt.BATCH:
            break
        offset, batch = record.offset, record.header.batch
        count += 1
    return offset == batch and end - start == fmt.batch_record_size(count)


def _replay_records(
    data: Buffer, path: Path, records: list[_ScannedRecord], unknown_ranges: list[tuple[int, int]]
) -> tuple[SegmentTable, Losses, list[Damage]]:
    """Replay the records in order and return the segment's index, losses and corrupt ranges."""
    table, losses = SegmentTable(), Losses()
    damages: list[Damage] = []
    lost_ranges = list(reversed(unknown_ranges))
    for offset, header, is_intact in records:
        while lost_ranges and lost_ranges[-1][0] < offset:
            _record_unknown_loss(losses, damages, path, lost_ranges.pop())
        if is_intact:
            supersede_losses(losses, header)
            _apply_record(data, table, losses, offset, header)
        elif header.type != fmt.BATCH:
            damages.append(_record_loss(table, losses, path, offset, header))
    for byte_range in reversed(lost_ranges):
        _record_unknown_loss(losses, damages, path, byte_range)
    return table, losses, damages


def _apply_record(data: Buffer, table: SegmentTable, losses: Losses, offset: int, header: fmt.Header) -> None:
    group, start = header.group, offset + fmt.HEADER_BYTES
    if header.type == fmt.ENTRY:
        table.add_entry(group, header.index, header.term, header.kind, offset, header.length)
    elif header.type == fmt.HARD_STATE:
        table.set_hard_state(group, header.term, header.index)
    elif header.type == fmt.SNAPSHOT:
        keep_from, _, _ = fmt.unpack_snapshot(data[start : start + header.length])
        discards = bool(header.kind & fmt.SNAPSHOT_DISCARDS_LOG)
        if discards:
            losses.on_truncate(group, header.index + 1)
        losses.on_snapshot(group, keep_from)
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
        table.listed_segments = fmt.unpack_segment_list(data[start : start + header.length])


def _record_loss(table: SegmentTable, losses: Losses, path: Path, offset: int, header: fmt.Header) -> Damage:
    group, description = header.group, f"record of type {header.type}"
    if header.type == fmt.ENTRY:
        description = f"entry {header.index}"
        table.add_lost_entry(group, header.index)
        losses.add_lost_entries(group, header.index, header.index)
    elif header.type == fmt.SNAPSHOT:
        description = f"snapshot at {header.index}"
        if header.kind & fmt.SNAPSHOT_DISCARDS_LOG:
            table.truncate(group, header.index + 1)
            losses.on_truncate(group, header.index + 1)
        losses.add_lost_snapshot(group, header.index)
    return Damage(path, offset, fmt.HEADER_BYTES + header.length, group, description)


def _record_unknown_loss(
    losses: Losses, damages: list[Damage], path: Path, byte_range: tuple[int, int]
) -> None:
    losses.add_unknown_loss()
    damages.append(Damage(path, byte_range[0], byte_range[1] - byte_range[0], None, "unknown records"))
