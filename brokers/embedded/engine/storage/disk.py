"""The log's system calls, isolated so that tests can inject I/O errors and simulate power loss."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from pathlib import Path

DISK_FULL_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
IOV_MAX = os.sysconf("SC_IOV_MAX") if hasattr(os, "sysconf") else 1024
BLOCK_BYTES = 4096
"""The unit in which the page cache reads and writes, and so the amount of data that one bad sector destroys."""
MAX_ERASED_BLOCKS = 64
"""More unreadable blocks indicate a disconnected or failed device, whose data must not be overwritten."""
PROBE_BYTES = 256 * BLOCK_BYTES


def _try_read(fd: int, size: int, offset: int) -> bytes | None:
    try:
        return os.pread(fd, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None


def _is_readable(fd: int, start: int, end: int) -> bool:
    data = _try_read(fd, end - start, start)
    return data is not None and len(data) == end - start  # A read stops early at a bad sector.


def find_unreadable_blocks(fd: int, start: int, end: int) -> list[int]:
    """Return the offsets of the unreadable blocks that overlap the bytes from ``start`` up to ``end``."""
    return [
        offset
        for probe in range(start - start % BLOCK_BYTES, end, PROBE_BYTES)
        if not _is_readable(fd, probe, min(end, probe + PROBE_BYTES))
        for offset in range(probe, min(end, probe + PROBE_BYTES), BLOCK_BYTES)
        if _try_read(fd, BLOCK_BYTES, offset) is None
    ]


def read_file(path: Path, max_bytes: int = sys.maxsize) -> bytes:
    """Return up to ``max_bytes`` of a file, with zeros in place of unreadable blocks."""
    with path.open("rb") as file:
        fd = file.fileno()
        size = min(max_bytes, os.fstat(fd).st_size)
        if (data := _try_read(fd, size, 0)) is not None and len(data) == size:
            return data
        blocks = (_try_read(fd, BLOCK_BYTES, offset) for offset in range(0, size, BLOCK_BYTES))
        return b"".join(block or bytes(BLOCK_BYTES) for block in blocks)[:size]


class Disk:
    """File system operations that modify the log. Every method raises ``OSError`` like its system call."""

    def open(self, path: Path, flags: int) -> int:
        """Open a file descriptor. New files get mode 600, because message bodies are confidential."""
        return os.open(path, flags | os.O_CLOEXEC, 0o600)

    def close(self, fd: int) -> None:
        os.close(fd)

    def write(self, fd: int, buffers: Sequence[bytes], offset: int) -> None:
        """Write all ``buffers`` at ``offset``, handling IOV_MAX and short writes. Does not sync."""
        start = 0
        while start < len(buffers):
            part = buffers[start : start + IOV_MAX]
            written = self.pwritev(fd, part, offset)
            offset += written
            if written == sum(map(len, part)):
                start += len(part)
                continue
            for buffer in part:
                if written < len(buffer):
                    break
                written -= len(buffer)
                start += 1
            if written:
                offset += self._write_remainder(fd, buffers[start], written, offset)
                start += 1

    def _write_remainder(self, fd: int, buffer: bytes, already_written: int, offset: int) -> int:
        view = memoryview(buffer)[already_written:]
        total = len(view)
        while view:
            written = self.pwritev(fd, (view,), offset)
            view = view[written:]
            offset += written
        return total

    def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        """Call ``pwritev`` once and return the number of bytes written, which may be fewer than requested."""
        return os.pwritev(fd, buffers, offset)

    def erase_unreadable(self, fd: int, start: int, end: int) -> None:
        """Zero the unreadable blocks in a byte range, which makes the drive replace their sectors.

        Until then, a write to a part of such a block fails, and reading it from a memory map raises SIGBUS.
        """
        offsets = find_unreadable_blocks(fd, start, end)
        size = os.fstat(fd).st_size
        if len(offsets) > MAX_ERASED_BLOCKS:
            raise OSError(errno.EIO, f"{len(offsets)} blocks of a log file are unreadable; check the disk")
        for offset in offsets:
            self.write(fd, (bytes(min(BLOCK_BYTES, size - offset)),), offset)

    def sync(self, fd: int, path: Path) -> None:
        """Call ``fdatasync`` to make the file's data, and the size needed to read it, durable."""
        os.fdatasync(fd)

    def sync_all(self, fd: int, path: Path) -> None:
        """Call ``fsync`` to make data and all metadata durable. Required after a truncation."""
        os.fsync(fd)

    def sync_folder(self, folder: Path) -> None:
        """Fsync ``folder`` to make file creations, renames and deletions durable.

        Syncing a file does not make its directory entry durable.
        """
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def allocate(self, fd: int, size: int) -> None:
        """Preallocate disk blocks for ``size`` bytes."""
        os.posix_fallocate(fd, 0, size)

    def truncate(self, fd: int, size: int) -> None:
        """Truncate the file to ``size`` bytes. The new size is durable only after ``sync_all``."""
        os.ftruncate(fd, size)

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file atomically. The rename is durable only after ``sync_folder``."""
        os.rename(old, new)

    def remove(self, path: Path) -> None:
        """Delete a file. The deletion is durable only after ``sync_folder``."""
        os.unlink(path)
