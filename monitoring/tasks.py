"""Celery tasks for alert evaluation, notification delivery and retention."""

from __future__ import annotations

import logging
import time
from datetime import datetime
from typing import Final

from celery import shared_task
from django.db.models import Exists, OuterRef, QuerySet
from django.utils import timezone
from kombu.exceptions import OperationalError

from brokers.features.celery_tasks.retention import discard_old_failures
from brokers.features.messages import uploads
from brokers.features.messages.operations import export
from brokers.features.retention.operations import retention_period
from brokers.framework.db.batches import delete_in_batches
from brokers.models import Event, FailedTask
from monitoring import heartbeats
from monitoring.alerts import evaluation, schedule
from monitoring.models import Alert, AlertChange, MaintenanceWindow, Silence
from monitoring.notifications import sender

logger = logging.getLogger(__name__)


MAX_SLEEP_S: Final = 10.0
"""The longest time that a task sleeps until a pending alert is due. For longer waits, it schedules a new task."""


@shared_task(name=schedule.EVALUATION_TASK, time_limit=60)
def evaluate_rules(remaining_s: float | None = None) -> None:
    """Evaluate all rules, and again within the check period if a pending alert becomes due.

    ``remaining_s`` is the number of seconds remaining in the period, for a follow-up task.
    """
    started = time.monotonic()
    budget_s = 0.9 * schedule.check_period_s() if remaining_s is None else remaining_s
    while True:
        due_in_s = evaluation.run(heartbeats.CHECKS).next_due_s
        elapsed_s = time.monotonic() - started
        if due_in_s is None or elapsed_s + due_in_s > budget_s:
            return
        if elapsed_s + due_in_s > MAX_SLEEP_S:
            _schedule_follow_up(due_in_s, budget_s - elapsed_s)
            return
        time.sleep(max(0.1, due_in_s))


def _schedule_follow_up(due_in_s: float, remaining_s: float) -> None:
    try:
        evaluate_rules.apply_async(
            kwargs={"remaining_s": remaining_s - due_in_s},
            countdown=due_in_s,
            expires=remaining_s,
            retry=False,
        )
    except (OperationalError, OSError) as error:
        logger.warning(
            "Cannot schedule an evaluation in %.0f s; the alert will wait for the next periodic run: %s",
            due_in_s,
            error,
        )


@shared_task
def deliver_notifications() -> None:
    """Send the notifications that are due."""
    sender.deliver_due()


@shared_task
def delete_expired_records() -> None:
    """Delete expired exports, uploads, events, failed tasks, alerts, notifications, silences and windows."""
    logger.info("deleted %d old exports", export.delete_expired())
    before = timezone.now() - retention_period("events")
    failed_before = timezone.now() - retention_period("failed_tasks")
    for expired in (
        Event.objects.filter(started__lt=before),
        FailedTask.objects.filter(failed__lt=failed_before),
        Alert.objects.filter(resolved__lt=before),
        sender.expired_notifications(before),
        _superseded_changes(before),
        Silence.objects.filter(ends__lt=before),
        MaintenanceWindow.objects.filter(ends__lt=before, weekly=False),
    ):
        if count := delete_in_batches(expired):
            logger.info("deleted %d old %s", count, expired.model._meta.verbose_name_plural)
    # Last, because a cluster or the backup store may be unreachable.
    logger.info("discarded %d old failed tasks", discard_old_failures(failed_before.timestamp()))
    logger.info("deleted %d old uploads", uploads.delete_expired())


def _superseded_changes(before: datetime) -> QuerySet[AlertChange]:
    """Return the old history of open alerts. A flapping alert may never resolve, and fires again and again.

    The newest change of each kind remains, because escalations and late notifications start from it.
    """
    later = AlertChange.objects.filter(
        alert=OuterRef("alert"), state=OuterRef("state"), notified=OuterRef("notified"), pk__gt=OuterRef("pk")
    )
    return AlertChange.objects.filter(
        Exists(later), at__lt=before, alert__resolved__isnull=True, notifications__isnull=True
    )
