"""Replica lag in bytes and seconds."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.management.queue_stats import MAX_LOG_SAMPLES, LogGrowth
from brokers.text.ages import round_age


def test_lag_is_measured_from_when_the_replica_was_last_caught_up() -> None:
    history = LogGrowth()
    assert history.lag(0, 1.0) == (None, None)
    history.record(10, 1000, 1.0)
    history.record(10, 1000, 2.0)
    history.record(20, 5000, 3.0)
    history.record(30, 6000, 4.0)
    assert history.lag(30, 9.0) == (0, 0.0)
    assert history.lag(20, 9.0) == (1000, 5.0)
    assert history.lag(15, 9.0) == (5000, 6.0)
    assert history.lag(3, 9.0) == (5000, 8.0), (
        "lag before the oldest sample must be measured from that sample"
    )


def test_long_history_is_pruned_and_stays_ordered() -> None:
    history = LogGrowth()
    for index in range(10 * MAX_LOG_SAMPLES):
        history.record(index, 10 * index, float(index))
    size, seconds = history.lag(10 * MAX_LOG_SAMPLES - 2, 10.0 * MAX_LOG_SAMPLES)
    assert size == 10
    assert seconds == 1.0
    ages = [history.lag(match, 10.0 * MAX_LOG_SAMPLES)[1] for match in range(0, 10 * MAX_LOG_SAMPLES, 7)]
    assert ages == sorted(ages, key=lambda age: -(age or 0))


@pytest.mark.parametrize(
    ("exact", "rounded"),
    [
        (0.0, 0.0),
        (0.27, 0.2),
        (3.27, 3.0),
        (59.9, 55.0),
        (61.0, 60.0),
        (24 * 60 + 30.0, 24 * 60.0),
        (84 * 60 + 30.0, 84 * 60.0),
        (3601.0, 3600.0),
        (90_000.0, 90_000.0),
    ],
)
def test_larger_ages_are_rounded_more_coarsely(exact: float, rounded: float) -> None:
    assert round_age(exact) == rounded
    assert round_age(exact) <= exact
