"""Node outages are detected whether or not the collector observed them."""

from __future__ import annotations

import pytest

from brokers.domain.types import Queue
from monitoring.timeseries.collector.outages import OutageTracker
from tests.console.fakes.cluster import node, queue


def test_unobserved_restart_is_detected_from_uptime() -> None:
    outages = OutageTracker()
    outages.observe(100, {"node1": node(1, uptime=50.0)})
    outages.observe(101, {"node1": node(1, uptime=50.0)})  # a stale row
    assert outages.update_effects(101, {}) == []
    outages.observe(104, {"node1": node(1, uptime=1.0)})
    (outage,) = outages.update_effects(104, {})
    assert outage.since == 101
    assert outage.until == 103


@pytest.mark.parametrize(("uptime", "expected"), [(3600.0, None), (20.0, (1000, 1480))])
def test_outage_during_collector_downtime_is_detected(
    uptime: float, expected: tuple[float, float] | None
) -> None:
    outages = OutageTracker(["node1"], 1000)
    outages.observe(1500, {"node1": node(1, uptime=uptime)})
    assert [(outage.since, outage.until) for outage in outages.update_effects(1500, {})] == (
        [expected] if expected else []
    )


def test_affected_queues_are_counted_without_failover_events() -> None:
    """As on RabbitMQ: each queue that the node led has either a new leader or none."""

    def led_by(*leaders: str | None) -> dict[tuple[str, str], Queue]:
        queues = [queue(f"q{number}", leader=leader) for number, leader in enumerate(leaders)]
        return {row.key: row for row in queues}

    outages = OutageTracker()
    outages.observe(100, {"node1": node(1)})
    outages.update_effects(100, led_by("node1", "node1", "node2"))
    outages.observe(101, {"node1": node(1, state="down")})
    (outage,) = outages.update_effects(110, led_by("node2", None, "node2"))
    assert outage.failed_over == {("/", "q0")}
    assert outage.leaderless == {("/", "q1")}


def test_an_outdated_uptime_after_a_restart_is_not_a_second_outage() -> None:
    outages = OutageTracker()
    outages.observe(100, {"node1": node(1, uptime=50.0)})
    outages.observe(101, {"node1": node(1, state="down")})
    outages.observe(102, {"node1": node(1, uptime=50.0)})
    outages.observe(103, {"node1": node(1, uptime=1.5)})
    assert [(outage.since, outage.until) for outage in outages.update_effects(103, {})] == [(101, 102)]
    outages.observe(104, {"node1": node(1, uptime=0.5)})
    assert len(outages.update_effects(104, {})) == 2
