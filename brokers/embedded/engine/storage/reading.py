"""Read entries and snapshots from the tail cache, or from disk with checksum verification."""

from __future__ import annotations

import errno
import os
import struct

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.core.raft.records import Entry, Snapshot
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.segment import SegmentHandle
from brokers.embedded.engine.storage.table import SnapshotLocation

RecordLocation = tuple[SegmentHandle, int, int]
"""(segment handle, record offset, payload length)."""


def read_entries(catalog: Catalog, group: int, low: int, high: int, max_bytes: int) -> list[Entry]:
    """Read a group's entries ``low`` to ``high`` from the cache or the disk. See ``Log.read``."""
    with catalog.lock:
        state = catalog.groups.get(group)
        if low == high and state is not None and (entry := state.cached_entries.get(low)) is not None:
            return [entry]
        items = _locate_entries(catalog, group, low, high, max_bytes)
    entries: list[Entry] = []
    for index, item in enumerate(items, low):
        try:
            entries.append(item if isinstance(item, Entry) else read_entry_at(catalog, item, group, index))
        except DamagedRecord:
            if not entries:
                raise
            break  # The caller gets the error when it continues with this entry.
    return entries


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
            except KeyError, struct.error:  # The index is corrupt too. No record is at offset 0.
                offset = length = 0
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


def read_entry_at(catalog: Catalog, location: RecordLocation, group: int, index: int) -> Entry:
    """Read the entry at ``location``. Raise ``DamagedRecord`` if it is corrupt or a different record."""
    record = read_record(location, fmt.ENTRY, group, index)
    if record is None:
        raise catalog.report_damage(group, index, location[0].path, location[1])
    return Entry(group, index, record[0].term, record[0].kind, record[1])


def read_record(
    location: RecordLocation, type_: int, group: int, index: int
) -> tuple[fmt.Header, bytes] | None:
    """Return the record at ``location``, or None if it is unreadable, corrupt or not the expected one."""
    handle, offset, length = location
    try:
        header = fmt.unpack_header(os.pread(handle.fd, fmt.HEADER_BYTES, offset), 0, handle.salt + offset)
        if header is None or (header.type, header.group, header.index, header.length) != (
            type_,
            group,
            index,
            length,
        ):
            return None
        payload = os.pread(handle.fd, length, offset + fmt.HEADER_BYTES)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
    return (header, payload) if len(payload) == length and header.payload_crc == crc32(payload) else None


def read_snapshot(catalog: Catalog, group: int) -> Snapshot:
    """Return the group's latest snapshot, even if it is not written yet. See ``Log.snapshot``."""
    with catalog.lock:
        state = catalog.groups.get(group)
        if state is not None and state.pending_snapshots and state.pending_snapshots[-1][1:3] == state.base:
            return state.pending_snapshots[-1]
        if state is None or state.snapshot is None:
            raise LookupError(f"the log has no snapshot of group {group}")
        location = state.snapshot
        handle = catalog.open_segments.get(catalog.segments[state.snapshot_segment])
    return read_snapshot_at(catalog, handle, group, location)


def read_snapshot_at(
    catalog: Catalog, handle: SegmentHandle, group: int, location: SnapshotLocation
) -> Snapshot:
    """Read the snapshot at ``location``. Raise ``DamagedRecord`` if it is corrupt or a different record."""
    record = read_record((handle, location.offset, location.length), fmt.SNAPSHOT, group, location.index)
    if record is None:
        raise catalog.report_damage(group, location.index, handle.path, location.offset, location.term)
    keep_from, membership, state = fmt.unpack_snapshot(record[1])
    return Snapshot(group, location.index, location.term, membership, state, keep_from)
