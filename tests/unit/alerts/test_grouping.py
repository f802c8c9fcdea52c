"""Grouping related alerts under their root cause."""

from __future__ import annotations

from typing import Any

import pytest

from monitoring.alerts.rules.grouping import CAUSE_GRACE_S, GroupMember, find_causes

NOW = 1000.0
KEYS = iter(range(1, 10_000))


def member(kind: str, metric: str, subject: str = "", **fields: Any) -> GroupMember:
    return GroupMember(
        **{
            "key": next(KEYS),
            "cluster": 1,
            "subject_kind": kind,
            "subject": subject,
            "metric": metric,
            **fields,
        }
    )


def node_down(name: str = "node2", **fields: Any) -> GroupMember:
    return member("node", "up", name, **fields)


def test_one_node_down_explains_all_of_its_queues() -> None:
    cause = node_down()
    effects = [member("queue", "replicas_missing", f"q{i}") for i in range(400)]
    assert find_causes([*effects, cause], NOW) == {effect.key: cause.key for effect in effects}


@pytest.mark.parametrize("metric", ["has_leader", "quorum", "replica_lag_seconds", "replicas_missing"])
def test_node_down_explains_replication_alerts(metric: str) -> None:
    cause, effect = node_down(), member("queue", metric, "q")
    assert find_causes([cause, effect], NOW) == {effect.key: cause.key}


@pytest.mark.parametrize("metric", ["has_leader", "quorum"])
def test_leader_loss_outside_grace_period_has_another_cause(metric: str) -> None:
    down = node_down(started=500.0)
    for started, explained in (
        (500 + CAUSE_GRACE_S, False),
        (499 + CAUSE_GRACE_S, True),
        (501 - CAUSE_GRACE_S, True),
        (400.0, False),
    ):
        effect = member("queue", metric, "q", started=started)
        assert find_causes([down, effect], NOW) == ({effect.key: down.key} if explained else {})
    second_down = node_down("node3", started=800.0)
    effect = member("queue", metric, "q", started=801.0)
    assert find_causes([down, effect, second_down], NOW) == {effect.key: second_down.key}


@pytest.mark.parametrize(
    "metric", ["ready", "oldest_age", "dead_letter_rate", "redeliver_share", "limit_share"]
)
def test_node_down_does_not_explain_traffic_alerts(metric: str) -> None:
    assert find_causes([node_down(), member("queue", metric, "q")], NOW) == {}


def test_a_lost_majority_explains_queues_but_not_the_nodes_that_are_down() -> None:
    lost, first, second = member("cluster", "quorum"), node_down("node1"), node_down("node2")
    queue = member("queue", "has_leader", "q")
    assert find_causes([queue, first, second, lost], NOW) == {queue.key: lost.key}


def test_unreachable_cluster_explains_only_its_own_alerts() -> None:
    cause = member("cluster", "reachable")
    own = [
        member("cluster", "quorum"),
        node_down(),
        member("queue", "ready", "q"),
        member("cluster", "backup_overdue"),
    ]
    other = node_down(cluster=2)
    assert find_causes([*own, other, cause], NOW) == {effect.key: cause.key for effect in own}


def test_home_cluster_outage_explains_missing_task_heartbeats() -> None:
    for metric in ("reachable", "quorum"):
        cause = member("cluster", metric)
        beat = member("console", "heartbeat_age", "beat", is_home=True)
        collector = member("console", "heartbeat_age", "collector", is_home=True)
        assert find_causes([cause, beat, collector], NOW) == {beat.key: cause.key}


def test_missing_heartbeat_explains_dependent_alerts() -> None:
    beat, checks = member("console", "heartbeat_age", "beat"), member("console", "heartbeat_age", "checks")
    assert find_causes([checks, beat], NOW) == {checks.key: beat.key}
    collector = member("console", "heartbeat_age", "collector")
    absent = member("queue", "publish_rate", "q", rule_kind="absence")
    assert find_causes([collector, absent, beat], NOW) == {absent.key: collector.key}


def test_leaderless_queue_explains_its_old_messages() -> None:
    leaderless, old = member("queue", "has_leader", "q"), member("queue", "oldest_age", "q")
    other = member("queue", "oldest_age", "p")
    assert find_causes([leaderless, old, other], NOW) == {old.key: leaderless.key}


def test_full_disk_explains_disk_forecast_on_same_node() -> None:
    full = member("node", "disk_left_share", "node1")
    forecast = member("node", "disk_free", "node1", rule_kind="forecast")
    elsewhere = member("node", "disk_free", "node2", rule_kind="forecast")
    assert find_causes([forecast, full, elsewhere], NOW) == {forecast.key: full.key}


@pytest.mark.parametrize("metric", ["memory_share", "disk_left_share"])
def test_node_resource_alarm_explains_missing_console_heartbeat(metric: str) -> None:
    """The alarm blocks publishers, including the ones that publish the console's tasks."""
    alarm = member("node", metric, "node1")
    beat, other = (member("console", "heartbeat_age", "beat", is_home=home) for home in (True, False))
    assert find_causes([beat, other, alarm], NOW) == {beat.key: alarm.key}


def test_recently_resolved_cause_still_explains_during_grace_period() -> None:
    effect = member("queue", "replicas_missing", "q")
    resolved = node_down(ended=NOW - CAUSE_GRACE_S + 1)
    assert find_causes([effect, resolved], NOW) == {effect.key: resolved.key}
    assert find_causes([effect, node_down(ended=NOW - CAUSE_GRACE_S)], NOW) == {}
    still_firing = node_down("node3")
    assert find_causes([resolved, effect, still_firing], NOW) == {effect.key: still_firing.key}


def test_causes_have_no_cycles() -> None:
    members = [
        member("cluster", "reachable"), member("cluster", "quorum"), node_down(),
        member("queue", "has_leader", "q"), member("queue", "quorum", "q"),
        member("console", "heartbeat_age", "beat", is_home=True),
        member("console", "heartbeat_age", "checks", is_home=True), member("node", "disk_left_share", "node2"),
        member("node", "disk_free", "node2", rule_kind="forecast"),
    ]  # fmt: skip
    for start in range(len(members)):
        subset = members[start:]
        cause_by_key = find_causes(subset, NOW)
        for key in cause_by_key:
            seen = {key}
            while key in cause_by_key:
                key = cause_by_key[key]
                assert key not in seen
                seen.add(key)


def test_backlog_explains_its_effects_in_same_queue() -> None:
    growing = member("queue", "ready", "q", rule_kind="rate")
    old, full = member("queue", "oldest_age", "q"), member("queue", "limit_share", "q", rule_kind="forecast")
    other = member("queue", "oldest_age", "other")
    assert find_causes([old, full, other, growing], NOW) == {old.key: growing.key, full.key: growing.key}
    storm = member("queue", "redeliver_share", "q")
    assert find_causes([growing, storm], NOW) == {growing.key: storm.key}
    high_depth = member("queue", "ready", "other")
    assert find_causes([other, high_depth], NOW) == {}, "queue depth alone is not a cause"
