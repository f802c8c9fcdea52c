"""The periodic task that evaluates alert rules. Its interval (the check period) is editable in the admin."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from django.conf import settings
from django.utils import timezone

EVALUATION_TASK: Final = "monitoring.tasks.evaluate_rules"
DELIVERY_TASK: Final = "monitoring.tasks.deliver_notifications"
WATCHER_TASKS: Final = frozenset({EVALUATION_TASK, DELIVERY_TASK})
"""The watcher runs these tasks without a message, so that they do not depend on the broker."""
PERIODIC_TASK_NAME: Final = "evaluate rules"


def ensure_periodic_task(using: str = "default") -> None:
    """Create the periodic task if it is missing. An existing task keeps its settings.

    It is not in the schedule in the Django settings, because beat overwrites those entries at every start.
    """
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    if PeriodicTask.objects.using(using).filter(task=EVALUATION_TASK).exists():
        return
    interval_schedule, _ = IntervalSchedule.objects.using(using).get_or_create(
        every=settings.MQ_CHECK_PERIOD, period=IntervalSchedule.SECONDS
    )
    PeriodicTask.objects.using(using).create(
        name=PERIODIC_TASK_NAME,
        task=EVALUATION_TASK,
        interval=interval_schedule,
        # Beat of 1.0.0 sends this task, and one that has been queued for a whole period is superseded by the next.
        expire_seconds=settings.MQ_CHECK_PERIOD,
        description="Evaluates the alert rules. Its interval is the check period.",
    )


def check_period_s() -> float:
    """Return the seconds between evaluations, from the periodic task or ``MQ_CHECK_PERIOD``.

    Of several tasks, the shortest period applies. For a crontab, it is the time between the next two runs.
    """
    from django_celery_beat.models import PeriodicTask

    rows = PeriodicTask.objects.filter(task=EVALUATION_TASK, enabled=True).select_related(
        "interval", "crontab", "solar", "clocked"
    )
    periods_s = [seconds for row in rows if (seconds := _period_of(row)) is not None]
    return min(periods_s, default=float(settings.MQ_CHECK_PERIOD))


def _period_of(row: object) -> float | None:
    interval = getattr(row, "interval", None)
    if interval is not None:
        return float(interval.schedule.run_every.total_seconds())
    crontab = getattr(row, "crontab", None)
    if crontab is None:
        return None
    schedule = crontab.schedule
    first: timedelta = schedule.remaining_estimate(timezone.now())
    second: timedelta = schedule.remaining_estimate(timezone.now() + first)
    return max(1.0, (second - first).total_seconds())
