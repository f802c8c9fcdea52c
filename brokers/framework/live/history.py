"""A compact in-memory history of recent queue metrics, used for charts."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator
from typing import Final, NamedTuple

WINDOW_S: Final = 300.0
"""The time range that a chart shows."""
SAMPLE_INTERVAL_S: Final = 2.0
SPARKLINE_POINTS: Final = 20
"""The number of points in a table row's sparkline."""
SPARKLINE_STEP_S: Final = WINDOW_S / SPARKLINE_POINTS


class Sample(NamedTuple):
    """Ready and unacked counts, and publish and deliver rates, at one time. NaN means unknown."""

    at: float
    ready: float
    unacked: float
    publish: float
    deliver: float

    @property
    def has_depth(self) -> bool:
        return not math.isnan(self.ready + self.unacked)


SAMPLE_FIELDS: Final = len(Sample._fields)


class RecentSamples:
    """Samples of one queue or of the whole cluster, oldest first.

    A sample is stored only when a value changes, and holds until the next one. An idle queue therefore needs
    only one sample, and a busy one about 3 KiB.
    """

    __slots__ = ("_values",)

    def __init__(self) -> None:
        self._values = array("f")

    def add(self, sample: Sample) -> None:
        """Append ``sample`` and drop samples outside the window. Times must not decrease."""
        values = self._values
        # Compare bytes, because NaN does not equal itself.
        if (
            len(values) >= SAMPLE_FIELDS
            and values[-SAMPLE_FIELDS + 1 :].tobytes() == array("f", sample[1:]).tobytes()
        ):
            return
        values.extend(sample)
        # Keep the newest sample before the window: it gives the value at the chart's left edge.
        drop = 0
        while len(values) - drop > SAMPLE_FIELDS and values[drop + SAMPLE_FIELDS] < sample.at - WINDOW_S:
            drop += SAMPLE_FIELDS
        if drop:
            del values[:drop]

    def __len__(self) -> int:
        return len(self._values) // SAMPLE_FIELDS

    def __iter__(self) -> Iterator[Sample]:
        values = self._values[:]  # copy, because the watcher thread may append concurrently
        for start in range(0, len(values), SAMPLE_FIELDS):
            yield Sample(*values[start : start + SAMPLE_FIELDS])

    def depths(self, now: float) -> tuple[int, ...]:
        """Return queue depths for a sparkline, oldest first, or an empty tuple if unknown.

        Points are aligned to fixed time buckets, the last of which contains ``now``. The sparkline of a quiet
        queue therefore rarely changes, and its row need not be rendered again.
        """
        samples = list(self)
        if not samples or not samples[-1].has_depth:
            return ()
        last = int(now / SPARKLINE_STEP_S)
        bucket_ends = [
            (last - SPARKLINE_POINTS + 2 + step) * SPARKLINE_STEP_S for step in range(SPARKLINE_POINTS)
        ]
        values = [0] * SPARKLINE_POINTS
        index = 0
        depth = 0
        first = 0
        for number, sample in enumerate(sample for sample in samples if sample.has_depth):
            while index < SPARKLINE_POINTS and bucket_ends[index] <= sample.at:
                values[index] = depth
                index += 1
            depth = int(sample.ready + sample.unacked)
            if not number:
                first = index
        values[index:] = [depth] * (SPARKLINE_POINTS - index)
        # Values before the first sample are unknown, so the sparkline starts there.
        known = values[first:]
        # Represent a flat line by two points, so that it does not change as time passes.
        return (depth, depth) if len(known) > 1 and known.count(depth) == len(known) else tuple(known)
