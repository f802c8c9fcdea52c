"""Read committed entries without the log's lock, also in another process."""

from __future__ import annotations

import errno
import os
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, repeat, takewhile
from operator import add, eq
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
MAX_SKIPPED_BYTES: Final = 4096
"""Reading this many unneeded bytes costs about as much as another system call."""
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

    def read(self, indexes: Sequence[int], max_bytes: int = 0) -> Sequence[bytes | memoryview]:
        """Return the payloads of some leading ``indexes``: the first, and more while they fit ``max_bytes``.

        The result ends before an entry that is damaged or not in the view, so it is empty if the first one is.
        """
        if indexes[0] in self.payloads:
            cached = [self.payloads[index] for index in takewhile(self.payloads.__contains__, indexes)]
            return cached[: _count_fitting(list(map(len, cached)), max_bytes)]
        part = next((part for part in self.slices if indexes[0] in part.indexes), None)
        if part is None:
            return []
        first = part.indexes.start
        end = part.indexes.stop
        if min(indexes) < first or max(indexes) >= end:
            indexes = list(takewhile(part.indexes.__contains__, indexes))
        lengths = [part.lengths[index - first] for index in indexes]
        del lengths[_count_fitting(lengths, max_bytes) :]
        offsets = [part.offsets[index - first] for index in indexes[: len(lengths)]]
        data, starts = _read_records(self.descriptors[part.file], offsets, lengths)
        payloads = [
            data[start + HEADER_BYTES : start + HEADER_BYTES + length]
            for start, length in zip(starts, lengths, strict=False)
        ]
        expected = zip(map(crc32, payloads), repeat(self.group), indexes, strict=False)
        is_intact = bytes(map(eq, map(_IDENTITY.unpack_from, repeat(data), starts), expected, strict=False))
        return payloads[: is_intact.index(0)] if 0 in is_intact else payloads


def _count_fitting(lengths: list[int], max_bytes: int) -> int:
    if sum(lengths) <= max_bytes:
        return len(lengths)
    return max(1, bisect_right(list(accumulate(lengths)), max_bytes))


def _read_records(descriptor: int, offsets: list[int], lengths: list[int]) -> tuple[memoryview, list[int]]:
    """Return data with the leading records that are readable, and the start of each one in it."""
    low = min(offsets)
    size = max(map(add, offsets, lengths, strict=True)) + HEADER_BYTES - low
    if size <= sum(lengths) + MAX_SKIPPED_BYTES * len(lengths) and (data := _read(descriptor, size, low)):
        return memoryview(data), [offset - low for offset in offsets]
    records = []
    for offset, length in zip(offsets, lengths, strict=True):
        if not (record := _read(descriptor, HEADER_BYTES + length, offset)):
            break
        records.append(record)
    return memoryview(b"".join(records)), [0, *accumulate(map(len, records))][:-1]


def _read(descriptor: int, size: int, offset: int) -> bytes:
    """Return ``size`` bytes, or none if the disk or the file's length prevents that."""
    try:
        data = os.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""
    return data if len(data) == size else b""
