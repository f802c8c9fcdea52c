"""Runs the console's writers and periodic tasks in virtual time, and counts the rows of every table."""

from __future__ import annotations

import threading
import time
from collections import deque
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final

import pytest
from django.contrib.auth.models import Group
from django.core.cache import cache
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from brokers.adapters.interfaces.clients import ClientAction
from brokers.backup_storage.store import Store
from brokers.features.messages.operations import export
from brokers.features.retention.operations import save_retention
from brokers.framework.operations import runner
from brokers.models import BackupSchedule, Cluster
from monitoring.alerts import actions
from monitoring.alerts.schedule import DELIVERY_TASK
from monitoring.beat import Entry
from monitoring.models import Alert, Rule
from monitoring.timeseries.collector import downsampling, events
from monitoring.timeseries.collector.outages import Outage
from monitoring.timeseries.collector.sampler import ClusterSample
from monitoring.timeseries.subject import Subject
from mqconsole.accounts import tasks as account_tasks
from mqconsole.accounts.models import ApiToken, User
from mqconsole.celery import app
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter
from tests.console.notification_factories import create_email_channel
from tests.console.retention.bounds import table_models
from tests.console.series_factories import ManualCollector

CYCLE_DAYS: Final = 2
"""The workload repeats after this many days."""
RETENTION: Final = {
    "samples_1m": timedelta(days=2),
    "samples_10m": timedelta(days=7),
    "exports": timedelta(days=3),
    "events": timedelta(days=5),
}
"""Shorter than the defaults, so that every table reaches its limit well within a month."""
TRUST_PERIOD: Final = timedelta(days=6)
PASSWORD: Final = "a long password"
EXPORT_FILES: Final = "export files"
BACKUP_FOLDERS: Final = "backup folders"


def load_beat_schedule() -> list[Entry]:
    """Store the schedule of the settings as Celery beat does when it starts, and return all stored entries."""
    for name, fields in app.conf.beat_schedule.items():
        Entry.from_entry(name, app=app, **fields)
    return [Entry(task, app=app) for task in PeriodicTask.objects.enabled().order_by("name")]


