"""Read committed entries without the log's lock, also in another process."""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from struct import Struct
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.format import HEADER_BYTES
from brokers.embedded.engine.storage.segment import SegmentHandle

MAX_FILES: Final = 32
MAX_VIEW_BYTES: Final = 1 << 20
"""The memory of a view's locations and payloads. The last addition may exceed it."""
MAX_SLICE_ENTRIES: Final = 1 << 16
_IDENTITY: Final = Struct(">4xI8xQQ")
"""The payload's checksum, the group and the index in a record header."""


class SegmentSlice(NamedTuple):
    """The record offsets and payload lengths of consecutive entries in the view's file number ``file``."""

    file: int
    indexes: range
    offsets: array[int]
    lengths: array[int]


@dataclass
class LogView:
    """Some entries of a group. They stay readable if the log releases them or compacts their segments."""

    group: int
    slices: list[SegmentSlice] = field(default_factory=list)
    payloads: dict[int, bytes] = field(default_factory=dict)
    """The entries that are not on disk."""
    descriptors: list[int] = field(default_factory=list)
    handles: list[SegmentHandle] = field(default_factory=list)
    """The owners of ``descriptors``. While they exist, the log neither reuses nor truncates the files."""
    memory_bytes: int = 0

    @property
    def is_full(self) -> bool:
        return len(self.handles) >= MAX_FILES or self.memory_bytes >= MAX_VIEW_BYTES

    def add_payload(self, index: int, payload: bytes) -> None:
        self.payloads[index] = payload
        self.memory_bytes += len(payload)

    def add(self, catalog: Catalog, indexes: range) -> int:
        """Add the leading ``indexes``, which ascend or descend, and return their number. Skip missing entries."""
        with catalog.lock:
            state = catalog.groups.get(self.group)
            index = indexes[0]
            if state is None:
                return len(indexes)
            span = state.span_of(index)
            if span is None:
                if (entry := state.cached_entries.get(index)) is not None:
                    self.add_payload(index, entry.payload)
                return 1
            first, last = sorted((index, indexes[:MAX_SLICE_ENTRIES][-1]))
            added = range(max(first, span.first), min(last, span.last) + 1)
            handle = catalog.open_segments.get(catalog.segments[span.segment])
            offsets, lengths = handle.index.locate_range(self.group, added[0], added[-1])
        if len(offsets) == len(added):  # An index that was rebuilt after corruption can lack entries.
            if handle not in self.handles:
                self.handles.append(handle)
                self.descriptors.append(handle.fd)
            self.slices.append(SegmentSlice(self.handles.index(handle), added, offsets, lengths))
            self.memory_bytes += 2 * offsets.itemsize * len(added)
        return len(added)

    def read(self, indexes: Iterable[int]) -> Iterator[bytes | memoryview]:
        """Yield the payloads of ``indexes``, up to the first entry that is damaged or not in the view."""
        located = range(0)
        descriptor = -1
        offsets = lengths = array("I")
        for index in indexes:
            if index not in located:
                if index in self.payloads:
                    yield self.payloads[index]
                    continue
                if (part := next((part for part in self.slices if index in part.indexes), None)) is None:
                    return
                descriptor = self.descriptors[part.file]
                located, offsets, lengths = part[1:]
            slot = index - located.start
            try:
                record = os.pread(descriptor, HEADER_BYTES + lengths[slot], offsets[slot])
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                return
            payload = memoryview(record)[HEADER_BYTES:]
            if not payload or _IDENTITY.unpack_from(record) != (crc32(payload), self.group, index):
                return
            yield payload
