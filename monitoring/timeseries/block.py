"""Encodes and decodes a block: one subject's metrics for a time range.

A block has one column per metric and one row per time slot. A constant column is stored as a single value.
The other columns are byte-shuffled, so that similar values compress well, and then compressed.
"""

from __future__ import annotations

import math
import struct
import zlib
from array import array
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from monitoring.timeseries.metric import BY_CODE, METRICS, Metric

VERSION: Final = 1
_HEADER: Final = struct.Struct("<BHB")
"""The header of an encoded block: the format version, the number of time slots and the number of columns."""
_MEANS = 0
_WORST = 1
_CONSTANT = 2
_PRECISION_MASK: Final = 0xFFFFF000
"""Retains 12 of a float's 24 significant bits, for a relative error of at most 1/2,048."""
_COMPRESSION_LEVEL: Final = 6


@dataclass(slots=True)
class Grid:
    """A decoded block of metrics history for one subject, such as a queue.

    Values are at the Unix times ``start``, ``start + step`` and so on. NaN is unknown. ``worst`` holds the maximum
    or minimum per step for the metrics in ``means``. If a metric has no entry there, each mean is a single sample.
    """

    start: int
    step: int
    slots: int
    means: dict[str, array[float]] = field(default_factory=dict)
    worst: dict[str, array[float]] = field(default_factory=dict)

    @property
    def end(self) -> int:
        """The end time (exclusive)."""
        return self.start + self.step * self.slots


def encode(grid: Grid) -> bytes:
    """Compress one subject's metric values. The start time and step are omitted: the database row holds them."""
    column_headers = bytearray()
    constants = array("f")
    planes = bytearray()
    count = 0
    for kind, columns in ((_MEANS, grid.means), (_WORST, grid.worst)):
        for name, column in columns.items():
            metric = METRICS[name]
            if kind == _WORST and column.tobytes() == grid.means[name].tobytes():
                continue
            raw = _column_bytes(metric, column, exact=kind == _WORST or not grid.worst)
            if raw == raw[:4] * grid.slots:
                if math.isnan(column[0]):
                    continue  # An omitted column is read as unknown.
                column_headers += bytes((metric.code, kind | _CONSTANT))
                constants.frombytes(raw[:4])
            else:
                column_headers += bytes((metric.code, kind))
                planes += raw
            count += 1
    shuffled = b"".join(planes[byte::4] for byte in range(4))
    body = bytes(column_headers) + constants.tobytes() + shuffled
    return _HEADER.pack(VERSION, grid.slots, count) + zlib.compress(body, _COMPRESSION_LEVEL)


def decode(data: bytes | memoryview, start: int, step: int, metrics: Collection[str] | None = None) -> Grid:
    """Decode stored metric values, optionally only ``metrics``. Raises ``ValueError`` for an unknown version."""
    version, slots, count = _HEADER.unpack_from(data)
    if version != VERSION:
        raise ValueError(
            f"Cannot read block format version {version}; this release supports version {VERSION}"
        )
    body = zlib.decompress(memoryview(data)[_HEADER.size :])
    column_headers = [(body[2 * index], body[2 * index + 1]) for index in range(count)]
    constants = memoryview(body)[2 * count :]
    constant_count = sum(1 for _, kind in column_headers if kind & _CONSTANT)
    shuffled = constants[4 * constant_count :]
    length = len(shuffled) // 4
    planes = [shuffled[byte * length : (byte + 1) * length] for byte in range(4)]
    grid = Grid(start, step, slots)
    constant = column = 0
    for code, kind in column_headers:
        metric = BY_CODE.get(code)
        is_wanted = metric is not None and (metrics is None or metric.name in metrics)
        if kind & _CONSTANT:
            if is_wanted:
                values = array("f", constants[4 * constant : 4 * constant + 4].tobytes()) * slots
            constant += 1
        else:
            if is_wanted:
                raw = bytearray(4 * slots)
                for byte, plane in enumerate(planes):
                    raw[byte::4] = plane[column * slots : (column + 1) * slots]
                values = array("f", bytes(raw))
            column += 1
        if is_wanted and metric is not None:
            (grid.worst if kind & _WORST else grid.means)[metric.name] = values
    return grid


def _column_bytes(metric: Metric, column: array[float], *, exact: bool) -> bytes:
    raw = column.tobytes()
    if exact and not metric.is_approximate:
        return raw
    mask = int.from_bytes(_PRECISION_MASK.to_bytes(4, "little") * len(column), "little")
    return (int.from_bytes(raw, "little") & mask).to_bytes(len(raw), "little")
