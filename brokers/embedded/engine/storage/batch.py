"""Serialize records into a write batch, and add written records to the segment's index."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.core.raft.records import Entry, HardState, Snapshot
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.groups import GroupLog
from brokers.embedded.engine.storage.table import SegmentTable, SnapshotLocation


@dataclass(frozen=True, slots=True)
class ControlRecord:
    """Any log record other than a Raft entry, such as a hard state, snapshot or marker."""

    frame: fmt.RecordFields
    record: HardState | Snapshot | None = None
    owner: GroupLog | None = None
    """The group's state at append time. A group that is removed and recreated has a different object."""


Item = Entry | ControlRecord


def control_record(type_: int, group: int, index: int = 0, payload: bytes = b"") -> ControlRecord:
    """Build a storage-internal record, such as a truncation marker or a segment list."""
    return ControlRecord(fmt.RecordFields(type_, 0, group, index, 0, (payload,) if payload else ()))


def hard_state_record(record: HardState, owner: GroupLog | None = None) -> ControlRecord:
    vote = fmt.pack_vote(record.vote, record.required_index)
    return ControlRecord(fmt.RecordFields(fmt.HARD_STATE, 0, record.group, vote, record.term), record, owner)


def snapshot_record(record: Snapshot, owner: GroupLog | None = None, kind: int = 0) -> ControlRecord:
    parts = fmt.snapshot_parts(record.keep_from, record.membership, record.state)
    frame = fmt.RecordFields(fmt.SNAPSHOT, kind, record.group, record.index, record.term, parts)
    return ControlRecord(frame, record, owner)


def item_size(item: Item) -> int:
    """Return the item's size in the log in bytes, including the backup copy of its header."""
    payload = len(item.payload) if isinstance(item, Entry) else sum(map(len, item.frame.parts))
    return fmt.RECORD_OVERHEAD + payload


class PlacedItem(NamedTuple):
    """A log record written at ``offset`` in its segment, with a payload of ``length`` bytes."""

    item: Item
    offset: int
    length: int


class Batch(NamedTuple):
    """A serialized batch: buffers for a vectored write, the offset of each item, and the end offset."""

    buffers: list[bytes]
    placed_items: list[PlacedItem]
    end: int
    headers: list[bytes]


def frame_batch(items: Iterable[Item], start: int, salt: int) -> Batch:
    """Serialize ``items`` as one batch at file offset ``start``, without copying payloads."""
    offset = start
    buffers: list[bytes] = []
    headers: list[bytes] = []
    placed_items: list[PlacedItem] = []
    for item in items:
        if isinstance(item, Entry):
            payload = item.payload
            length = len(payload)
            header = fmt.pack_header(
                fmt.ENTRY, item.kind, item.group, item.index, item.term,
                length, start, crc32(payload), salt + offset,
            )  # fmt: skip
            buffers.append(header)
            buffers.append(payload)
        else:
            type_, kind, group, index, term, parts = item.frame
            length = crc = 0
            for part in parts:
                length += len(part)
                crc = crc32(part, crc)
            header = fmt.pack_header(type_, kind, group, index, term, length, start, crc, salt + offset)
            buffers.append(header)
            buffers.extend(parts)
        headers.append(header)
        placed_items.append(PlacedItem(item, offset, length))
        offset += fmt.HEADER_BYTES + length
    # The trailer is the commit marker: recovery discards a final batch that lacks it.
    trailer = fmt.pack_batch_record([placed.offset for placed in placed_items], headers, start, offset, salt)
    buffers.append(trailer)
    return Batch(buffers, placed_items, offset + len(trailer), headers)


def index_item(table: SegmentTable, placed: PlacedItem) -> None:
    """Add a written log record to its segment's index."""
    item, offset, length = placed
    if isinstance(item, Entry):
        table.add_entry(item.group, item.index, item.term, item.kind, offset, length)
        return
    frame = item.frame
    if frame.type == fmt.HARD_STATE:
        table.set_hard_state(frame.group, frame.term, frame.index)
    elif frame.type == fmt.SNAPSHOT and isinstance(item.record, Snapshot):
        location = SnapshotLocation(frame.index, frame.term, item.record.keep_from, offset, length)
        table.set_snapshot(frame.group, location, bool(frame.kind & fmt.SNAPSHOT_DISCARDS_LOG))
    elif frame.type == fmt.REMOVED:
        table.mark_removed(frame.group)
    elif frame.type == fmt.TRUNCATE:
        table.truncate(frame.group, frame.index)
    elif frame.type == fmt.DAMAGED:
        table.mark_damaged(frame.group, frame.index)
    elif frame.type == fmt.REPAIRED:
        table.mark_repaired(frame.group)
    elif frame.type == fmt.LIST:
        table.listed_segments = fmt.unpack_segment_list(frame.parts[0])
