"""Combines the latencies and message sizes that all nodes have measured for a queue, at its leader."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Mapping, Sequence

from brokers.embedded.engine.control.rows import EXPORTED_BOUNDS, BucketCounts, Percentiles
from brokers.embedded.engine.core.histograms import BUCKET_BOUNDS, Measure, PackedHistogram, RecentHistogram

Buckets = Collection[tuple[int, Sequence[float]]]
"""The items of a ``Histogram``."""

SUMMARY_INTERVAL_S = 1.0
"""Minimum time between two computations of a queue's percentiles."""
_EXPORTED_INDEXES = {
    measure: [*(bisect_left(bounds, bound) for bound in BUCKET_BOUNDS), len(bounds)]
    for measure, bounds in EXPORTED_BOUNDS.items()
}
"""For each measure, the exported bucket that contains each bucket of a ``Histogram``."""


def add_to_totals(
    totals: Mapping[str, BucketCounts], measure: Measure, buckets: Buckets
) -> dict[str, BucketCounts]:
    """Return a copy of ``totals``, which has a histogram for each measure, with ``buckets`` added."""
    indexes = _EXPORTED_INDEXES[measure]
    before = totals.get(measure) or BucketCounts((0,) * (indexes[-1] + 1), 0.0)
    counts = list(before.counts)
    total = before.sum
    for index, (count, bucket_total) in buckets:
        counts[indexes[index]] += int(count)
        total += bucket_total
    return {**totals, measure: BucketCounts(tuple(counts), round(total, 6))}


class QueueHistograms:
    """The histograms of one queue since its leader was elected. Times are monotonic seconds."""

    __slots__ = ("_percentiles", "_recent", "_summarized_at", "pending_since", "totals")

    def __init__(self) -> None:
        self._recent: dict[Measure, RecentHistogram[PackedHistogram]] = {}
        self.totals: Mapping[str, BucketCounts] = {}
        self._percentiles: dict[Measure, Percentiles] = {}
        self._summarized_at = 0.0
        self.pending_since: float | None = None
        """The arrival time of the oldest value that the percentiles do not include yet."""

    def add(self, measure: Measure, buckets: Buckets, now: float) -> None:
        _, (count, total) = max(buckets)
        processing_time_s = total / count if measure == "processing_time" else 0.0
        if measure not in self._recent:
            self._recent[measure] = RecentHistogram(PackedHistogram)
        self._recent[measure].current(now, processing_time_s).merge(buckets)
        self.totals = add_to_totals(self.totals, measure, buckets)
        if self.pending_since is None:
            self.pending_since = now

    def summarize(self, now: float) -> Mapping[Measure, Percentiles]:
        """Return the percentiles of each measure that has recent values."""
        if self._recent and now - self._summarized_at >= SUMMARY_INTERVAL_S:
            # With thousands of busy queues, values would otherwise expire before their queue's turn.
            as_of = now if self.pending_since is None else self.pending_since
            self._summarized_at = now
            self.pending_since = None
            for measure, recent in list(self._recent.items()):
                if percentiles := Percentiles.from_summary(recent.summarize(as_of)):
                    self._percentiles[measure] = percentiles
                else:
                    self._percentiles.pop(measure, None)
                    del self._recent[measure]
        return self._percentiles
