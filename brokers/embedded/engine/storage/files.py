"""Create, seal and delete segment files in an order that is crash-safe at every step.

The order is: write, fsync the file, rename it, fsync the directory. A segment under its final name therefore
had a valid header on disk, and an unreadable header means corruption, not an interrupted write.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Collection, Iterable
from pathlib import Path

from brokers.embedded.engine.storage import copies
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.batch import control_record, frame_batch
from brokers.embedded.engine.storage.disk import DISK_FULL_ERRNOS, Disk
from brokers.embedded.engine.storage.reserve import ReserveFile
from brokers.embedded.engine.storage.segment import SUSPECT_SUFFIX, Segment, log_path, sidecar_path
from brokers.embedded.engine.storage.sidecar import pack_sidecar
from brokers.embedded.engine.storage.table import SegmentTable

TEMP_SUFFIX = ".new"
"""Suffix of files that are still being written. Recovery deletes leftover files at startup."""

CHUNK_BYTES = 1 << 20


def write_file(disk: Disk, path: Path, data: bytes) -> None:
    """Write a file atomically. The caller must sync the directory to make the new name durable."""
    temp_path = path.with_name(path.name + TEMP_SUFFIX)
    fd = disk.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    try:
        disk.write(fd, (data,), 0)
        disk.sync_all(fd, temp_path)
    finally:
        disk.close(fd)
    # Rename only after the fsync, or a crash could leave a partial file under the final name.
    disk.rename(temp_path, path)


def write_sidecar(disk: Disk, folder: Path, segment: Segment, table: SegmentTable) -> bool:
    """Write a closed segment's index file. Return False if the disk is full.

    In that case the caller retains the index in memory.
    """
    path = sidecar_path(folder, segment.number)
    try:
        write_file(disk, path, pack_sidecar(table, segment.number, segment.salt, segment.size))
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        path.with_name(path.name + TEMP_SUFFIX).unlink(missing_ok=True)
        return False
    return True


def create_segment(
    disk: Disk, folder: Path, number: int, existing: Iterable[int], reserve: ReserveFile
) -> Segment:
    """Create the next log segment from the preallocated file (``reserve``), and sync the file and the directory.

    The first record lists ``existing`` and the new segment, so that recovery can detect a missing file.
    """
    # The reserve may be a recycled segment. A new salt invalidates all of its old record headers.
    salt = secrets.randbits(32)
    path = log_path(folder, number)
    fd = reserve.open()
    try:
        numbers = sorted({*existing, number})
        list_record = control_record(fmt.LIST, 0, payload=fmt.pack_segment_list(numbers))
        batch = frame_batch([list_record], fmt.SEGMENT_HEADER_BYTES, salt)
        disk.write(fd, (fmt.pack_segment_header(number, salt), *batch.buffers), 0)
        disk.sync_all(fd, reserve.path)
        reserve.rename_to(path)
        # The name must be durable before any record in this segment is reported as durable.
        disk.sync_folder(folder)
        copies.append_copies(disk, path, salt, copies.pack_batch_copies(batch), sync=False)
    except OSError:
        disk.close(fd)
        raise
    table = SegmentTable()
    table.listed_segments = numbers
    segment = Segment(number, path, salt, batch.end, table)
    segment.handle = segment.create_handle(fd, table)
    return segment


def seal_segment(disk: Disk, fd: int, path: Path, size: int, salt: int) -> int:
    """Append the ``END`` record at ``size``, truncate the file after it and fsync. Return the new size."""
    end = fmt.pack_end(size, salt)
    disk.write(fd, (end,), size)
    disk.truncate(fd, size + len(end))
    disk.sync_all(fd, path)
    items = [
        copies.pack_copy(size + at, end[at : at + fmt.HEADER_BYTES], b"") for at in (0, fmt.HEADER_BYTES)
    ]
    copies.append_copies(disk, path, salt, items, sync=True)
    return size + len(end)


def clear_tail(disk: Disk, fd: int, path: Path, size: int) -> None:
    """Zero everything after the first ``size`` bytes of a segment, then fsync.

    Zeroing retains the preallocated space, and prevents the remains of a torn batch from being read as part
    of the next batch.
    """
    for offset in range(size, os.fstat(fd).st_size, CHUNK_BYTES):
        chunk = os.pread(fd, CHUNK_BYTES, offset)
        if chunk.strip(b"\0"):
            disk.write(fd, (bytes(len(chunk)),), offset)
    disk.sync_all(fd, path)


def remove_segments(
    disk: Disk, folder: Path, numbers: Iterable[int], reserve: ReserveFile, in_use: Collection[int] = ()
) -> None:
    """Delete log segments and their index files, then sync the directory.

    A file may be reused as the next preallocated segment, unless it is ``in_use``: its readers would see it
    overwritten.
    """
    for number in numbers:
        path = log_path(folder, number)
        sidecar = sidecar_path(folder, number)
        for companion in (sidecar, copies.copy_path(path)):
            if companion.exists():
                disk.remove(companion)
        path.with_suffix(SUSPECT_SUFFIX).unlink(missing_ok=True)
        if path.exists() and (number in in_use or not reserve.recycle(path)):
            disk.remove(path)
    disk.sync_folder(folder)
