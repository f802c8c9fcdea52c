"""Free the space of deleted segments in small steps, so that no sync waits for it.

Freeing a whole segment can block the device for tens of milliseconds, whichever thread does it. A deleted file
therefore stays open and is truncated step by step. It has no name, so recovery never sees it, and the kernel
frees the rest when the process ends. See docs/design/storage.md#log-reclamation.
"""

from __future__ import annotations

import fcntl
import logging
import os
import resource
import signal
from collections.abc import Sized
from typing import Final
from weakref import WeakSet

from brokers.embedded.engine.storage.copies import copy_path
from brokers.embedded.engine.storage.segment import Segment

STEP_BYTES: Final = 128 << 10
"""The bytes that one step frees, in addition to those written since the last step."""
STEP_INTERVAL_S: Final = 0.05
MAX_WRITTEN_BYTES: Final = 2 << 20
"""A step is due early once this much has been written, so that the steps of a busy log stay small."""
MAX_DELETED_FILES: Final = 64
"""Maximum deleted files that are freed gradually. Further ones are freed at once, to bound the descriptors."""
MAX_DESCRIPTOR_FRACTION: Final = 0.01
"""The fraction of the file descriptor limit that deleted files may use. Connections may use most of the rest."""

_log = logging.getLogger(__name__)


class DeletedFiles:
    """The deleted files that still occupy disk space. Used only on the writer thread."""

    def __init__(self) -> None:
        self._files: dict[int, Sized] = {}
        """The remaining readers of each file, by descriptor."""
        self._sizes: dict[int, int] = {}
        self.size_bytes = 0
        """The space that is not freed yet. Other threads may read it."""
        self._written_bytes = 0
        self._step_at = 0.0

    @property
    def is_empty(self) -> bool:
        return not self._files

    def add(self, segment: Segment) -> None:
        """Open the files of a segment before they are deleted or replaced. They must get no further handles."""
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        for path in (segment.path, copy_path(segment.path), segment.id_index_path):
            if len(self._files) < min(MAX_DELETED_FILES, int(descriptors * MAX_DESCRIPTOR_FRACTION)):
                try:
                    size = path.stat().st_size
                    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
                except OSError as error:
                    _log.debug("cannot open %s, so its space is freed at once: %s", path, error)
                else:
                    self._files[fd] = WeakSet(segment.readers)
                    self._resize(fd, size)

    def shrink(self, written_bytes: int, now: float) -> None:
        """Count the bytes that the log has just written, and free some space if a step is due."""
        self._written_bytes += written_bytes
        if now < self._step_at and self._written_bytes < MAX_WRITTEN_BYTES:
            return
        budget_bytes = STEP_BYTES + self._written_bytes
        self._written_bytes = 0
        self._step_at = now + STEP_INTERVAL_S
        for fd in [fd for fd, readers in self._files.items() if not len(readers)]:
            size = self._sizes[fd]
            if size > budget_bytes and _truncate_if_unused(fd, size - budget_bytes):
                self._resize(fd, size - budget_bytes)
                return
            self._free(fd)
            budget_bytes -= size
            if budget_bytes <= 0:
                return

    def close(self) -> None:
        """Free all space now."""
        for fd in list(self._files):
            self._free(fd)

    def _resize(self, fd: int, size: int) -> None:
        self.size_bytes += size - self._sizes.get(fd, 0)
        self._sizes[fd] = size

    def _free(self, fd: int) -> None:
        self.size_bytes -= self._sizes.pop(fd)
        del self._files[fd]
        os.close(fd)


def _truncate_if_unused(fd: int, size: int) -> bool:
    """Truncate a file unless it is still readable, for example by a backup tool. Return True on success."""
    try:
        if os.fstat(fd).st_nlink:
            return False
        # The kernel refuses a write lease while the file is open or mapped elsewhere. It signals a conflict with
        # a granted lease, and the default signal would end the process.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        os.ftruncate(fd, size)
    except OSError as error:
        # The log no longer depends on this file, so the error must not stop the node.
        _log.debug("cannot truncate a deleted segment, so it is closed at once: %s", error)
        return False
    return True
