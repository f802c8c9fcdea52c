"""Combines the latencies and message sizes that all nodes have measured for a queue, at its leader."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence

from brokers.embedded.engine.control.rows import EXPORTED_BOUNDS, BucketCounts, Row, row_of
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


def add_to_totals(totals: Row, measure: Measure, buckets: Buckets) -> Row:
    """Return a copy of ``totals``, which has a ``BucketCounts`` row for each measure, with ``buckets`` added."""
    indexes = _EXPORTED_INDEXES[measure]
    before = totals.get(measure) or {"counts": [0] * (indexes[-1] + 1), "sum": 0.0}
    counts, total = list(before["counts"]), before["sum"]
    for index, (count, bucket_total) in buckets:
        counts[indexes[index]] += int(count)
        total += bucket_total
    return {**totals, measure: row_of(BucketCounts, counts=tuple(counts), sum=round(total, 6))}


class QueueHistograms:
    """The histograms of one queue since its leader was elected. Times are monotonic seconds."""

    __slots__ = ("_percentiles", "_recent", "_summarized_at", "_totals", "pending_since")

    def __init__(self) -> None:
        self._recent: dict[Measure, RecentHistogram[PackedHistogram]] = {}
        self._totals: Row = {}
        self._percentiles: Row = dict.fromkeys(EXPORTED_BOUNDS)
        self._summarized_at = 0.0
        self.pending_since: float | None = None
        """The arrival time of the oldest value that the percentiles do not include yet."""

    def add(self, measure: Measure, buckets: Buckets, now: float) -> None:
        _, (count, total) = max(buckets)
        processing_time_s = total / count if measure == "processing_time" else 0.0
        if measure not in self._recent:
            self._recent[measure] = RecentHistogram(PackedHistogram)
        self._recent[measure].current(now, processing_time_s).merge(buckets)
        self._totals = add_to_totals(self._totals, measure, buckets)
        if self.pending_since is None:
            self.pending_since = now

    def row_fields(self, now: float) -> Row:
        """Return the percentiles and the ``histograms`` of a ``Queue`` row."""
        if self._recent and now - self._summarized_at >= SUMMARY_INTERVAL_S:
            # With thousands of busy queues, values would otherwise expire before their queue's turn.
            as_of = now if self.pending_since is None else self.pending_since
            self._summarized_at, self.pending_since = now, None
            for measure, recent in list(self._recent.items()):
                summary = self._percentiles[measure] = recent.summarize(as_of)
                if summary is None:
                    del self._recent[measure]
        return {**self._percentiles, "histograms": self._totals}
