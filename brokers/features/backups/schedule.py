"""Start scheduled backups when they are due and prune expired ones."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from django.utils import timezone

from brokers.adapters.errors import ClusterError
from brokers.features.backups.deletion import prune
from brokers.features.backups.integrity import check_backups
from brokers.features.backups.operations.backup import BackUp
from brokers.features.backups.selection import Selection
from brokers.framework.operations import runner, worker
from brokers.models import BackupSchedule, Cluster, Operation

logger = logging.getLogger(__name__)

CHECK_INTERVAL_MINUTES: Final = 5


def tick(now: datetime | None = None) -> None:
    """Start due backups, prune expired ones, and check the stored files. Called every minute."""
    now = now or timezone.now()
    for backup_schedule in BackupSchedule.objects.filter(enabled=True).select_related("cluster"):
        if backup_schedule.due <= now:
            _start_due_backup(backup_schedule, now)
        prune(backup_schedule)
    if now.minute % CHECK_INTERVAL_MINUTES == 0:
        for cluster in Cluster.objects.all():
            check_backups(cluster)


def start(
    cluster: Cluster,
    queues: Selection = None,
    *,
    scheduled: bool = False,
    reason: str = "",
    dispatch: bool = True,
    accept_risks: Sequence[str] = (),
) -> Operation:
    """Plan and confirm a backup and, if ``dispatch`` is set, pass it to a worker.

    Raises ClusterError if the backup cannot be planned.
    """
    params = {"queues": queues, "scheduled": scheduled, "accept_risks": accept_risks}
    operation = runner.plan_and_confirm(BackUp(), cluster, params, reason=reason)
    if dispatch:
        worker.start(operation)
    return operation


def recovery_point(cluster: Cluster) -> datetime | None:
    """Return the point in time that the newest complete backup of the whole cluster captures."""
    latest = cluster.complete_backups().filter(operation__params__queues=None).order_by("-cut").first()
    return None if latest is None else latest.cut


def _start_due_backup(backup_schedule: BackupSchedule, now: datetime) -> None:
    missed = int((now - backup_schedule.due) / timedelta(minutes=backup_schedule.every))
    next_due = backup_schedule.due + timedelta(minutes=backup_schedule.every) * (missed + 1)
    # Compare-and-set: if two schedulers run at once, only one updates the row.
    if not BackupSchedule.objects.filter(pk=backup_schedule.pk, due=backup_schedule.due).update(due=next_due):
        return
    if missed:
        logger.warning(
            "%d scheduled backups of %s were missed since %s",
            missed,
            backup_schedule.cluster,
            backup_schedule.due,
        )
    backup_schedule.due = next_due
    try:
        start(backup_schedule.cluster, scheduled=True)
    except ClusterError as error:
        logger.warning("the scheduled backup of %s failed to start: %s", backup_schedule.cluster, error)
