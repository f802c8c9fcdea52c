"""A queue name with a NUL character, which PostgreSQL cannot store as text, must not break anything."""

from __future__ import annotations

import time
from datetime import timedelta

import pytest
from django.db import connection
from django.test import Client
from django.urls import resolve, reverse
from django.utils import timezone

from brokers.domain.types import LeaderChange
from brokers.features.queues.operations import Purge
from brokers.framework.live.page import RecentActivity
from brokers.framework.operations.runner import confirm, run
from brokers.framework.permissions.permission_scope import Scope
from brokers.models import BackupQueue, Cluster, Event, Operation
from brokers.text.csv_export import csv_lines
from monitoring.alerts import evaluation
from monitoring.models import Alert, AlertChange, Channel, Notification, Route, Series
from monitoring.timeseries.collector import events
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

NUL_NAME = "a\0b"
MODELS = (Alert, AlertChange, BackupQueue, Event, Notification, Operation, Series)


def stored_texts() -> list[str]:
    """Return every string stored in the tables that may contain a queue name."""
    values = []
    with connection.cursor() as cursor:
        for model in MODELS:
            cursor.execute(f"SELECT * FROM {model._meta.db_table}")  # noqa: S608  names of tables
            values += [value for row in cursor.fetchall() for value in row if isinstance(value, str)]
    return values


def test_nul_is_escaped_in_the_database_and_restored_on_read(
    row: Cluster, fake: FakeCluster, operator: Client
) -> None:
    fake.put(queue(NUL_NAME, leader=None, state="no-quorum"))
    Route.objects.create(channel=Channel.objects.create(name="all", kind=Channel.Kind.WEBHOOK, settings={}))
    now = timezone.now()
    for seconds in (0, 60):
        evaluation.run(now + timedelta(seconds=seconds))
    alert = Alert.objects.get(rule__slug="queue-without-leader")
    assert alert.state == "firing"
    events.record_events(
        row, [queue(NUL_NAME, last_failover=LeaderChange(time.time(), None, "node2", None, "crash"))]
    )
    collecting = ManualCollector(row)
    collecting.sample(int(time.time()), queue(NUL_NAME))
    collecting.sample(int(time.time()) + 1, queue(NUL_NAME, ready=1))
    assert collecting.write(int(time.time()) + 1)
    fake.put(queue(NUL_NAME, ready=3))
    plan = Purge().plan(row, row.adapter(), Purge().load({"queues": [("/", NUL_NAME)]}))
    operation = run(confirm(Purge(), row, plan))
    assert operation.state == Operation.State.DONE, operation.error
    assert "a\u2400b" in stored_texts()
    assert not [text for text in stored_texts() if "\0" in text or "\\u0000" in text]
    operation.refresh_from_db()
    assert operation.target == NUL_NAME
    assert operation.params["name"] == NUL_NAME
    assert RecentActivity(row, ("/", NUL_NAME)).operations == [operation]
    for route in (("queue", "/", NUL_NAME), ("alert", alert.pk), ("operation", operation.pk), ("alerts",)):
        assert operator.get(reverse(route[0], args=(row.slug, *route[1:]))).status_code == 200


def test_text_that_is_not_utf_8_can_be_stored_linked_and_exported(row: Cluster) -> None:
    text = "a\udcff"
    Event.objects.create(cluster=row, subject=text, text=text)
    assert Event.objects.get(subject=text).text == text
    assert resolve(reverse("queue", args=(row.slug, "/", text))).kwargs["name"] == text
    assert "".join(csv_lines(["key"], [{"key": text}])).split() == ["key", "a\\udcff"]


def test_a_limited_role_cannot_reach_events_through_a_name_with_a_prefix(row: Cluster) -> None:
    event = row.events.create(
        severity="info", subject="payroll: salaries", vhost="payroll", queue="salaries", text="purged"
    )
    row.scope = Scope(frozenset({("/", "*")}))
    assert RecentActivity(row, ("/", "payroll: salaries")).events == []
    row.scope = Scope(frozenset({("payroll", "*")}))
    assert RecentActivity(row, ("payroll", "salaries")).events == [event]
