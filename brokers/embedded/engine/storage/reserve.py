"""A preallocated file for the next segment, so that the log can still be written on a full disk.

Freeing space requires writing records first: acknowledgments, purges and snapshots. They go into this file,
even if another process takes every byte that is freed. While a new reserve cannot be allocated, the file of a
deleted segment is recycled as the reserve.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from brokers.embedded.engine.storage.disk import Disk


class ReserveFile:
    """The preallocated file for the next log segment, with undefined contents. Used only on the writer thread."""

    def __init__(self, folder: Path, disk: Disk, size: int) -> None:
        self.path = folder / "reserve"
        self._disk = disk
        self.size = size
        """0 if preallocation is disabled or the file system does not support it."""
        self._allocated_bytes = self.path.stat().st_size if self.path.exists() else 0

    @property
    def is_incomplete(self) -> bool:
        """True if less than a full segment is allocated."""
        return self._allocated_bytes < self.size

    def fill(self) -> None:
        """Allocate the full size. If the disk is full, raise ``OSError`` and leave the file unchanged."""
        fd = self._disk.open(self.path, os.O_RDWR | os.O_CREAT)
        try:
            self._disk.allocate(fd, self.size)
            self._allocated_bytes = self.size
        except OSError as error:
            self._disk.truncate(fd, self._allocated_bytes)
            if error.errno != errno.EOPNOTSUPP:
                raise
            self.size = 0
        finally:
            self._disk.close(fd)

    def ensure_space(self) -> None:
        """Raise ``OSError`` if no space at all can be reserved for a new segment."""
        if self.is_incomplete and not self._allocated_bytes:
            self.fill()

    def open(self) -> int:
        """Open the file for use as a new segment. Raise ``OSError`` if the disk is full."""
        self.ensure_space()
        return self._disk.open(self.path, os.O_RDWR | os.O_CREAT)

    def rename_to(self, segment_path: Path) -> None:
        """Rename the file to a segment's path. The caller must sync the directory."""
        self._disk.rename(self.path, segment_path)
        self._allocated_bytes = 0

    def recycle(self, segment_path: Path) -> bool:
        """Reuse an obsolete segment's file as the preallocated file, if it is larger. Return whether it was reused.

        The caller must sync the directory.
        """
        usable_bytes = min(segment_path.stat().st_size, self.size)
        if usable_bytes <= self._allocated_bytes:
            return False
        if self.path.exists():
            self._disk.remove(self.path)
        self._disk.rename(segment_path, self.path)
        self._allocated_bytes = usable_bytes
        return True
