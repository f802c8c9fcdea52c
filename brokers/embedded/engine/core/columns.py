"""Tables of numbers that are stored as one array per column.

A row takes 8 bytes per column. A tuple takes about six times as much, and a tuple that is retained for hours keeps
the allocator from releasing the pages around it. Use columns for every table that gains rows as time passes.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable


def interleave(*columns: Iterable[int]) -> array[int]:
    """Interleave integer sequences of equal length into one row-major array."""
    arrays = [array("Q", column) for column in columns]
    rows = array("Q", bytes(8 * len(arrays) * len(arrays[0])))
    for column_index, column in enumerate(arrays):
        rows[column_index :: len(arrays)] = column
    return rows


def drop_first(count: int, *columns: array[int]) -> None:
    """Delete the first ``count`` rows, or none if ``count`` is negative."""
    if count > 0:
        for column in columns:
            del column[:count]


def downsample(max_rows: int, *columns: array[int] | array[float]) -> None:
    """Reduce a table that exceeds ``max_rows``: drop every second row of the older half, but keep the first."""
    if len(columns[0]) > max_rows:
        for column in columns:
            del column[1 : max_rows // 2 : 2]
