"""The index file (sidecar) of a closed segment, ``00000001.idx``: a memory-mapped ``SegmentTable``.

The index is derived data. A scan rebuilds it if it is missing, corrupt, or does not match the segment's
salt or size. The layout is big-endian::

    8s magic | u32 version | u32 number | u32 salt | u64 size of the segment | u32 groups | u32 runs
    u32 terms | u32 configs | u32 locations | u32 listed | u32 crc32 of the file without this field
    groups, ascending: u64 group | u8 flags | u64 damaged from | u64 truncated from | u64 term | u64 vote
                       u64 snapshot index | u64 term | u64 keep_from | u32 offset | u32 length
                       u32 first run | u32 runs | u32 first term | u32 terms
                       u32 first config | u32 configs
    runs:              u64 first index | u32 count | u32 first location
    terms:             u64 first index | u64 term
    configs:           u64 index
    locations:         u32 offset | u32 payload length
    listed:            u32 segment number
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from array import array
from pathlib import Path

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage.disk import find_unreadable_blocks
from brokers.embedded.engine.storage.table import GroupSummary, SegmentTable, SnapshotLocation

MAGIC = b"MQCIDX\r\n"
VERSION = 1

_REMOVED = 1
_REPAIRED = 2
_TRUNCATED = 4
_HARD_STATE = 8
_SNAPSHOT = 16
_DAMAGED = 32
_HEAD = struct.Struct(">8sIIIQIIIIII")
_CRC = struct.Struct(">I")
_GROUP = struct.Struct(">QBQQQQQQQIIIIIIII")
_RUN = struct.Struct(">QII")
_TERM = struct.Struct(">QQ")
_LOCATION = struct.Struct(">II")
_KEY = struct.Struct(">Q")


def pack_sidecar(table: SegmentTable, number: int, salt: int, size: int) -> bytes:
    """Serialize the index of a segment of ``size`` bytes."""
    groups: list[bytes] = []
    runs: list[bytes] = []
    terms: list[bytes] = []
    configs: list[bytes] = []
    offsets = array("I")
    lengths = array("I")
    for group in table.groups():
        group_table = table.tables[group]
        flags = (_REMOVED if group_table.is_removed else 0) | (_REPAIRED if group_table.is_repaired else 0)
        term = vote = 0
        if group_table.hard_state is not None:
            flags |= _HARD_STATE
            term, vote = group_table.hard_state
        snapshot = SnapshotLocation(0, 0, 0, 0, 0)
        if group_table.snapshot is not None:
            flags |= _SNAPSHOT
            snapshot = group_table.snapshot
        if group_table.truncated_from is not None:
            flags |= _TRUNCATED
        if group_table.damaged_from is not None:
            flags |= _DAMAGED
        groups.append(
            _GROUP.pack(
                group, flags, group_table.damaged_from or 0, group_table.truncated_from or 0, term, vote, *snapshot,
                len(runs), len(group_table.runs), len(terms), len(group_table.terms),
                len(configs), len(group_table.config_indexes),
            )
        )  # fmt: skip
        terms.extend(_TERM.pack(*item) for item in group_table.terms)
        configs.extend(map(_KEY.pack, group_table.config_indexes))
        for run in group_table.runs:
            runs.append(_RUN.pack(run.first, len(run.offsets), len(offsets)))
            offsets.extend(run.offsets)
            lengths.extend(run.lengths)
    # Confirms wait for this, and a segment can have several hundred thousand entries: create no object for each.
    locations = offsets + lengths
    locations[0::2] = offsets
    locations[1::2] = lengths
    if sys.byteorder == "little":
        locations.byteswap()
    listed = [_CRC.pack(item) for item in table.listed_segments or []]
    counts = len(groups), len(runs), len(terms), len(configs), len(offsets), len(listed)
    head = _HEAD.pack(MAGIC, VERSION, number, salt, size, *counts)
    body = b"".join(groups + runs + terms + configs + [locations.tobytes()] + listed)
    return head + _CRC.pack(crc32(body, crc32(head))) + body


class Sidecar:
    """A memory-mapped index file. Implements ``Index``."""

    def __init__(self, data: mmap.mmap | bytes) -> None:
        self._data = data
        _, _, _, self.salt, self.size, self._count, *counts = _HEAD.unpack_from(data)
        runs, terms, configs, locations, listed = counts
        self._groups = _HEAD.size + _CRC.size
        self._runs = self._groups + self._count * _GROUP.size
        self._terms = self._runs + runs * _RUN.size
        self._configs = self._terms + terms * _TERM.size
        self._locations = self._configs + configs * _KEY.size
        self._segment_list_offset = self._locations + locations * _LOCATION.size
        self._end = self._segment_list_offset + listed * _CRC.size

    @classmethod
    def open(cls, path: Path, number: int) -> Sidecar | None:
        """Map the index of segment ``number``. Return None if it is missing, corrupt or of another version."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            size = os.fstat(fd).st_size
            if size < _HEAD.size + _CRC.size or find_unreadable_blocks(fd, 0, size):
                return None
            data = mmap.mmap(fd, 0, access=mmap.ACCESS_READ)
        finally:
            os.close(fd)
        start = _HEAD.size + _CRC.size
        with memoryview(data) as view:
            crc = crc32(view[start:], crc32(view[: _HEAD.size]))
        if _CRC.unpack_from(data, _HEAD.size)[0] != crc:
            return None
        magic, version, stored_number, *_ = _HEAD.unpack_from(data)
        if magic != MAGIC or stored_number != number or version != VERSION:
            return None
        sidecar = cls(data)
        return sidecar if sidecar._end == len(data) else None

    @property
    def listed_segments(self) -> list[int] | None:
        """The last segment list written in this segment, if any."""
        numbers = [item for (item,) in _CRC.iter_unpack(self._data[self._segment_list_offset : self._end])]
        return numbers or None

    def groups(self) -> list[int]:
        step = _GROUP.size
        return [_KEY.unpack_from(self._data, offset)[0] for offset in range(self._groups, self._runs, step)]

    def contains_group(self, group: int) -> bool:
        return self._find_group(group) is not None

    def summary(self, group: int) -> GroupSummary:
        row = self._find_group(group)
        if row is None:
            raise KeyError(group)
        _, flags, damaged_from, truncated_from, term, vote, *rest = row
        snapshot = SnapshotLocation(*rest[:5])
        first_run, runs, first_term, terms, first_config, configs = rest[5:]
        return GroupSummary(
            group,
            bool(flags & _REMOVED),
            bool(flags & _REPAIRED),
            damaged_from if flags & _DAMAGED else None,
            truncated_from if flags & _TRUNCATED else None,
            (term, vote) if flags & _HARD_STATE else None,
            snapshot if flags & _SNAPSHOT else None,
            [(first, first + count - 1) for first, count, _ in self._run_items(first_run, runs)],
            [
                (first, value)
                for first, value in _TERM.iter_unpack(self._slice(self._terms, first_term, terms, _TERM.size))
            ],
            [
                index
                for (index,) in _KEY.iter_unpack(self._slice(self._configs, first_config, configs, _KEY.size))
            ],
        )

    def locate(self, group: int, index: int) -> tuple[int, int]:
        row = self._find_group(group)
        if row is None:
            raise KeyError(group)
        first_run = row[11]
        runs = row[12]
        for first, count, first_location in self._run_items(first_run, runs):
            if first <= index < first + count:
                position = self._locations + (first_location + index - first) * _LOCATION.size
                offset, length = _LOCATION.unpack_from(self._data, position)
                return offset, length
        raise KeyError(index)

    def locate_range(self, group: int, first: int, last: int) -> tuple[array[int], array[int]]:
        row = self._find_group(group)
        locations = array("I")
        for start, count, first_location in self._run_items(*row[11:13]) if row else ():
            low, high = max(first, start), min(last + 1, start + count)
            if low < high:
                locations.frombytes(
                    self._slice(self._locations, first_location + low - start, high - low, _LOCATION.size)
                )
        if sys.byteorder == "little":
            locations.byteswap()
        return locations[0::2], locations[1::2]

    def _slice(self, base: int, start: int, count: int, step: int) -> bytes:
        return self._data[base + start * step : base + (start + count) * step]

    def _run_items(self, start: int, count: int) -> list[tuple[int, int, int]]:
        return list(_RUN.iter_unpack(self._slice(self._runs, start, count, _RUN.size)))

    def _find_group(self, group: int) -> tuple[int, ...] | None:
        low, high = 0, self._count
        while low < high:
            middle = (low + high) // 2
            offset = self._groups + middle * _GROUP.size
            (key,) = _KEY.unpack_from(self._data, offset)
            if key == group:
                return _GROUP.unpack_from(self._data, offset)
            if key < group:
                low = middle + 1
            else:
                high = middle
        return None
