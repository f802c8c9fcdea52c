"""A Celery beat scheduler with failover: the lease holder sends tasks while others stand by.

It records a heartbeat as it runs, and keeps working when the clock is set back.
"""

from __future__ import annotations

import logging
import time
from datetime import datetime, timedelta
from typing import Any, Final

from celery.beat import SchedulingError
from django.db import Error, connection
from django.db.models import QuerySet
from django.utils import timezone
from django_celery_beat.schedulers import DatabaseScheduler, ModelEntry

from brokers.framework.db import leases
from brokers.framework.db.polling import prepare, recycle_connection
from brokers.models import Operation
from brokers.system import clock, watchdog
from monitoring import heartbeats
from monitoring.alerts.schedule import WATCHER_TASKS
from monitoring.models.alerts import Heartbeat

logger = logging.getLogger(__name__)

HEARTBEAT_INTERVAL_S: Final = 2.0
"""The minimum time between heartbeats."""
LEASE_DURATION: Final = timedelta(seconds=15)
_ACTIVE_STATES: Final = (Operation.State.CONFIRMED, Operation.State.RUNNING)
_WORK_QUERIES: Final = {
    "brokers.tasks.resume_operations": [
        prepare(Operation.objects.filter(state__in=_ACTIVE_STATES).values("pk")[:1])
    ],
}
"""These frequent tasks are sent only if one of their queries finds a row. Each message costs all nodes a sync."""


class Entry(ModelEntry):
    """A Celery beat entry that tolerates a clock set back: a last run time in the future counts as now."""

    last_run_at: datetime

    def is_due(self) -> Any:
        """Return whether the task is due, and the seconds until the next check."""
        now = self._default_now()
        if self.last_run_at > now + leases.MAX_CLOCK_SKEW:
            self.last_run_at = now
        return super().is_due()

    def save(self) -> None:
        """Store the last run with one query. The base class loads and validates the whole task."""
        task = self.model
        type(task).objects.filter(pk=task.pk, enabled=True).update(
            last_run_at=task.last_run_at, total_run_count=task.total_run_count
        )


class Scheduler(DatabaseScheduler):
    """A beat scheduler that sends tasks only while it holds the lease. If it hangs, its heartbeat stops too."""

    Entry = Entry
    sync_every = 10
    """Seconds between writes of the last run times, which a standby needs to take over."""
    _lease_token = ""
    """Empty unless this scheduler holds the lease."""
    _next_renewal = 0.0
    _last_tick = 0.0

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the due tasks if this instance holds the lease. Return the seconds until the next call."""
        recycle_connection()
        if clock.monotonic() >= self._next_renewal:
            self._next_renewal = clock.monotonic() + HEARTBEAT_INTERVAL_S
            try:
                self._renew_or_acquire_lease()
            except Error:
                logger.warning("Celery beat is waiting for the database", exc_info=True)
                connection.close()
                self._next_renewal = 0.0
                return HEARTBEAT_INTERVAL_S
        if not self._lease_token:
            return HEARTBEAT_INTERVAL_S
        previous_tick, self._last_tick = self._last_tick, time.time()
        if self._last_tick < previous_tick:
            # The clock was set back, so the times in the base class's heap are far in the future.
            self._heap = None
        delay_s: float = super().tick(*args, **kwargs)
        return delay_s

    def _renew_or_acquire_lease(self) -> None:
        now = timezone.now()
        if self._lease_token and leases.renew(
            _heartbeat_queryset(), LEASE_DURATION, self._lease_token, at=now
        ):
            return
        Heartbeat.objects.get_or_create(pk=heartbeats.BEAT, defaults={"at": now})
        self._lease_token = leases.acquire(_heartbeat_queryset(), LEASE_DURATION, at=now)
        if self._lease_token:
            logger.info("This Celery beat instance acquired the lease and now sends the periodic tasks")
            # Reload the last run times: another instance may have sent tasks in the meantime.
            self._initial_read = True
            self._heap = None
            self._heap_invalidated = False

    def _ensure_connected(self) -> Any:
        with watchdog.without_deadline():
            return super()._ensure_connected()

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send a due task, unless the watcher runs it or it is known to have no work."""
        if entry.task in WATCHER_TASKS:
            return
        try:
            if entry.task in _WORK_QUERIES and not any(find() for find in _WORK_QUERIES[entry.task]):
                return
        except Error as error:
            logger.warning("Cannot check whether %s has work, so it is sent: %s", entry.task, error)
        super().apply_entry(entry, producer)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Send a task, and release the lease if that fails.

        This machine may be able to reach the database but not a quorum of broker nodes.
        """
        try:
            with watchdog.without_deadline():  # A broker with an alarm or without a quorum blocks publishers.
                return super().apply_async(*args, **kwargs)
        except SchedulingError:
            leases.release(_heartbeat_queryset(), self._lease_token)
            self._next_renewal = clock.monotonic() + 2 * HEARTBEAT_INTERVAL_S
            self._lease_token = ""
            raise


def _heartbeat_queryset() -> QuerySet[Heartbeat]:
    return Heartbeat.objects.filter(pk=heartbeats.BEAT)
