"""Backup and archive metrics of a cluster, read from the console's database."""

from __future__ import annotations

from typing import Final

from django.db.models import Q

from brokers.models import Cluster, Operation

DAMAGE_REPORT_S: Final = 86_400
"""An archive counts as damaged for this long after the end of a gap that damage has caused."""


def backup_metrics(cluster: Cluster, now: float) -> dict[str, float]:
    """Return the known backup metrics (in seconds, except for the counts of damage and failures)."""
    metrics = {}
    has_backups = cluster.backups.exists()
    completed = cluster.complete_backups() if has_backups else cluster.backups.none()
    newest = completed.order_by("-completed").first()
    if newest is not None and newest.completed is not None:
        metrics["backup_age"] = now - newest.completed.timestamp()
        last_verified = completed.filter(verified__isnull=False).order_by("-verified").first()
        first = completed.order_by("completed").first()
        since = (
            last_verified.verified
            if last_verified is not None
            else first.completed
            if first is not None
            else None
        )
        if since is not None:
            metrics["backup_unverified"] = now - since.timestamp()
    schedule = cluster.backup_schedules.filter(enabled=True).first()
    if schedule is not None:
        # The due time advances when a backup starts, so only the completed backups reveal a failure.
        is_scheduled = Q(scheduled=True) | Q(operation__params__scheduled=True)  # A restore clears the field.
        newest = completed.filter(is_scheduled).order_by("-cut").first()
        since = newest.cut if newest is not None and newest.cut is not None else schedule.created
        metrics["backup_overdue"] = now - min(
            schedule.due.timestamp(), since.timestamp() + 60 * schedule.every
        )
    archive = cluster.archives.filter(enabled=True).first()
    if archive is not None:
        # The archiver runs on another machine. If its clock is ahead, a negative lag would hide a stall.
        metrics["archive_lag"] = abs(now - max(archive.complete or archive.since, archive.since).timestamp())
    if archive is not None or has_backups:
        ends = [gap["end"] or now for gap in (archive.gaps if archive else ()) if gap["reason"] == "damage"]
        is_archive_damaged = any(end > now - DAMAGE_REPORT_S for end in ends)
        damaged_count = cluster.backups.exclude(damage="", problem="").count()
        metrics["backups_damaged"] = damaged_count + 1 if is_archive_damaged else damaged_count
    metrics["backups_failed"] = _count_failures(cluster)
    return {name: max(0.0, value) for name, value in metrics.items()}


def _count_failures(cluster: Cluster) -> int:
    """Count the backups and verifications that have failed since the last success of their kind."""
    state = Operation.State
    unsuccessful = (state.FAILED, state.PARTIAL)
    if not cluster.operations.filter(kind__in=("backup", "verify"), state__in=unsuccessful).exists():
        return 0
    backups, verifications = (cluster.operations.filter(kind=kind) for kind in ("backup", "verify"))
    count = 0
    for failures, replacements in (
        # A backup of some queues, or of the definitions, does not make up for a failed one.
        (backups.filter(state__in=unsuccessful), backups.filter(params__queues=None)),
        (verifications.filter(state=state.FAILED), verifications),
    ):
        since = replacements.filter(state=state.DONE).values_list("created", flat=True).first()
        count += (failures.filter(finished__gt=since) if since else failures).count()
    return count
