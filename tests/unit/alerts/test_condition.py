"""Rule measurements and threshold comparisons."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.text.patterns.wildcards import literal_names, matcher
from monitoring.alerts.rules.condition import (
    NEVER,
    fit_trend,
    forecast_limit,
    is_beyond_threshold,
    is_known,
    is_met,
    is_second_condition_met,
    measure,
)
from monitoring.timeseries.buckets import Points
from tests.unit.alerts import rule

NOW = 1_800_000_000.0
RATE = rule("r", "queue", "ready", kind="rate", window=60)
FORECAST = rule("f", "node", "disk_free", kind="forecast", comparison="below", threshold=3600, window=600)


def line(slope: float, level: float, window: float = 60, count: int = 13) -> Points:
    """Return points on a straight line whose value at ``NOW`` is ``level``."""
    at = [NOW - window + window * i / (count - 1) for i in range(count)]
    return Points(at, [level + slope * (timestamp - NOW) for timestamp in at])


@pytest.mark.parametrize(
    ("comparison", "value", "expected"),
    [("above", 5, False), ("above", 5.1, True), ("below", 5, False), ("below", 4, True)],
)
def test_comparison_is_strict(comparison: str, value: float, expected: bool) -> None:
    assert is_beyond_threshold(value, comparison, 5) is expected


def test_firing_alert_resolves_only_past_recovery_threshold() -> None:
    spec = rule("s", "node", "memory_share", threshold=0.95, clear_threshold=0.9)
    assert not is_met(spec, 0.93, is_firing=False)
    assert is_met(spec, 0.93, is_firing=True)
    assert not is_met(spec, 0.9, is_firing=True)
    low = rule("s", "node", "disk_left_share", comparison="below", threshold=0.05, clear_threshold=0.1)
    assert is_met(low, 0.07, is_firing=True)
    assert not is_met(low, 0.07, is_firing=False)


def test_second_condition_is_false_when_its_metric_is_missing() -> None:
    spec = rule("s", "queue", "ready", only_metric="consumers", only_comparison="below", only_threshold=1)
    assert is_second_condition_met(spec, {"consumers": 0})
    assert not is_second_condition_met(spec, {"consumers": 1})
    assert not is_second_condition_met(spec, {})
    assert is_second_condition_met(RATE, {})


def test_most_metrics_are_unknown_for_down_or_leaderless_subjects() -> None:
    assert not is_known("queue", {"has_leader": 0.0}, "ready")
    assert is_known("queue", {"has_leader": 0.0}, "has_leader")
    assert is_known("queue", {"has_leader": 0.0}, "replicas_missing")
    assert is_known("queue", {"ready": 0.0}, "ready")
    assert not is_known("node", {"up": 0.0}, "memory_share")
    assert is_known("node", {"up": 0.0}, "up")
    assert not is_known("cluster", {"reachable": 0.0}, "quorum")
    assert is_known("cluster", {"reachable": 0.0}, "backup_overdue")


@given(st.floats(-1e4, 1e4), st.floats(0, 1e9))
def test_trend_of_straight_line_has_its_slope_and_level(slope: float, level: float) -> None:
    points = line(slope, level)
    fitted_slope, fitted_level = fit_trend(
        [(at, value) for at, value in zip(points.at, points.values, strict=True) if value is not None], NOW
    )
    assert fitted_slope == pytest.approx(slope, rel=1e-4, abs=1e-4)
    assert fitted_level == pytest.approx(level, rel=1e-6, abs=1e-2)


def test_rate_uses_only_samples_in_window() -> None:
    earlier = Points([NOW - 400, NOW - 300], [0.0, 5000.0])
    later = line(2.0, 300)
    points = Points([*earlier.at, *later.at], [*earlier.values, *later.values])
    assert measure(RATE, points, NOW) == pytest.approx(2.0)


def test_rate_is_unknown_with_too_few_samples() -> None:
    assert measure(RATE, Points([], []), NOW) is None
    assert measure(RATE, Points([NOW - 2, NOW - 1], [1.0, 2.0]), NOW) is None
    assert measure(RATE, line(1.0, 10, window=25), NOW) is None
    gaps = line(1.0, 10)
    assert measure(RATE, Points(gaps.at, [None] * len(gaps.at)), NOW) is None


def test_forecast_is_seconds_until_limit() -> None:
    assert measure(FORECAST, line(-10.0, 36_000, window=600), NOW, 0.0) == pytest.approx(3600)
    assert measure(FORECAST, line(-10.0, 36_000, window=600), NOW, 6_000) == pytest.approx(3000)
    assert measure(FORECAST, line(10.0, 36_000, window=600), NOW, 0.0) == NEVER
    assert measure(FORECAST, line(0.0, 36_000, window=600), NOW, 0.0) == NEVER
    assert measure(FORECAST, line(0.0, 0.0, window=600), NOW, 0.0) == 0.0


def test_forecast_stays_zero_after_the_limit_is_crossed() -> None:
    assert measure(FORECAST, line(-10.0, 5_000, window=600), NOW, 6_000) == 0.0


@pytest.mark.parametrize(("period_min", "is_filling"), [(10, False), (25, False), (50, True)])
def test_disk_forecast_ignores_a_decline_that_repeatedly_recovers(period_min: int, is_filling: bool) -> None:
    hourly = rule("f", "node", "disk_free", kind="forecast", comparison="below", threshold=3600, window=3600)
    minutes = range(-59, 1)
    # The disk loses 300 MB per minute for 8 minutes, and then the space is released. It is now in minute 6.
    free = [12e9 - 3e8 * (phase if (phase := (minute + 6) % period_min) <= 8 else 0) for minute in minutes]
    forecast_s = measure(hourly, Points([NOW + 60 * minute for minute in minutes], free), NOW, 2e9)
    assert forecast_s is not None
    assert (forecast_s < 3600) == is_filling


def test_disk_forecast_uses_node_disk_limit() -> None:
    values = {"disk_free": 100.0, "disk_left_share": 0.8}
    assert forecast_limit(FORECAST, values) == pytest.approx(20.0)
    assert forecast_limit(rule("f", "queue", "limit_share", kind="forecast", limit=1.0), {}) == 1.0
    assert math.isclose(forecast_limit(FORECAST, {"disk_free": 100.0}) or 0.0, 0.0, abs_tol=1e-9)


@pytest.mark.parametrize(
    ("pattern", "excluded", "yes", "no"),
    [
        ("*", "", ["a", "orders.eu: x"], []),
        ("orders.*", "", ["orders.eu"], ["orders", "my.orders.eu"]),
        ("a, b?", "", ["a", "bx"], ["b", "ab"]),
        ("*", "*dlq*", ["orders"], ["orders.dlq"]),
        ("x[1]", "", ["x[1]"], ["x1"]),
        ("", "", [], ["a", ""]),
    ],
)
def test_patterns(pattern: str, excluded: str, yes: list[str], no: list[str]) -> None:
    matches = matcher(pattern, excluded)
    assert all(map(matches, yes))
    assert not any(map(matches, no))


def test_patterns_have_no_catastrophic_backtracking() -> None:
    assert not matcher("*a" * 100 + "b")("a" * 600)


def test_literal_names_are_extracted_from_pattern() -> None:
    assert literal_names("orders, a*, payments") == ("orders", "payments")


def test_missing_percentile_is_a_recovery_only_if_the_queue_is_empty() -> None:
    assert is_known("queue", {"depth": 0}, "time_in_queue_p99")
    assert not is_known("queue", {"depth": 5}, "time_in_queue_p99")
    assert is_known("queue", {"depth": 5, "time_in_queue_p99": 1}, "time_in_queue_p99")
