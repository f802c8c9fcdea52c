"""The watcher: its schedule, taking over from another watcher, deliveries, and the dead man's switch."""

from __future__ import annotations

import threading
from datetime import datetime, timedelta
from unittest.mock import Mock

import pytest
from django.utils import timezone

from brokers.models import Cluster
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from monitoring import heartbeats
from monitoring.alerts import metrics, schedule
from monitoring.alerts.views.rule_preview import backtest_last_day
from monitoring.alerts.watcher.checks import Watcher
from monitoring.alerts.watcher.service import (
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_RETRY_S,
    MAX_CHAT_SENDERS,
    OUTBOX_SWEEP_INTERVAL_S,
    DeadMansSwitch,
    Deliveries,
)
from monitoring.models import Alert, Channel, Notification, Route, Rule
from monitoring.notifications import sender
from monitoring.tasks import evaluate_rules
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.series_factories import NODES, ManualCollector

PERIOD_S = 5.0


@pytest.fixture
def start(row: Cluster) -> datetime:
    """Return the time at which the watcher starts."""
    return timezone.now()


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


def test_rules_are_evaluated_once_per_period(start: datetime, fake: FakeCluster) -> None:
    assert evaluation_times(Watcher(start), start, 20) == [6, 11, 16]


def test_the_wait_ends_exactly_when_an_evaluation_is_due(start: datetime) -> None:
    assert Watcher(start).poll(later(start, 5.9)) == pytest.approx(0.1)


def test_watcher_stays_idle_while_another_one_evaluates(start: datetime) -> None:
    watcher = Watcher(start)
    for step in range(8):
        heartbeats.record(heartbeats.CHECKS, later(start, PERIOD_S * step))
        watcher.poll(later(start, PERIOD_S * step + 4.9))
    assert heartbeats.last_time(heartbeats.EVALUATION) is None
    assert heartbeats.last_time(heartbeats.WATCHER) == later(start, PERIOD_S * 7 + 4.9)


def test_watcher_takes_over_within_two_periods_and_hands_back(start: datetime, fake: FakeCluster) -> None:
    heartbeats.record(heartbeats.CHECKS, start)
    watcher = Watcher(start)
    assert evaluation_times(watcher, start, 20) == [6.25, 11.25, 16.25]
    heartbeats.record(heartbeats.CHECKS, later(start, 20))
    assert evaluation_times(watcher, later(start, 20), 7) == [6.25]


def test_failing_evaluations_are_reported(
    start: datetime, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    watcher = Watcher(start)
    watcher.poll(later(start, 10))
    with monkeypatch.context() as patched:
        patched.setattr(metrics, "read_snapshots", Mock(side_effect=RuntimeError("a bug")))
        for second in range(20, 200, 10):
            with pytest.raises(RuntimeError, match="a bug"):
                watcher.poll(later(start, second))
    assert heartbeats.ages(later(start, 200).timestamp())[heartbeats.CHECKS] > 60
    watcher.poll(later(start, 200))
    assert list(Alert.objects.values_list("rule__slug", "state")) == [("checks-silent", "firing")]


def test_a_follow_up_message_of_1_0_0_is_accepted(row: Cluster, fake: FakeCluster) -> None:
    evaluate_rules.apply(kwargs={"remaining_s": 3.0}, throw=True)
    assert heartbeats.last_time(heartbeats.CHECKS) is not None


@pytest.mark.django_db
@pytest.mark.parametrize("work", ["notification", "escalation"])
def test_the_outbox_is_swept_only_with_work(work: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "sweep", deliver := Mock(return_value=[]))
    deliveries = Deliveries()
    channel = Channel.objects.create(name="hook", kind="webhook")
    deliveries.poll(0)
    deliver.assert_not_called()
    if work == "notification":
        Notification.objects.create(channel=channel, payload={})
        deliveries.poll(0)
    else:
        Route.objects.create(channel=channel, after=60)
        deliveries.poll(OUTBOX_SWEEP_INTERVAL_S)
    deliver.assert_called_once()


@pytest.mark.django_db
def test_slow_channels_do_not_delay_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = ["webhook"] * 4 + ["apprise"] * (MAX_CHAT_SENDERS + 1)
    for number, kind in enumerate(kinds):
        Notification.objects.create(channel=Channel.objects.create(name=str(number), kind=kind), payload={})
    respond = threading.Event()
    started: list[str] = []

    def deliver_slowly(channel: Channel) -> int:
        started.append(channel.name)
        respond.wait()
        return 0

    monkeypatch.setattr(sender, "deliver_to", deliver_slowly)
    deliveries = Deliveries()
    deliveries.poll(0)
    deliveries.poll(1)
    respond.set()
    deliveries.close()
    assert sorted(started) == [str(number) for number in range(4 + MAX_CHAT_SENDERS)]


def test_pending_alert_fires_when_due(start: datetime, fake: FakeCluster) -> None:
    fake.nodes[3] = node(3, state="down")
    watcher = Watcher(start)
    assert evaluation_times(watcher, start, 9)[:2] == [6, 7]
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
