"""No table, folder or task queue of the console grows without a bound. See docs/reference/retention.md."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from brokers.framework.db import batches
from brokers.models import BackupSchedule, Cluster, Event
from monitoring.models import Alert, AlertChange, MaintenanceWindow, Notification
from monitoring.notifications import outbox
from monitoring.tasks import delete_expired_records
from mqconsole.audit import chain
from mqconsole.celery import app
from tests.console.fakes.cluster import FakeCluster
from tests.console.notification_factories import create_email_channel, fire_alert
from tests.console.retention.bounds import BOUNDED, EXPIRING, PERMANENT, table_models
from tests.console.retention.simulation import (
    BACKUP_FOLDERS,
    CYCLE_DAYS,
    EXPORT_FILES,
    ConsoleSimulation,
    load_beat_schedule,
)

DAYS: Final = 30
SETTLED_DAY: Final = 12
"""By this day, every retention period of the simulation has passed."""
LEVELING: Final = (*EXPIRING, EXPORT_FILES, BACKUP_FOLDERS)
LONG_AGO: Final = timedelta(days=100)


def test_every_table_has_exactly_one_bound() -> None:
    assert sorted([*EXPIRING, *PERMANENT, *BOUNDED]) == sorted(table_models()), (
        "Declare in tests/console/retention/bounds.py what bounds each table."
    )


@pytest.mark.django_db
def test_every_periodic_task_expires_in_the_task_queue() -> None:
    expiries = {entry.name: entry.options.get("expires") for entry in load_beat_schedule()}
    assert expiries.keys() > app.conf.beat_schedule.keys()
    assert [name for name, seconds in expiries.items() if not seconds] == []


@pytest.mark.slow
@pytest.mark.usefixtures("content")
def test_tables_level_off_within_30_days(
    row: Cluster, fake: FakeCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.MQ_HOME = tmp_path
    simulation = ConsoleSimulation(row, fake, monkeypatch)
    days = [simulation.count()]
    for _ in range(DAYS):
        simulation.run_day()
        days.append(simulation.count())
    counts = {name: [day[name] for day in days] for name in days[0]}

    limits = {
        name: max(counts[name][SETTLED_DAY - CYCLE_DAYS : SETTLED_DAY]) for name in (*LEVELING, *BOUNDED)
    }
    assert {name: counts[name] for name in limits if max(counts[name][SETTLED_DAY:]) > limits[name]} == {}
    # An empty table would level off without any retention.
    assert [name for name in LEVELING if not counts[name][-1]] == []
    flapping = Alert.objects.get(subject="orders")
    assert flapping.resolved is None
    assert flapping.notifications.filter(created__gt=timezone.now() - timedelta(days=1)).exists()
    assert len(simulation.collector.writer._series) < days[-1]["monitoring.Series"]
    assert chain.verify().problems == []

    BackupSchedule.objects.update(enabled=False)  # Each backup is an operation.
    simulation.run_day(is_idle=True)
    before = simulation.count()
    for _ in range(CYCLE_DAYS):
        simulation.run_day(is_idle=True)
    assert simulation.count()["brokers.Operation"] == before["brokers.Operation"]
    # The audit log records the deletion of the cycle's two expired API tokens.
    assert simulation.count()["audit.Event"] == before["audit.Event"] + 2


def test_expired_rows_are_deleted_in_batches(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "DELETE_BATCH_SIZE", 2)
    Event.objects.bulk_create(Event(cluster=row, started=timezone.now() - LONG_AGO) for _ in range(5))
    recent = Event.objects.create(cluster=row)
    with CaptureQueriesContext(connection) as queries:
        delete_expired_records()
    assert sum(query["sql"].startswith('DELETE FROM "brokers_event"') for query in queries) == 3
    assert Event.objects.get() == recent


def test_open_alert_keeps_its_newest_notification_and_is_not_sent_again(row: Cluster) -> None:
    create_email_channel("ops@example.com")
    first = fire_alert(seconds_ago=LONG_AGO.total_seconds())
    newest = AlertChange.objects.create(alert=first.alert, state=first.state, at=first.at)
    for change in (first, newest):
        outbox.enqueue([change])
    assert Notification.objects.update(state=Notification.State.DELIVERED, created=first.at) == 2
    delete_expired_records()
    assert Notification.objects.get().change == AlertChange.objects.get() == newest
    assert outbox.enqueue_missed() == 0


@pytest.mark.slow
def test_open_alert_keeps_a_notification_of_each_cause(row: Cluster) -> None:
    create_email_channel("ops@example.com")
    first = fire_alert(seconds_ago=LONG_AGO.total_seconds())
    for _ in range(3):
        outbox.enqueue([AlertChange.objects.create(alert=first.alert, state=first.state, at=first.at)])
    notifications = list(Notification.objects.order_by("pk"))
    for notification, cause in zip(
        notifications, ("no_consumers", "stuck_consumer", "stuck_consumer"), strict=True
    ):
        notification.payload["alert"]["diagnosis"] = {"cause": cause}
        notification.state = Notification.State.DELIVERED
        notification.created = first.at
        notification.save()
    delete_expired_records()
    assert list(Notification.objects.order_by("pk")) == notifications[::2]


def test_weekly_maintenance_window_does_not_expire(row: Cluster) -> None:
    ends = timezone.now() - LONG_AGO
    for weekly in (False, True):
        MaintenanceWindow.objects.create(starts=ends - timedelta(hours=1), ends=ends, weekly=weekly)
    delete_expired_records()
    assert MaintenanceWindow.objects.get().weekly
