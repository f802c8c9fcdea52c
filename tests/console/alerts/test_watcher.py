"""The watcher: taking over rule evaluation from Celery, handing it back, and the dead man's switch."""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.utils import timezone
from monitoring.alerts.watcher.fallback import Watcher

from brokers.models import Cluster
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from monitoring import heartbeats
from monitoring.alerts import schedule
from monitoring.alerts.views.rule_preview import backtest_last_day
from monitoring.alerts.watcher.service import HEARTBEAT_INTERVAL_S, HEARTBEAT_RETRY_S, DeadMansSwitch
from monitoring.models import Alert, Rule
from monitoring.tasks import evaluate_rules
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.series_factories import NODES, ManualCollector

PERIOD_S = 5.0


@pytest.fixture
def start(row: Cluster) -> datetime:
    """Return the time of Celery's last evaluation, which is also when the watcher starts."""
    now = timezone.now()
    heartbeats.record(heartbeats.CHECKS, now)
    return now


def later(start: datetime, seconds: float) -> datetime:
    return start + timedelta(seconds=seconds)


def evaluation_times(watcher: Watcher, start: datetime, until: float) -> list[float]:
    """Poll the watcher four times per second and return the offsets, in seconds, at which it evaluated."""
    offsets = []
    last = heartbeats.last_time(heartbeats.EVALUATION)
    for step in range(1, int(until * 4) + 1):
        watcher.poll(later(start, step / 4))
        latest = heartbeats.last_time(heartbeats.EVALUATION)
        if latest != last:
            last = latest
            offsets.append(step / 4)
    return offsets


def test_watcher_stays_idle_while_celery_evaluates(start: datetime) -> None:
    watcher = Watcher(start)
    for step in range(8):
        heartbeats.record(heartbeats.CHECKS, later(start, PERIOD_S * step))
        watcher.poll(later(start, PERIOD_S * step + 4.9))
        assert not watcher.is_active
    assert heartbeats.last_time(heartbeats.EVALUATION) is None
    assert heartbeats.last_time(heartbeats.WATCHER) == later(start, PERIOD_S * 7 + 4.9)


def test_watcher_takes_over_within_two_periods_and_hands_back(start: datetime, fake: FakeCluster) -> None:
    watcher = Watcher(start)
    assert evaluation_times(watcher, start, 20) == [6.5, 11.5, 16.5]
    assert watcher.is_active
    heartbeats.record(heartbeats.CHECKS, later(start, 20))
    watcher.poll(later(start, 20.5))
    assert not watcher.is_active


@pytest.mark.slow
def test_watcher_reports_disabled_checks(start: datetime, fake: FakeCluster) -> None:
    """A user can disable the periodic task in the admin, while beat and the worker keep running."""
    watcher = Watcher(start)

    def run(seconds: range) -> list[tuple[str, str]]:
        for second in seconds:
            for service in (heartbeats.BEAT, heartbeats.WORKER):
                heartbeats.record(service, later(start, second))
            watcher.poll(later(start, second))
        return list(Alert.objects.values_list("rule__slug", "state"))

    assert run(range(5, 90, 5)) == [("checks-silent", "firing")]
    heartbeats.record(heartbeats.CHECKS, later(start, 90))
    assert run(range(90, 120, 5)) == [("checks-silent", "resolved")]


def test_pending_alert_fires_when_due(start: datetime, fake: FakeCluster) -> None:
    fake.nodes[3] = node(3, state="down")
    watcher = Watcher(start)
    assert evaluation_times(watcher, start, 9)[:2] == [6.5, 7.5]
    assert Alert.objects.get(rule__slug="node-down").state == "firing"


