"""Histograms of latencies (in seconds) and message sizes (in bytes).

See docs/design/monitoring.md#statistics-of-the-broker.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Any, Final, Literal

Measure = Literal["time_in_queue", "processing_time", "confirm_latency", "message_size"]

_STEPS: Final = (
    10,
    11,
    12,
    13,
    14,
    15,
    16,
    18,
    20,
    22,
    25,
    27,
    30,
    33,
    36,
    40,
    45,
    50,
    55,
    60,
    65,
    70,
    80,
    90,
)
BUCKET_BOUNDS: Final = tuple(float(f"{step}e{exponent}") for exponent in range(-5, 8) for step in _STEPS)
"""The inclusive upper bounds, from 0.0001 to 900,000,000 and at most 15 % apart.

They are round numbers, so that a percentile is never on the wrong side of a threshold such as 30 s.
"""
WINDOW_S: Final = 60.0
"""Percentiles cover the values of at most this many seconds, and of at least half as many."""


def count_values[T](values: Sequence[T]) -> Iterable[tuple[T, int]]:
    """Return each distinct value with its count. The values of one batch are usually equal."""
    if values and values.count(values[0]) == len(values):
        return ((values[0], len(values)),)
    return Counter(values).items()


class Histogram(dict[int, list[Any]]):
    """Maps the index of each non-empty bucket to the count (an int) and the sum (a float) of its values."""

    __slots__ = ()

    def add(self, value: float, count: int = 1) -> None:
        """Record ``value`` for ``count`` messages. ``count`` must be positive."""
        index = bisect_left(BUCKET_BOUNDS, value)
        bucket = self.get(index)
        if bucket is None:
            self[index] = [count, float(value * count)]
        else:
            bucket[0] += count
            bucket[1] += value * count

    def add_all(self, values: Sequence[float]) -> None:
        for value, count in count_values(values):
            self.add(value, count)

    def merge(self, buckets: Iterable[tuple[int, Sequence[float]]]) -> None:
        """Add the items of another histogram."""
        for index, (count, total) in buckets:
            bucket = self.setdefault(index, [0, 0.0])
            bucket[0] += int(count)
            bucket[1] += total

    def summarize(self) -> dict[str, float] | None:
        """Return the ``count``, ``mean``, ``p50``, ``p95`` and ``p99``, or None if there are no values.

        A percentile is the mean of the bucket that holds its nearest rank, so a constant value is exact.
        """
        if not self:
            return None
        counts, totals = zip(*map(self.__getitem__, sorted(self)), strict=True)
        ranks = list(accumulate(counts))
        summary = {"count": ranks[-1], "mean": round(sum(totals) / ranks[-1], 5)}
        for percent in (50, 95, 99):
            at = bisect_left(ranks, ranks[-1] * percent / 100)
            summary[f"p{percent}"] = round(totals[at] / counts[at], 5)
        return summary


class PackedHistogram:
    """Stores merged histograms in a fifth of the memory of a ``Histogram``, which is faster for single values."""

    __slots__ = ("_counts", "_indexes", "_totals")

    def __init__(self) -> None:
        self._indexes = array("H")
        self._counts = array("Q")
        self._totals = array("d")

    def merge(self, buckets: Iterable[tuple[int, Sequence[float]]]) -> None:
        indexes = self._indexes
        counts = self._counts
        totals = self._totals
        for index, (count, total) in buckets:
            at = bisect_left(indexes, index)
            if at < len(indexes) and indexes[at] == index:
                counts[at] += int(count)
                totals[at] += total
            else:
                indexes.insert(at, index)
                counts.insert(at, int(count))
                totals.insert(at, total)

    def items(self) -> Iterable[tuple[int, Sequence[float]]]:
        return zip(self._indexes, zip(self._counts, self._totals, strict=True), strict=True)


class RecentHistogram[Generation: (Histogram, PackedHistogram)]:
    """The values of the last ``WINDOW_S``, in two generations. Times are monotonic seconds."""

    __slots__ = ("_current", "_expires_at", "_previous", "_previous_expires_at", "_rotates_at")

    def __init__(self, kind: type[Generation]) -> None:
        self._current: Generation = kind()
        self._previous: Generation = self._current
        self._expires_at = self._previous_expires_at = self._rotates_at = 0.0

    def current(self, now: float, processing_time_s: float = 0.0) -> Generation:
        """Return the histogram to which values are added at the time ``now``.

        It is retained for at least twice ``processing_time_s``. A consumer that needs minutes for each message
        would otherwise have no percentiles most of the time, and an alert on them would flap.
        """
        if now >= self._rotates_at:
            self._previous, self._current = self._current, type(self._current)()
            self._previous_expires_at = self._rotates_at + WINDOW_S / 2
            self._rotates_at = now + WINDOW_S / 2
            self._expires_at = now + WINDOW_S
        if now + 2 * processing_time_s > self._expires_at:
            self._expires_at = now + 2 * processing_time_s
        return self._current

    def summarize(self, now: float) -> dict[str, float] | None:
        """Return ``Histogram.summarize`` for the values that have not expired."""
        recent = Histogram()
        if now < self._previous_expires_at:
            recent.merge(self._previous.items())
        if now < self._expires_at:
            recent.merge(self._current.items())
        return recent.summarize()


class Measurements(dict[tuple[int, Measure], Histogram]):
    """The values that a node has measured for its clients and has not passed on to the queues' leaders yet.

    A key is the queue's Raft group ID and the measure. ``clock`` returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__()
        self.clock = clock

    def __missing__(self, key: tuple[int, Measure]) -> Histogram:
        histogram = self[key] = Histogram()
        return histogram
