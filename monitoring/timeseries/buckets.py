"""Resamples values of any resolution into equal time buckets, for charts, rules and downsampling."""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from typing import Final, NamedTuple

from monitoring.timeseries.block import Grid
from monitoring.timeseries.metric import METRICS

BUCKET_WIDTHS_S: Final = (
    1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400, 604_800,
)  # fmt: skip
"""The available intervals between chart points. Each is a multiple of the storage resolution used for it."""


def choose_bucket_width_s(span_s: float, max_buckets: int) -> int:
    """Return the shortest interval, in seconds, that divides ``span_s`` into at most ``max_buckets`` parts."""
    return next((width for width in BUCKET_WIDTHS_S if span_s <= width * max_buckets), BUCKET_WIDTHS_S[-1])


class Points(NamedTuple):
    """A time series, oldest first. None marks a gap.

    ``at`` holds the Unix time at which each interval starts. ``worst`` holds the extreme of each interval,
    which equals the value if the interval has a single sample.
    """

    at: Sequence[float]
    values: Sequence[float | None]
    worst: Sequence[float | None] = ()


class Buckets:
    """Computes the mean and extreme of one metric per time interval (bucket). Add data in chronological order."""

    def __init__(self, metric: str, start: int, width: int, count: int) -> None:
        self.start = start
        self.width = width
        self.count = count
        self._is_age = METRICS[metric].is_age
        self._extreme_of, initial_extreme = (
            (max, -math.inf) if METRICS[metric].worst == "max" else (min, math.inf)
        )
        self._sums = array("d", [0.0]) * count
        self._weights = array("d", [0.0]) * count
        self._worst = array("d", [initial_extreme]) * count

    @property
    def end(self) -> int:
        """The end time of the last bucket (exclusive)."""
        return self.start + self.width * self.count

    def add_column(
        self, means: array[float], worst: array[float], begin: int, step: int, low: int, high: int
    ) -> None:
        """Add the stored values (one per ``step`` from ``begin``) between the Unix times ``low`` and ``high``."""
        low, high = max(low, begin, self.start), min(high, begin + step * len(means), self.end)
        if step > self.width:
            for slot in range(max(0, (low - begin) // step), len(means)):
                at = begin + slot * step
                if at >= high:
                    break
                self._add_to_overlapping_buckets(means[slot], worst[slot], max(low, at), min(high, at + step))
            return
        at = low
        while at < high:
            bucket = (at - self.start) // self.width
            until = min(high, self.start + (bucket + 1) * self.width)
            first, last = (at - begin) // step, -((begin - until) // step)
            slot_values = means[first:last]
            total = sum(slot_values)
            if total == total:  # The sum is not NaN, so all values are known.
                self._add(bucket, total * step, len(slot_values) * step, self._extreme_of(worst[first:last]))
            else:
                for value, extreme in zip(slot_values, worst[first:last], strict=True):
                    if not math.isnan(value):
                        self._add(bucket, value * step, step, extreme)
            at = until

    def add_constant(self, value: float, at: float, low: int, high: int) -> None:
        """Fill the buckets from time ``low`` to ``high`` with ``value``. An age keeps growing from time ``at``."""
        low, high = max(low, self.start), min(high, self.end)
        if math.isnan(value) or low >= high:
            return
        if not self._is_age or value <= 0:
            self._add_to_overlapping_buckets(value, value, low, high)
            return
        while low < high:
            until = min(high, self.start + ((low - self.start) // self.width + 1) * self.width)
            # Use the age at the start of each second, as blocks do.
            first, last = max(0.0, value + low - at), max(0.0, value + until - 1 - at)
            self._add((low - self.start) // self.width, (first + last) / 2 * (until - low), until - low, last)
            low = until

    def _add_to_overlapping_buckets(self, value: float, extreme: float, low: int, high: int) -> None:
        if math.isnan(value):
            return
        while low < high:
            bucket = (low - self.start) // self.width
            until = min(high, self.start + (bucket + 1) * self.width)
            self._add(bucket, value * (until - low), until - low, extreme)
            low = until

    def _add(self, bucket: int, total: float, weight: float, extreme: float) -> None:
        self._sums[bucket] += total
        self._weights[bucket] += weight
        self._worst[bucket] = self._extreme_of(self._worst[bucket], extreme)

    def as_flags(self) -> list[bool]:
        """Return for each time bucket whether its mean is at least 0.5. Intended for 0/1 metrics."""
        return [
            weight > 0 and total >= weight / 2
            for total, weight in zip(self._sums, self._weights, strict=True)
        ]

    def points(self, at: Sequence[float], known: Sequence[bool] | None = None) -> Points:
        """Return the means and extremes, with None for buckets that are empty or not ``known``."""
        has_data = [
            weight > 0 and (known is None or known[bucket]) for bucket, weight in enumerate(self._weights)
        ]
        values = [
            total / weight if is_present else None
            for total, weight, is_present in zip(self._sums, self._weights, has_data, strict=True)
        ]
        worst = [
            extreme if is_present else None for extreme, is_present in zip(self._worst, has_data, strict=True)
        ]
        return Points(at, values, worst)


def fill(
    buckets: Buckets,
    metric: str,
    segments: Sequence[tuple[Grid, int, int]],
    before: tuple[float, float] | None,
    after: tuple[float, float] | None,
    *,
    carry_forward: bool,
) -> None:
    """Resample stored blocks into time buckets. With ``carry_forward``, gaps repeat the previous value.

    Each segment is a block and the time range in which it applies. ``before`` and ``after`` are (value, time)
    pairs from no later than the first and the last bucket.
    """
    last = before
    filled_until = buckets.start
    for grid, low, high in segments:
        means = grid.means.get(metric)
        if means is None:
            means = array("f", [math.nan]) * grid.slots
        begin = max(low, grid.start)
        if carry_forward and begin > filled_until:
            # A block starts with the value that applied before it.
            value, at = last if last is not None else (means[0], grid.start)
            buckets.add_constant(value, at, filled_until, begin)
        buckets.add_column(
            means, grid.worst.get(metric, means), grid.start, grid.step, max(low, filled_until), high
        )
        filled_until = max(filled_until, min(high, grid.end))
        last = means[-1], grid.end - grid.step
    if after is not None:
        until = int(after[1]) + 1
        if carry_forward and last is not None and last[1] < after[1]:
            buckets.add_constant(*last, filled_until, until - 1)
            filled_until = max(filled_until, until - 1)
        elif carry_forward and last is None:
            last = after
            buckets.add_constant(*after, filled_until, until)
            filled_until = until
        buckets.add_constant(*after, max(filled_until, until - 1), until)
    elif carry_forward and last is not None:
        buckets.add_constant(*last, filled_until, buckets.end)


def downsample(
    blocks: Sequence[Grid], start: int, length: int, step: int, *, carry_forward: bool = True
) -> Grid:
    """Merge one subject's chronological metric ``blocks`` into one of ``length`` seconds at resolution ``step``.

    Extremes are stored with the means, so that spikes are preserved. Gaps repeat the previous value if
    ``carry_forward`` is set, and are unknown otherwise.
    """
    grid = Grid(start, step, length // step)
    segments = [(block, start, grid.end) for block in blocks]
    for name in {name for block in blocks for name in block.means}:
        buckets = Buckets(name, start, step, grid.slots)
        fill(buckets, name, segments, None, None, carry_forward=carry_forward)
        _, *columns = buckets.points(())
        grid.means[name], grid.worst[name] = (
            array("f", [math.nan if value is None else value for value in column]) for column in columns
        )
    return grid
