"""Enable, disable and run archives. Each archive has one thread, in one process at a time."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from django.db import DatabaseError, connection, transaction
from django.utils import timezone

from brokers.adapters.errors import ClusterError
from brokers.features.backups.archive.manifest import create_archive
from brokers.features.backups.archive.queue_index import ArchivedLog
from brokers.features.backups.archive.store import ArchiveStore, Fence
from brokers.features.backups.archive.writer import Archiver, ArchiveSettings, ArchiveStatus, SiteChanged
from brokers.features.backups.errors import BackupError
from brokers.features.backups.keys import Keys
from brokers.models import Archive, Cluster, DeletedQueue
from brokers.utils import leases
from brokers.utils.translatable import gettext as _

logger = logging.getLogger(__name__)

ROUND_INTERVAL_S: Final = 2.0
"""Interval between archiving rounds, and before a retry after an error."""
POLL_INTERVAL_S: Final = 1.0
"""Interval between checks for enabled archives."""
LEASE_DURATION: Final = timedelta(seconds=30)


def run(stop: threading.Event) -> None:
    """Run all enabled archives until ``stop`` is set."""
    leases.run_per_row(
        Archive.objects.filter(enabled=True),
        lambda row, end: _run_archive(row.pk, end),
        stop,
        POLL_INTERVAL_S,
    )


def _run_archive(pk: int, stop: threading.Event) -> None:
    """Run one archive whenever its lease is available, until ``stop`` is set."""
    lease_token = leases.new_token()
    try:
        while not stop.is_set():
            if _acquire_lease(pk, lease_token):
                _write_rounds(pk, lease_token, stop)
            stop.wait(ROUND_INTERVAL_S)
    except DatabaseError as error:
        logger.warning("archive %d is waiting for the database: %s", pk, error)
    finally:
        connection.close()


def _write_rounds(pk: int, lease_token: str, stop: threading.Event) -> None:
    """Archive new log entries periodically while the lease is held. Errors are recorded and retried."""
    row = Archive.objects.select_related("cluster").get(pk=pk)
    archiver: Archiver | None = None
    try:
        while not stop.is_set():
            started_at = time.monotonic()
            try:
                with leases.keep_alive(Archive.objects.filter(pk=pk), LEASE_DURATION, lease_token):
                    archiver = archiver or open_archiver(row)
                    status = archiver.write_round(archive_settings(row))
            except ClusterError as error:
                if not _record_error(row, lease_token, str(error)) or isinstance(error, SiteChanged):
                    return
                has_more = False
            else:
                if not _record_status(row, lease_token, status):
                    return
                has_more = status.has_more
            if not has_more:
                stop.wait(max(0.1, ROUND_INTERVAL_S - (time.monotonic() - started_at)))
            row.refresh_from_db(fields=["enabled", "base_hours", "keep_days"])
            if not row.enabled:
                return
    finally:
        if archiver is not None:
            archiver.close()
        leases.release(Archive.objects.filter(pk=pk), lease_token)


def open_archiver(row: Archive) -> Archiver:
    """Return an archiver that resumes where the archive ends. Raises ClusterError."""
    keys, store = archive_keys(row), ArchiveStore(row.store or None)
    cluster = row.cluster.adapter()
    topology = cluster.logs().topology_snapshot()
    if not topology.is_writable:
        raise SiteChanged(_("the role of this site has changed; only the primary site archives"))
    archiver = Archiver(
        cluster,
        row.name,
        row.cluster.name,
        keys,
        store,
        partial(_record_deletions, row),
        Fence(topology.epoch),
    )
    try:
        archiver.resume(row.round)
    except BaseException:
        archiver.close()
        raise
    return archiver


def _record_deletions(
    row: Archive, archived_logs: Sequence[ArchivedLog], last_archived: float, moment: float
) -> None:
    values = {"archive": row, "deleted": _to_datetime(moment), "last_archived": last_archived}
    DeletedQueue.objects.bulk_create(
        [
            DeletedQueue(group=archived_log.group, vhost=archived_log.vhost, name=archived_log.name, **values)
            for archived_log in archived_logs
        ],
        ignore_conflicts=True,
    )


def archive_settings(row: Archive) -> ArchiveSettings:
    """Return the archive's snapshot interval and retention period."""
    return ArchiveSettings(snapshot_interval_s=row.base_hours * 3600.0, retention_s=row.keep_days * 86_400.0)


