"""The clock is set back by hours: timestamps that are now in the future must not block anything."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest
from celery.beat import event_t
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from brokers.models import Cluster
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from monitoring import heartbeats
from monitoring.alerts import evaluation, metrics, schedule
from monitoring.alerts.watcher.checks import Watcher
from monitoring.alerts.watcher.service import HEARTBEAT_INTERVAL_S, HEARTBEAT_RETRY_S, DeadMansSwitch
from monitoring.beat import Scheduler
from monitoring.models import Alert, Channel, Notification
from monitoring.models.series import LatestValues
from monitoring.notifications import payload, sender
from monitoring.timeseries.latest import Columns
from mqconsole.celery import app
from tests.console.fakes.cluster import FakeCluster, node

CLOCK_ERROR = timedelta(hours=2)


@pytest.fixture
def now(row: Cluster) -> datetime:
    """Return the correct time, after all services ran with a clock that was two hours fast."""
    now = timezone.now()
    evaluation.run(now + CLOCK_ERROR)
    for name in (heartbeats.EVALUATION_RESUMED, *heartbeats.SERVICES):
        heartbeats.record(name, now + CLOCK_ERROR)
    return now


def test_rule_evaluation_continues(now: datetime, fake: FakeCluster) -> None:
    fake.nodes[3] = node(3, state="down")
    assert evaluation.run(now).is_written
    assert not evaluation.run(now).is_written
    evaluation.run(now + timedelta(seconds=5))
    assert Alert.objects.get().state == "firing"


def test_alert_with_future_timestamps_fires_and_resolves(row: Cluster, fake: FakeCluster) -> None:
    now = timezone.now()
    up = fake.nodes[3]
    fake.nodes[3] = node(3, state="down")
    evaluation.run(now + CLOCK_ERROR)
    assert Alert.objects.get().state == "pending"
    for seconds in (0, 5):
        evaluation.run(now + timedelta(seconds=seconds))
    assert Alert.objects.get().state == "firing"
    fake.nodes[3] = up
    Alert.objects.update(clear_since=now + CLOCK_ERROR)
    for seconds in (10, 40, 70):
        evaluation.run(now + timedelta(seconds=seconds))
    assert Alert.objects.get().state == "resolved"


def test_heartbeat_age_is_measured_from_the_clock_change(now: datetime) -> None:
    evaluation.run(now)
    later = (now + timedelta(seconds=40)).timestamp()
    silent = heartbeats.ages(later)
    assert silent[heartbeats.BEAT] == pytest.approx(40)
    assert silent[heartbeats.CHECKS] == pytest.approx(40)


def test_watcher_keeps_evaluating(now: datetime, fake: FakeCluster) -> None:
    watcher = Watcher(now + CLOCK_ERROR)
    watcher.poll(now + CLOCK_ERROR)
    watcher.poll(now)
    assert heartbeats.last_time(heartbeats.WATCHER) == now
    watcher.poll(now + timedelta(seconds=7))
    assert heartbeats.last_time(heartbeats.EVALUATION) == now + timedelta(seconds=7)


def test_dead_mans_switch_ignores_future_heartbeats(now: datetime) -> None:
    heartbeat = DeadMansSwitch(
        SecretUrl("https://hc.example/x"), lambda _url: safe_http.Response(200, {}, b"")
    )
    assert heartbeat.ping(now) == HEARTBEAT_RETRY_S
    evaluation.run(now)
    assert heartbeat.ping(now) == HEARTBEAT_INTERVAL_S


def test_metrics_with_future_timestamps_are_not_current(
    now: datetime, row: Cluster, fake: FakeCluster
) -> None:
    columns = Columns()
    columns.put("", {"reachable": 1.0})
    LatestValues.objects.create(
        cluster=row,
        kind="cluster",
        at=(now + CLOCK_ERROR).timestamp(),
        names=columns.pack_names(),
        data=columns.pack(),
    )
    fake.unavailable_reason = "it is gone"
    assert not metrics.read_snapshots([row], now)[row.pk].is_reachable


def test_notifications_with_future_timestamps_are_delivered(
    row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[Any] = []

    def send(_settings: Any, message: Any) -> str:
        sent.append(message)
        return "200"

    monkeypatch.setattr("monitoring.notifications.webhook.send", send)
    channel = Channel.objects.create(name="all", kind=Channel.Kind.WEBHOOK, settings={})
    future = timezone.now() + CLOCK_ERROR
    states = Notification.State
    for fields in (
        {"due": future},
        {"state": states.SENDING, "lease": "gone", "leased_until": future + sender.LEASE_DURATION},
    ):
        Notification.objects.create(
            channel=channel,
            payload=payload.for_test("x", future),
            created=future,
            retrying_since=future,
            **fields,
        )
    assert sender.deliver_due() == 2
    assert len(sent) == 2


def test_celery_beat_keeps_scheduling(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    # This would close the test's database connection.
    monkeypatch.setattr("monitoring.beat.recycle_connection", lambda: None)
    monkeypatch.setattr("django_celery_beat.schedulers.close_old_connections", lambda: None)
    sent: list[str] = []

    class RecordingScheduler(Scheduler):
        producer = None

        def apply_entry(self, entry: Any, producer: Any = None) -> None:
            sent.append(entry.name)

    now = timezone.now()
    rule = PeriodicTask.objects.filter(task=schedule.EVALUATION_TASK)
    PeriodicTask.objects.exclude(task=schedule.EVALUATION_TASK).delete()
    rule.update(last_run_at=now + CLOCK_ERROR)
    scheduler = RecordingScheduler(app, lazy=True)
    try:
        scheduler.tick()
        entry = scheduler.schedule[schedule.PERIODIC_TASK_NAME]
        assert entry.is_due().next <= schedule.check_period_s()
        # The task has run again, and its next run is scheduled two hours ahead.
        entry.last_run_at = now - timedelta(hours=1)
        monkeypatch.setattr(scheduler, "_heap", [event_t((now + CLOCK_ERROR).timestamp(), 5, entry)])
        scheduler._last_tick = (now + CLOCK_ERROR).timestamp()
        scheduler.tick()
        assert sent == [schedule.PERIODIC_TASK_NAME]
    finally:
        scheduler.close()