class VirtualClock:
    """Replaces the wall clock of ``time`` and Django. It starts at the next midnight, and sleeping advances it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = timezone.now().replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=1)
        clock = self

        class AnyDatetime(type):
            def __instancecheck__(cls, instance: object) -> bool:
                return isinstance(instance, datetime)

        class VirtualDatetime(metaclass=AnyDatetime):
            @staticmethod
            def now(tz: tzinfo = UTC) -> datetime:
                return clock.now.astimezone(tz)

        # Field defaults hold the function ``timezone.now`` itself, so the class that it calls is replaced.
        monkeypatch.setattr(timezone, "datetime", VirtualDatetime)
        monkeypatch.setattr(time, "time", lambda: self.now.timestamp())
        monkeypatch.setattr(time, "sleep", self.sleep)

    def sleep(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)


class ConsoleSimulation:
    """A console whose workload repeats, so that a bounded table repeats its row counts.

    Time advances in steps of a day. Each step runs every task of Celery beat's schedule that has become due, once.
    """

    def __init__(self, cluster: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self._cluster = cluster
        self._clock = VirtualClock(monkeypatch)
        self._start = self._clock.now
        self._day = 0
        self._task_queue: deque[tuple[str, Any, Any]] = deque()
        monkeypatch.setattr(app, "send_task", self._send_task)
        monkeypatch.setattr(account_tasks, "TRUST_PERIOD", TRUST_PERIOD)
        monkeypatch.setattr(downsampling, "BATCH_PAUSE_S", 0.0)
        dead_letters = FakeDeadLetters(make_dead_letter(0, "aa"))
        monkeypatch.setattr(fake, "dead_letters", lambda: dead_letters, raising=False)
        fake.put(queue(KEY[1], messages=1, ready=1, bytes=10))
        app.loader.import_default_modules()
        self._schedule = load_beat_schedule()
        self._last_runs: dict[str, datetime] = {}
        self.collector = ManualCollector(cluster)
        self._admin = User.objects.create_superuser("admin", password=PASSWORD)
        self._role = Group.objects.create(name="support")
        save_retention(RETENTION)
        BackupSchedule.objects.create(
            cluster=cluster, keep_last=3, keep_daily=4, keep_weekly=0, keep_monthly=0
        )
        create_email_channel("ops@example.com")
        # The built-in rules would report the time between two steps as outages.
        Rule.objects.update(enabled=False)
        for scope in ("jobs.*", "orders"):
            Rule.objects.create(
                name=scope, slug=scope[:4], subject_kind="queue", metric="ready", threshold=10, scope=scope
            )

    def run_day(self, *, is_idle: bool = False) -> None:
        """Advance by one day. On an idle day, no user or client acts."""
        self._day += 1
        self._clock.now = self._start + timedelta(days=self._day)
        is_end_of_cycle = self._day % CYCLE_DAYS == 0
        self._collect(has_backlog=is_end_of_cycle, is_idle=is_idle)
        self._run_periodic_tasks()
        if is_end_of_cycle and not is_idle:
            self._use_console()
            self._sign_in("a wrong password")

    def count(self) -> dict[str, int]:
        """Return the number of rows in each table, and of entries in each folder."""
        return {label: model._default_manager.count() for label, model in table_models().items()} | {
            EXPORT_FILES: len(list(export.export_directory().iterdir())),
            BACKUP_FOLDERS: len(Store().names()),
        }

    def _collect(self, *, has_backlog: bool, is_idle: bool) -> None:
        """Sample a cluster in which each day has a new queue with a backlog, and a node restarts."""
        now = time.time()
        job_queue = f"jobs.{self._day}"
        # The backlog of "orders" clears for only one evaluation, so its flapping alert never resolves.
        queues = [queue("orders", ready=100 if has_backlog else 0)]
        if not is_idle:
            queues.append(queue(job_queue, ready=100))
            declaration = ClientAction(now, "declared", "/", job_queue, "app", f"10.0.0.1:{self._day}")
            events.record_events(self._cluster, queues, [declaration], [Outage("node3", now - 60, now)])
        by_subject = {Subject("queue", item.name): item for item in queues}
        self.collector.sampler.tick(int(now), ClusterSample({"node1": node(1)}, by_subject, is_full=True))
        self.collector.write(int(now))
        self.collector.downsample(now)
        token = self.collector.lease_token
        downsampling.Downsampler(self._cluster.pk, token, threading.Event()).delete_unused_series()
        subscription, _ = self._cluster.task_subscriptions.get_or_create(vhost="/")
        subscription.failures.get_or_create(queue="celery", task_id=str(now))

    def _send_task(self, name: str, args: Any = None, kwargs: Any = None, **options: Any) -> None:
        self._task_queue.append((name, args or (), kwargs or {}))

    def _run_periodic_tasks(self) -> None:
        now = self._clock.now
        for entry in self._schedule:
            if now - self._last_runs.get(entry.name, self._start) >= entry.schedule.run_every:
                self._last_runs[entry.name] = now
                self._send_task(entry.task, entry.args, entry.kwargs)
        self._send_task(DELIVERY_TASK)  # The watcher runs this task, and beat does not know it.
        while self._task_queue:
            name, args, kwargs = self._task_queue.popleft()
            app.tasks[name].run(*args, **kwargs)

    def _sign_in(self, password: str) -> Client:
        client = Client(REMOTE_ADDR=f"10.{self._day}.0.1")
        client.post(reverse("login"), {"username": self._admin.username, "password": password})
        return client

    def _use_console(self) -> None:
        client = self._sign_in(PASSWORD)
        admin = self._admin
        now = self._clock.now
        cache.add(f"used one-time code {self._day}", "y", 90)
        client.post(reverse("admin:auth_group_change", args=(self._role.pk,)), {"name": self._role.name})
        ApiToken.issue(admin, "expires", ApiToken.Scope.READ, now + timedelta(days=1))
        ApiToken.issue(admin, "revoked", ApiToken.Scope.READ, now + timedelta(days=365))[0].revoke()
        suppression = {"subject": "invoices", "reason": "deployment", "ends": now + timedelta(hours=1)}
        actions.create_silence(admin, **suppression)
        actions.create_maintenance_window(admin, **suppression)
        # Flapping starts with several firings within minutes, which is less than a step.
        Alert.objects.filter(subject="orders").update(flapping=True)
        for alert in Alert.objects.filter(state=Alert.State.FIRING):
            actions.acknowledge(alert, admin)
        params = {"vhost": KEY[0], "name": KEY[1]}
        runner.plan_and_confirm(export.Export(), self._cluster, params, created_by=admin)
