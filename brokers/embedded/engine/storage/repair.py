"""Find damaged records, and overwrite them with intact copies.

A damaged record stays in the log's index, so the log still knows its group, index and term. Raft can therefore
vote as before, and any replica's entry with the same index and term is a valid copy (Log Matching Property).

A segment with damage is *suspect*. An empty file, ``00000001.suspect``, records that across restarts. Once its live
records are repaired, compaction replaces the segment and with it all other damage.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.core.raft.records import Entry
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.copies import RecordCopy, iter_copies, read_copies
from brokers.embedded.engine.storage.disk import DISK_FULL_ERRNOS, Disk
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.groups import Fault
from brokers.embedded.engine.storage.reading import (
    RecordLocation,
    read_entry_at,
    read_record,
    read_snapshot_at,
)
from brokers.embedded.engine.storage.segment import Segment, SegmentHandle
from brokers.embedded.engine.storage.sidecar import Sidecar

STEP_BYTES = 256 << 10
"""Bytes that one step of a verification reads."""


class Repairer:
    """Verifies segments and repairs their records. Do not call its methods on an event loop thread."""

    def __init__(self, catalog: Catalog, disk: Disk) -> None:
        self._catalog = catalog
        self._disk = disk

    def faults(self) -> list[Fault]:
        """Return the damaged records that the log still needs, in log order for each group."""
        catalog = self._catalog
        with catalog.lock:
            faults = list(catalog.faults)
        current = []
        for fault in faults:
            with catalog.lock:
                if catalog.segment_of(fault) is None:
                    catalog.faults.pop(fault, None)
                else:
                    current.append(fault)
        return sorted(current)

    # Verification.

    def verify(self, segment: Segment) -> Generator[int, None, bool]:
        """Verify a segment with its index and copy files in short steps, and yield the bytes that each has read.

        Damaged records that are still needed appear in ``faults``. Return whether everything is intact.
        """
        catalog = self._catalog
        with catalog.lock:
            if catalog.segments.get(segment.number) is not segment or not segment.size:
                return True
            catalog.open_segments.drop(segment.number)  # Reopening verifies the index file.
            has_sidecar = segment.table is None
            size = segment.size
            is_sealed = segment.handle is None
            handle = catalog.open_segments.get(segment)
        is_intact = isinstance(handle.index, Sidecar) or not has_sidecar
        if is_sealed and not (yield from _verify_copies(handle, size)):
            with catalog.lock:  # Deletion and compaction remove the copy file of this handle.
                is_current = catalog.segments.get(segment.number) is segment and segment.salt == handle.salt
                is_intact &= not is_current or segment.handle is not None
        try:
            if (yield from _verify_bytes(handle, segment.number, size)) and is_intact:
                return True
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        catalog.mark_suspect(segment.path)
        yield from self._verify_live_records(segment.number, handle)
        return False

    def _verify_live_records(self, number: int, handle: SegmentHandle) -> Iterator[int]:
        catalog = self._catalog
        size = 0
        with catalog.lock:
            groups = handle.index.groups()
        for group in groups:
            with catalog.lock:
                state = catalog.groups.get(group)
                if state is None or catalog.segments.get(number, handle).salt != handle.salt:
                    continue
                spans = [range(span.first, span.last + 1) for span in state.spans if span.segment == number]
                snapshot = state.snapshot if state.snapshot_segment == number else None
            if snapshot is not None:
                with suppress(DamagedRecord):  # The read registers the damage as a fault.
                    read_snapshot_at(catalog, handle, group, snapshot)
            for index in (index for span in spans for index in span):
                with suppress(DamagedRecord, KeyError):  # KeyError: it was truncated in the meantime.
                    offset, length = handle.index.locate(group, index)
                    size += fmt.RECORD_OVERHEAD + length
                    read_entry_at(catalog, (handle, offset, length), group, index)
                if size >= STEP_BYTES:
                    size = 0
                    yield 0

    # Repair.

    def repair_locally(self, faults: Iterable[Fault]) -> dict[Fault, bytes]:
        """Repair records from the cache and the copy files. Return the others, with the start of their payloads."""
        catalog = self._catalog
        heads: dict[Fault, bytes] = {}
        with _Patches(catalog, self._disk) as patches:
            for fault in faults:
                if (location := patches.locate(fault)) is None:
                    heads[fault] = b""
                    continue
                with catalog.lock:
                    state = catalog.groups.get(fault.group)
                    cached = None if state is None else state.cached_entries.get(fault.index)
                # A second read succeeds if the error was transient, or was in the index file.
                type_ = fmt.SNAPSHOT if fault.is_snapshot else fmt.ENTRY
                record = read_record(location, type_, fault.group, fault.index)
                copy = patches.copy_of(location)
                if record is not None:
                    patches.write(fault, location, *record)
                elif copy is not None and copy.is_complete:
                    patches.write(fault, location, *copy)
                elif fault.is_snapshot or cached is None or not patches.write_entry(cached):
                    heads[fault] = b"" if copy is None else copy.payload
        return heads

    def repair(self, entries: Iterable[Entry]) -> set[Fault]:
        """Durably overwrite damaged entries with their copies, and return the faults that are repaired.

        A copy is ignored unless a damaged entry has its group, index, term and length.
        """
        with _Patches(self._catalog, self._disk) as patches:
            return {Fault(*entry[:3]) for entry in entries if patches.write_entry(entry)}

    def discard(self, faults: Iterable[Fault], build: Callable[[int, int, int, int], Entry]) -> int:
        """Replace lost entries with tombstones from ``build(group, index, term, length)``. Return their number."""
        with _Patches(self._catalog, self._disk, is_discard=True) as patches:
            locations = ((fault, patches.locate(fault)) for fault in faults)
            return sum(
                patches.write_entry(build(*fault[:3], location[2]))
                for fault, location in locations
                if location
            )


class _Patches:
    """A context manager that overwrites damaged records in place. On exit, it syncs and clears their faults."""

    def __init__(self, catalog: Catalog, disk: Disk, *, is_discard: bool = False) -> None:
        self._catalog = catalog
        self._disk = disk
        self._is_discard = is_discard
        self._handles: dict[int, SegmentHandle] = {}
        self._copies: tuple[SegmentHandle, dict[int, RecordCopy]] | None = None
        self._writes: dict[SegmentHandle, list[tuple[Fault, int, tuple[bytes, bytes]]]] = {}

    def __enter__(self) -> _Patches:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for handle, writes in self._writes.items() if kind is None else ():
            try:
                self._flush(handle, writes)
            except OSError as error:
                # The segment was reclaimed, or a file that was restored with holes has no space yet.
                if error.errno != errno.ENOENT and error.errno not in DISK_FULL_ERRNOS:
                    raise

    def _flush(self, handle: SegmentHandle, writes: list[tuple[Fault, int, tuple[bytes, bytes]]]) -> None:
        fd = self._disk.open(handle.path, os.O_RDWR)
        try:
            if os.path.sameopenfile(fd, handle.fd):  # Otherwise compaction has replaced the file.
                for _, offset, buffers in writes:
                    for edge in (offset, offset + sum(map(len, buffers)) - 1):
                        self._disk.erase_unreadable(fd, edge, edge + 1)
                    self._disk.write(fd, buffers, offset)
                self._disk.sync_all(fd, handle.path)
        finally:
            self._disk.close(fd)
        with self._catalog.lock:
            for fault, _, _ in writes:
                self._catalog.faults.pop(fault, None)
            self._catalog.needs_reclaim = True
            if self._is_discard:
                self._catalog.damage_totals.discarded += len(writes)
            else:
                self._catalog.damage_totals.repaired += len(writes)

    def locate(self, fault: Fault) -> RecordLocation | None:
        catalog = self._catalog
        with catalog.lock:
            segment = catalog.segment_of(fault)
            if segment is None or fault not in catalog.faults:
                return None
            handle = self._handles.get(segment.number)
            if handle is None or handle.salt != segment.salt:
                # Reopening verifies the index file. A wrong offset would overwrite other records.
                catalog.open_segments.drop(segment.number)
                handle = self._handles[segment.number] = catalog.open_segments.get(segment)
            if fault.is_snapshot and (snapshot := catalog.groups[fault.group].snapshot) is not None:
                return handle, snapshot.offset, snapshot.length
            try:
                return handle, *handle.index.locate(fault.group, fault.index)
            except KeyError:  # The rebuilt index lacks the entry, so it has no place to be written to.
                return None

    def copy_of(self, location: RecordLocation) -> RecordCopy | None:
        handle, offset, _ = location
        if self._copies is None or self._copies[0] is not handle:
            self._copies = handle, read_copies(handle.path, handle.salt)
        return self._copies[1].get(offset)

    def write_entry(self, entry: Entry) -> bool:
        group, index, term, kind, payload = entry
        fault = Fault(group, index, term)
        location = self.locate(fault)
        if location is None or location[2] != len(payload):
            return False
        # The start of the segment is a valid lower bound for the start of the batch (see ``format``).
        batch = fmt.SEGMENT_HEADER_BYTES
        header = fmt.Header(fmt.ENTRY, kind, group, index, term, len(payload), batch, crc32(payload))
        self.write(fault, location, header, payload)
        return True

    def write(self, fault: Fault, location: RecordLocation, header: fmt.Header, payload: bytes) -> None:
        handle, offset, _ = location
        buffers = fmt.repack_header(header, handle.salt + offset), payload
        self._writes.setdefault(handle, []).append((fault, offset, buffers))


def _verify_bytes(handle: SegmentHandle, number: int, size: int) -> Generator[int, None, bool]:
    """Verify every checksum in the first ``size`` bytes of a segment, and stop at the first failure."""
    _drop_page_cache(handle.fd, size)
    if os.pread(handle.fd, fmt.SEGMENT_HEADER_BYTES, 0) != fmt.pack_segment_header(number, handle.salt):
        return False
    offset = fmt.SEGMENT_HEADER_BYTES
    while offset < size:
        start = offset
        data = os.pread(handle.fd, STEP_BYTES, offset)
        while offset < size and (offset == start or offset - start + fmt.HEADER_BYTES <= len(data)):
            header = fmt.unpack_header(data, offset - start, handle.salt + offset)
            if header is None:
                return False
            first = offset - start + fmt.HEADER_BYTES
            crc = crc32(data[first : first + header.length])
            offset = start + first + header.length
            for chunk_start in range(start + len(data), offset, STEP_BYTES):
                crc = crc32(os.pread(handle.fd, min(STEP_BYTES, offset - chunk_start), chunk_start), crc)
            if crc != header.payload_crc:
                return False
        yield offset - start
    _drop_page_cache(handle.fd, size)
    return True


def _verify_copies(handle: SegmentHandle, size: int) -> Generator[int, None, bool]:
    """Return whether the copy file of a sealed segment of ``size`` bytes has an intact item for every record."""
    covered = fmt.SEGMENT_HEADER_BYTES
    step_bytes = 0
    for _, (header, payload) in iter_copies(handle.path, handle.salt):
        if payload or not header.length or header.type == fmt.BATCH:
            covered += fmt.HEADER_BYTES + header.length
        step_bytes += fmt.HEADER_BYTES + len(payload)
        if step_bytes >= STEP_BYTES:
            yield step_bytes
            step_bytes = 0
    return covered >= size


def _drop_page_cache(fd: int, size: int) -> None:
    """Make reads come from the disk, whose damage the page cache would hide."""
    os.posix_fadvise(fd, 0, size, os.POSIX_FADV_DONTNEED)
