"""Histograms, compared with exact statistics."""

from __future__ import annotations

import math
import tracemalloc
from dataclasses import asdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.control.rows import EXPORTED_BOUNDS
from brokers.embedded.engine.core.histograms import BUCKET_BOUNDS, WINDOW_S, Histogram, RecentHistogram
from brokers.embedded.engine.management.queue_histograms import QueueHistograms, add_to_totals


def histogram_of(*values: float) -> Histogram:
    histogram = Histogram()
    histogram.add_all(values)
    return histogram


@given(st.lists(st.floats(0.001, 1e8), min_size=1, max_size=300))
def test_percentiles_are_within_15_percent_and_exported_buckets_are_exact(values: list[float]) -> None:
    histogram = histogram_of(*values)
    summary = histogram.summarize()
    assert summary is not None
    for percent in (50, 95, 99):
        exact = sorted(values)[math.ceil(len(values) * percent / 100) - 1]
        assert summary[f"p{percent}"] == pytest.approx(exact, rel=0.15)
    for measure, bounds in EXPORTED_BOUNDS.items():
        assert set(bounds) <= set(BUCKET_BOUNDS)
        counts = add_to_totals({}, measure, histogram.items())[measure].counts
        for end, bound in enumerate((*bounds, math.inf), 1):
            assert sum(counts[:end]) == sum(value <= bound for value in values)


@pytest.mark.parametrize("value", [0, 55.02, 1024, 1e12])
def test_constant_value_is_exact(value: float) -> None:
    expected = {"count": 2} | dict.fromkeys(("mean", "p50", "p95", "p99"), value)
    assert histogram_of(value, value).summarize() == expected


def test_recent_values_cover_between_half_a_window_and_a_whole_one() -> None:
    recent = RecentHistogram(Histogram)
    for second in range(300):
        recent.current(second).add(1)
        summary = recent.summarize(second)
        assert summary is not None
        assert min(second, WINDOW_S / 2) <= summary["count"] <= WINDOW_S
    assert recent.summarize(300 + WINDOW_S) is None


def test_long_processing_time_is_retained_until_the_next_message_is_overdue() -> None:
    histograms = QueueHistograms()
    histograms.add("processing_time", histogram_of(300).items(), 1000)
    histograms.add("time_in_queue", histogram_of(300).items(), 1000)
    histograms.summarize(1001)
    row = histograms.summarize(1400)
    assert row["processing_time"].p99 == 300
    assert "time_in_queue" not in row
    assert not histograms.summarize(1601)
    assert histograms.totals["processing_time"].sum == 300


def test_values_are_reported_once_even_if_the_statistics_are_late() -> None:
    histograms = QueueHistograms()
    histograms.add("processing_time", histogram_of(5).items(), 1000)
    assert histograms.summarize(1100)["processing_time"].p99 == 5
    assert not histograms.summarize(1102)


def test_a_busy_queue_merges_its_values_in_little_memory() -> None:
    values = BUCKET_BOUNDS[50:80]
    tracemalloc.start()
    try:
        queues = [QueueHistograms() for _ in range(50)]
        for histograms in queues:
            for measure in EXPORTED_BOUNDS:
                for now, batch in ((100, values), (131, values[::2]), (132, values[::-1])):
                    histograms.add(measure, histogram_of(*batch).items(), now)
        assert tracemalloc.get_traced_memory()[0] / len(queues) < 15_000
    finally:
        tracemalloc.stop()
    expected = histogram_of(*values, *values, *values[::2]).summarize()
    assert asdict(queues[0].summarize(133)["processing_time"]) == pytest.approx(expected, rel=0.001)
