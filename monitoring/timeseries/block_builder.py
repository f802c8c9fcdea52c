"""Accumulates one subject's per-second metric values into a block for storage.

An age metric (such as the age of the oldest message) is stored as the time at which it was zero, so that its
stored value stays constant as time passes.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Mapping
from typing import Final

from monitoring.timeseries.block import Grid
from monitoring.timeseries.metric import METRICS

AGE_METRICS: Final = tuple(name for name, metric in METRICS.items() if metric.is_age)
AGE_TOLERANCE: Final = 0.2
"""An age within this fraction of its expected value counts as unchanged. Reported ages are imprecise."""


def to_stored(values: Mapping[str, float], at: float, before: Mapping[str, float]) -> dict[str, float]:
    """Prepare ``values`` for storage by converting ages, which change every second, to start timestamps.

    A timestamp in ``before`` is reused if it is close to the new one.
    """
    stored = dict(values)
    for name in AGE_METRICS:
        age = stored.get(name)
        if age is None or age <= 0:
            continue
        since = at - age
        previous_since = before.get(name, 0.0)
        stored[name] = (
            previous_since
            if previous_since and abs(previous_since - since) <= max(1.5, AGE_TOLERANCE * age)
            else since
        )
    return stored


def from_stored(name: str, stored: float, at: float) -> float:
    """Return a metric's value at time ``at``, converting a stored start timestamp back to an age."""
    if stored > 0 and METRICS[name].is_age:
        return max(0.0, at - stored)
    return stored


class BlockBuilder:
    """Accumulates one subject's metrics, one value per second. ``before`` holds the values before ``start``."""

    __slots__ = ("_before", "_columns", "_now", "start")

    def __init__(self, start: int, before: Mapping[str, float]) -> None:
        self.start = start
        self._before = dict(before)
        self._now = dict(before)
        self._columns: dict[str, array[float]] = {}
        """The per-second values of each metric that has changed. An array ends at the last change of its metric."""

    def put(self, at: int, stored: Mapping[str, float]) -> None:
        """Record the subject's metric values, which apply from the Unix time ``at`` until the next call."""
        slot = at - self.start
        for name in stored.keys() | self._now.keys():
            value = stored.get(name, math.nan)
            current = self._now.get(name, math.nan)
            if value == current or (math.isnan(value) and math.isnan(current)):
                continue
            column = self._columns.get(name)
            if column is None:
                column = self._columns[name] = array("d", [self._before.get(name, math.nan)]) * slot
            else:
                column.extend(array("d", [current]) * (slot - len(column)))
            if len(column) > slot:
                column[slot] = value  # A second sample within the same second.
            else:
                column.append(value)
        self._now = dict(stored)

    @property
    def has_changes(self) -> bool:
        """True if any value has changed since the start."""
        return bool(self._columns)

    def grid(self, end: int) -> Grid:
        """Return the accumulated values up to the Unix time ``end`` (exclusive)."""
        slots = end - self.start
        grid = Grid(self.start, 1, slots)
        for name in self._before.keys() | self._columns.keys():
            column = self._columns.get(name)
            if column is None:
                column = array("d", [self._before[name]]) * slots
            elif len(column) < slots:
                column = column + array("d", [self._now.get(name, math.nan)]) * (slots - len(column))
            if name in AGE_METRICS and any(value > 0 for value in column):
                column = array(
                    "d", [from_stored(name, value, self.start + slot) for slot, value in enumerate(column)]
                )
            grid.means[name] = array("f", column[:slots])
        return grid
