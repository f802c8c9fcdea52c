"""The in-memory representation of a log segment: its file and its index.

Closed segments are opened on demand and held in an LRU cache. A reader holds a reference to the
``SegmentHandle``, so a segment stays readable even if it is deleted or compacted during the read. The descriptor
is closed when the last reference is dropped.
"""

from __future__ import annotations

import os
from collections import OrderedDict
from pathlib import Path
from weakref import WeakSet

from brokers.embedded.engine.storage.copies import read_copies
from brokers.embedded.engine.storage.disk import read_file
from brokers.embedded.engine.storage.scan import scan
from brokers.embedded.engine.storage.sidecar import Sidecar
from brokers.embedded.engine.storage.table import Index, SegmentTable

SUSPECT_SUFFIX = ".suspect"
"""Suffix of the empty file that marks a segment in which damage was found (see ``repair``)."""
ID_INDEX_SUFFIX = ".ids"


def log_path(folder: Path, number: int) -> Path:
    return folder / f"{number:08d}.log"


def sidecar_path(folder: Path, number: int) -> Path:
    """Return the path of the index file of segment ``number``."""
    return folder / f"{number:08d}.idx"


def id_index_path(folder: Path, number: int, salt: int) -> Path:
    """Return the path of a segment's identifier index (see ``id_index``). A compacted segment has another one."""
    return folder / f"{number:08d}.{salt:08x}{ID_INDEX_SUFFIX}"


class SegmentHandle:
    """The file descriptor and index of an open segment. The file is closed when the last reference is dropped."""

    __slots__ = ("__weakref__", "fd", "index", "path", "salt")

    def __init__(self, path: Path, fd: int, salt: int, index: Index) -> None:
        self.path = path
        self.fd = fd
        self.salt = salt
        self.index = index

    def __del__(self) -> None:
        os.close(self.fd)


class Segment:
    """One segment of the log."""

    def __init__(self, number: int, path: Path, salt: int, size: int, table: SegmentTable | None) -> None:
        self.number = number
        self.path = path
        self.salt = salt
        self.size = size
        """Bytes written so far."""
        self.table = table
        """The in-memory index, used for the active segment and for segments without a usable index file."""
        self.handle: SegmentHandle | None = None
        """Pins the open file while the segment is active, or while compaction replaces its file."""
        self.readers = WeakSet[SegmentHandle]()
        """All live handles. While any exists, the file must not be reused for a new segment."""
        self.live_spans = 0
        """The number of entry ranges, across all groups, that are still needed."""
        self.release_count = 0
        """Incremented whenever entries in this segment are released, so that the compactor rescans it."""
        self.removed_groups: set[int] = set()
        """Groups with a ``REMOVED`` record in this segment."""
        self.truncated_groups: set[int] = set()
        """Groups with a truncation recorded in this segment."""
        self.repaired_groups: set[int] = set()
        """Groups with a ``REPAIRED`` record in this segment."""
        self.has_unidentified_loss = False
        """True if corruption has destroyed records of this segment that cannot be identified."""

    @property
    def id_index_path(self) -> Path:
        return id_index_path(self.path.parent, self.number, self.salt)

    def create_handle(self, fd: int, index: Index) -> SegmentHandle:
        """Wrap ``fd`` in a handle that takes ownership of it, and track the handle in ``readers``."""
        handle = SegmentHandle(self.path, fd, self.salt, index)
        self.readers.add(handle)
        return handle


class OpenSegments:
    """An LRU cache of handles for closed segments. Callers must hold the catalog's lock."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._open: OrderedDict[int, SegmentHandle] = OrderedDict()

    def get(self, segment: Segment) -> SegmentHandle:
        """Return the segment's handle, opening the file if necessary.

        If the index file has become corrupt since startup, the index is rebuilt by a scan. Raise ``OSError``
        if the segment cannot be opened.
        """
        if segment.handle is not None:
            return segment.handle
        handle = self._open.get(segment.number)
        if handle is not None:
            self._open.move_to_end(segment.number)
            return handle
        # A deleted file is created again, so that its records are damaged like any others and can be repaired.
        fd = os.open(segment.path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            index = self._load_index(segment)
        except BaseException:
            os.close(fd)
            raise
        handle = self._open[segment.number] = segment.create_handle(fd, index)
        if len(self._open) > self._limit:
            self._open.popitem(last=False)
        return handle

    @staticmethod
    def _load_index(segment: Segment) -> Index:
        if segment.table is not None:
            return segment.table
        sidecar = Sidecar.open(segment.path.with_suffix(".idx"), segment.number)
        if sidecar is not None and sidecar.salt == segment.salt:
            return sidecar
        data = read_file(segment.path).ljust(segment.size, b"\0")
        result = scan(data, segment.path, segment.salt, read_copies(segment.path, segment.salt), last=False)
        segment.table = result.table
        segment.has_unidentified_loss |= bool(result.losses)
        return result.table

    def resize(self, limit: int) -> None:
        self._limit = limit
        while len(self._open) > limit:
            self._open.popitem(last=False)

    def drop(self, number: int) -> None:
        """Evict the handle of a segment that was deleted or compacted."""
        self._open.pop(number, None)

    def clear(self) -> None:
        self._open.clear()