def test_node_failure_triggers_an_immediate_evaluation(row: Cluster, start: datetime) -> None:
    collector = ManualCollector(row)
    second = int(start.timestamp())
    collector.sample(second)
    collector.write(second)
    watcher = Watcher(start)
    assert evaluation_times(watcher, start, 1) == []
    collector.sample(second + 1, nodes={**NODES, "node3": node(3, state="down")})
    collector.write(second + 1)
    assert evaluation_times(watcher, later(start, 1), 4) == [0.25, 1.25]
    assert Alert.objects.get(rule__slug="node-down").state == "firing"
    assert not watcher.is_active


def test_celery_evaluates_again_when_an_alert_is_due(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    now = timezone.now()

    def sleep(seconds: float) -> None:
        nonlocal now
        pauses.append(seconds)
        now += timedelta(seconds=seconds)

    # Patch only this module's reference, because other threads also call time.sleep().
    monkeypatch.setattr("monitoring.tasks.time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic))
    monkeypatch.setattr("monitoring.alerts.evaluation.timezone.now", lambda: now)
    Rule.objects.filter(slug="node-down").update(duration=1)
    fake.nodes[3] = node(3, state="down")
    evaluate_rules()
    assert pauses == [1.0]
    assert Alert.objects.get(rule__slug="node-down").state == "firing"


def test_worker_schedules_a_task_instead_of_a_long_sleep(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = timezone.now()
    scheduled: list[dict[str, Any]] = []
    monkeypatch.setattr("monitoring.alerts.evaluation.timezone.now", lambda: now)
    monkeypatch.setattr(evaluate_rules, "apply_async", lambda **options: scheduled.append(options))
    monkeypatch.setattr("monitoring.tasks.schedule.check_period_s", lambda: 100.0)
    Rule.objects.filter(slug="node-down").update(duration=60)
    fake.nodes[3] = node(3, state="down")
    evaluate_rules()
    [follow_up] = scheduled
    assert follow_up["countdown"] == 60
    assert 20 < follow_up["kwargs"]["remaining_s"] <= 30
    now += timedelta(seconds=60)
    evaluate_rules(**follow_up["kwargs"])
    assert Alert.objects.get().state == "firing"
    assert len(scheduled) == 1


def test_evaluation_period_follows_the_periodic_task(row: Cluster) -> None:
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    assert schedule.check_period_s() == PERIOD_S
    task = PeriodicTask.objects.get(task=schedule.EVALUATION_TASK)
    task.interval = IntervalSchedule.objects.create(every=2, period=IntervalSchedule.MINUTES)
    task.save()
    schedule.ensure_periodic_task()
    assert schedule.check_period_s() == 120
    PeriodicTask.objects.filter(task=schedule.EVALUATION_TASK).update(enabled=False)
    assert schedule.check_period_s() == PERIOD_S


def test_a_heartbeat_is_sent_only_while_rules_are_evaluated(start: datetime) -> None:
    sent: list[str] = []
    status = 200

    def get(url: SecretUrl) -> safe_http.Response:
        sent.append(url.reveal())
        if not status:
            raise safe_http.RequestFailed("no answer")
        return safe_http.Response(status, {}, b"")

    heartbeat = DeadMansSwitch(SecretUrl("https://hc.example/x"), get)
    assert heartbeat.ping(start) == HEARTBEAT_RETRY_S
    heartbeats.record(heartbeats.EVALUATION, start)
    assert heartbeat.ping(later(start, 10)) == HEARTBEAT_INTERVAL_S
    status = 500
    assert heartbeat.ping(later(start, 20)) == HEARTBEAT_RETRY_S
    status = 0
    assert heartbeat.ping(later(start, 25)) == HEARTBEAT_RETRY_S
    assert len(sent) == 3
    heartbeat.ping(later(start, 300))
    assert len(sent) == 3


def test_rule_preview_without_stored_metrics_is_empty(row: Cluster, fake: FakeCluster) -> None:
    rule = Rule(subject_kind="queue", metric="ready", threshold=5, slug="x")
    assert backtest_last_day(row, rule) == ([], None)
    assert queue("hello").ready == 0
