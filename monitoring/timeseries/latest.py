"""Encodes the latest metrics of all nodes or queues as one array per metric, so that zeros compress well."""

from __future__ import annotations

import json
import math
import struct
import zlib
from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from brokers.text.json_input import load_json
from monitoring.timeseries.block_builder import AGE_METRICS, from_stored
from monitoring.timeseries.metric import BY_CODE, METRICS

_COLUMN_HEADER: Final = struct.Struct("<BI")
"""The header before each metric's array: the metric code and the number of values."""

Packed = bytes | memoryview


class Columns:
    """The latest metrics of all subjects of one kind (such as all queues), held as one array per metric."""

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}
        self._names: list[str] = []
        self._columns: dict[str, array[float]] = {}
        self.has_new_names = True
        """True if subjects were added or removed since the last ``pack_names`` call."""

    def put(self, name: str, values: Mapping[str, float]) -> None:
        """Replace all values of the subject ``name``."""
        index = self._indexes.get(name)
        if index is None:
            index = self._indexes[name] = len(self._names)
            self._names.append(name)
            for column in self._columns.values():
                column.append(math.nan)
            self.has_new_names = True
        for metric, column in self._columns.items():
            column[index] = values.get(metric, math.nan)
        for metric in values.keys() - self._columns.keys():
            column = self._columns[metric] = array("d", [math.nan]) * len(self._names)
            column[index] = values[metric]

    def remove(self, name: str) -> None:
        index = self._indexes.pop(name, None)
        if index is None:
            return
        last = self._names.pop()
        for column in self._columns.values():
            value = column.pop()
            if last != name:
                column[index] = value
        if last != name:
            self._names[index] = last
            self._indexes[last] = index
        self.has_new_names = True

    def __len__(self) -> int:
        return len(self._names)

    def known_values(self, metric: str) -> Sequence[float]:
        """Return the values of ``metric`` for all subjects that have one."""
        column = self._columns.get(metric, ())
        # Any NaN makes the sum NaN, so the common case needs no filtering.
        return [value for value in column if not math.isnan(value)] if math.isnan(sum(column)) else column

    def pack_names(self) -> bytes:
        """Encode the subject names in column order, and reset ``has_new_names``."""
        self.has_new_names = False
        return pack_names(self._names)

    def pack(self) -> bytes:
        """Compress the latest metric values of all subjects for storage."""
        return pack(self._columns)


def pack_names(names: Iterable[str]) -> bytes:
    """Encode subject names as compressed JSON."""
    return zlib.compress(json.dumps(list(names), ensure_ascii=False).encode(), 1)


def unpack_names(data: Packed) -> list[str]:
    """Decode subject names from compressed JSON."""
    return list(load_json(zlib.decompress(data))) if data else []


def pack(columns: Mapping[str, array[float]]) -> bytes:
    """Compress one array of values per metric into the format that ``unpack`` reads."""
    parts: list[bytes] = []
    for metric, column in columns.items():
        parts += (_COLUMN_HEADER.pack(METRICS[metric].code, len(column)), column.tobytes())
    return zlib.compress(b"".join(parts), 1)


def unpack(
    names: Packed, data: Packed, metrics: Collection[str] | None = None
) -> dict[str, dict[str, float]]:
    """Return subject name -> metric -> value, optionally only for ``metrics``."""
    subjects = unpack_names(names)
    by_subject: dict[str, dict[str, float]] = {name: {} for name in subjects}
    rows = list(by_subject.values())
    raw = memoryview(zlib.decompress(data)) if data else memoryview(b"")
    offset = 0
    while offset < len(raw):
        code, count = _COLUMN_HEADER.unpack_from(raw, offset)
        offset += _COLUMN_HEADER.size
        metric = BY_CODE.get(code)
        if metric is not None and (metrics is None or metric.name in metrics):
            name = metric.name
            for row, value in zip(rows, raw[offset : offset + 8 * count].cast("d"), strict=True):
                if value == value:  # Skip NaN, which means unknown.
                    row[name] = value
        offset += 8 * count
    return by_subject


def resolve_ages(by_subject: dict[str, dict[str, float]], at: float) -> dict[str, dict[str, float]]:
    """Convert stored start times (see ``block_builder.to_stored``) to ages at time ``at``, in place."""
    for values in by_subject.values():
        for name in AGE_METRICS:
            if name in values:
                values[name] = from_stored(name, values[name], at)
    return by_subject
