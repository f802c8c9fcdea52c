"""Read entries and snapshots from the tail cache, or from disk with checksum verification."""

from __future__ import annotations

import os

from zlib_ng.zlib_ng import crc32

from brokers.engine.core.raft.records import Entry, Snapshot
from brokers.engine.storage import format as fmt
from brokers.engine.storage.catalog import Catalog
from brokers.engine.storage.errors import DamagedRecord
from brokers.engine.storage.segment import SegmentHandle
from brokers.engine.storage.table import SnapshotLocation

RecordLocation = tuple[SegmentHandle, int, int]
"""(segment handle, record offset, payload length)."""


def read_entries(catalog: Catalog, group: int, low: int, high: int, max_bytes: int) -> list[Entry]:
    """See ``Log.read``."""
    with catalog.lock:
        state = catalog.groups.get(group)
        if low == high and state is not None and (entry := state.cached_entries.get(low)) is not None:
            return [entry]
        items = _locate_entries(catalog, group, low, high, max_bytes)
    return [
        item if isinstance(item, Entry) else read_entry_at(item, group, low + step)
        for step, item in enumerate(items)
    ]


def _locate_entries(
    catalog: Catalog, group: int, low: int, high: int, max_bytes: int
) -> list[Entry | RecordLocation]:
    """Return cached entries and the disk locations of the others, so that reads happen without the lock."""
    state = catalog.groups.get(group)
    if state is None:
        raise LookupError(f"the log has no group {group}")
    items: list[Entry | RecordLocation] = []
    total = 0
    span = None
    handle: SegmentHandle | None = None
    for index in range(low, min(high, state.last) + 1):
        item: Entry | RecordLocation | None = state.cached_entries.get(index)
        if isinstance(item, Entry):
            length = len(item.payload)
        else:
            if span is None or handle is None or not span.first <= index <= span.last:
                span = state.span_of(index)
                if span is None:
                    break
                handle = catalog.open_segments.get(catalog.segments[span.segment])
            try:
                offset, length = handle.index.locate(group, index)
            except KeyError:  # the index was rebuilt after corruption and lacks this entry
                raise DamagedRecord(group, index, handle.path, 0) from None
            item = (handle, offset, length)
        total += length
        if items and total > max_bytes:
            break
        items.append(item)
    if not items:
        raise LookupError(
            f"the log of group {group} has no entry {low}: it holds {state.lowest_index()} to {state.last}"
        )
    return items


def read_entry_at(location: RecordLocation, group: int, index: int) -> Entry:
    """Read the entry at ``location``. Raise ``DamagedRecord`` if it is corrupt or a different record."""
    header, payload = _read_record(location, group, index)
    if header.type != fmt.ENTRY or header.group != group or header.index != index:
        raise _report_damage(location[0], group, index, location[1])
    return Entry(group, index, header.term, header.kind, payload)


def _report_damage(handle: SegmentHandle, group: int, index: int, offset: int) -> DamagedRecord:
    """Delete the index file, so that the next startup scans the segment for losses. Return the error."""
    handle.path.with_suffix(".idx").unlink(missing_ok=True)
    return DamagedRecord(group, index, handle.path, offset)


def _read_record(location: RecordLocation, group: int, index: int) -> tuple[fmt.Header, bytes]:
    handle, offset, length = location
    header = fmt.unpack_header(os.pread(handle.fd, fmt.HEADER_BYTES, offset), 0, handle.salt + offset)
    payload = os.pread(handle.fd, length, offset + fmt.HEADER_BYTES)
    if header is None or header.length != len(payload) or header.payload_crc != crc32(payload):
        raise _report_damage(handle, group, index, offset)
    return header, payload


def read_snapshot(catalog: Catalog, group: int) -> Snapshot:
    """See ``Log.snapshot``."""
    with catalog.lock:
        state = catalog.groups.get(group)
        if state is not None and state.pending_snapshots and state.pending_snapshots[-1][1:3] == state.base:
            return state.pending_snapshots[-1]
        if state is None or state.snapshot is None:
            raise LookupError(f"the log has no snapshot of group {group}")
        location = state.snapshot
        handle = catalog.open_segments.get(catalog.segments[state.snapshot_segment])
    return read_snapshot_at(handle, group, location)


def read_snapshot_at(handle: SegmentHandle, group: int, location: SnapshotLocation) -> Snapshot:
    """Read the snapshot at ``location``. Raise ``DamagedRecord`` if it is corrupt or a different record."""
    header, payload = _read_record((handle, location.offset, location.length), group, location.index)
    if header.type != fmt.SNAPSHOT or header.group != group:
        raise _report_damage(handle, group, location.index, location.offset)
    keep_from, membership, state = fmt.unpack_snapshot(payload)
    return Snapshot(group, header.index, header.term, membership, state, keep_from)