def archive_keys(row: Archive) -> Keys:
    """Return the archive's keys. Raises BackupError if it is encrypted and no key is configured."""
    keys = Keys.load()
    if not row.encrypted:
        return replace(keys, encrypting=None)
    if keys.encrypting is None:
        raise BackupError(
            _("archive %s is encrypted: set MQ_BACKUP_KEY to the key it was created with") % row.name
        )
    return keys


def _acquire_lease(pk: int, lease_token: str) -> bool:
    return bool(leases.acquire(Archive.objects.filter(pk=pk, enabled=True), LEASE_DURATION, lease_token))


def _record_status(row: Archive, lease_token: str, status: ArchiveStatus) -> bool:
    """Save the archive's status and renew the lease. Return False if the lease was lost."""
    if row.earliest != (earliest := _to_datetime(status.earliest)) and earliest is not None:
        row.deletions.filter(last_archived__lt=status.earliest).delete()  # no longer restorable
    row.written += status.written
    row.earliest = earliest
    row.round = status.round
    is_damaged = any(
        gap.reason == "damage" and gap.overlaps(status.complete or 0.0, math.inf) for gap in status.gaps
    )
    problem = (
        _("Archive files are missing or corrupt. New base snapshots are in progress.") if is_damaged else ""
    )
    row.problem = problem
    return _renew_lease(
        row,
        lease_token,
        problem=problem,
        timeline=status.timeline,
        gaps=[asdict(gap) for gap in status.gaps],
        complete=_to_datetime(status.complete),
        earliest=earliest,
        round=status.round,
        queues=status.queues,
        behind=status.behind,
        written=row.written,
    )


def _record_error(row: Archive, lease_token: str, text: str) -> bool:
    if row.problem != text:
        logger.warning("archive %s is stalled: %s", row.name, text)
    row.problem = text
    return _renew_lease(row, lease_token, problem=text)


def _renew_lease(row: Archive, lease_token: str, **changes: object) -> bool:
    return leases.renew(Archive.objects.filter(pk=row.pk), LEASE_DURATION, lease_token, **changes)


def _to_datetime(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC)


def describe(archive: Archive) -> dict[str, Any]:
    """Return the status of an archive for the command line."""
    lag = archive.lag
    return {
        "name": archive.name,
        "store": archive.store,
        "enabled": archive.enabled,
        "encrypted": archive.encrypted,
        "recovery_point_seconds": None if lag is None else round(lag, 1),
        "complete": archive.complete and archive.complete.isoformat(),
        "earliest": archive.earliest and archive.earliest.isoformat(),
        "queues": archive.queues,
        "behind": archive.behind,
        "written": archive.written,
        "problem": archive.problem,
        "timeline": archive.timeline,
        "gaps": archive.gaps,
    }


def enable(
    cluster: Cluster,
    *,
    store: str = "",
    encrypted: bool | None = None,
    base_hours: int = 6,
    keep_days: int = 7,
    new: bool = False,
) -> Archive:
    """Enable archiving for a cluster, resuming its latest archive unless ``new`` is set.

    If ``encrypted`` is None, an existing archive keeps its setting and a new one is encrypted if a key is
    configured.

    Raises:
        ClusterError: If the cluster does not support archiving, or the store or key is unusable.
    """
    cluster.adapter().logs()
    row = None if new else cluster.archives.first()
    if row is None or (row.store != store and store) or encrypted not in (None, row.encrypted):
        row = Archive(cluster=cluster, name=f"archive-{cluster.slug}-{secrets.token_hex(4)}", store=store)
        row.encrypted = Keys.load().encrypting is not None if encrypted is None else encrypted
    is_new = row.pk is None
    row.base_hours, row.keep_days = base_hours, keep_days
    row.enabled, row.problem, row.since = True, "", timezone.now()
    keys, archive_store = archive_keys(row), ArchiveStore(row.store or None)
    if is_new:
        create_archive(archive_store, keys, row.name)
    with transaction.atomic():
        cluster.archives.filter(enabled=True).exclude(pk=row.pk).update(enabled=False)
        row.save()
    return row


def disable(cluster: Cluster) -> None:
    """Disable archiving for a cluster. Archived data is retained."""
    cluster.archives.filter(enabled=True).update(enabled=False, problem="")
