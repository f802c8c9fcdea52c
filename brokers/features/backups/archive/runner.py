"""Enable and disable archives, and copy their status from the cluster and the store to the console's database.

The cluster has the settings, and the broker's archivers write the archive (``service``). The coverage that the
console shows comes from the signed head in the store from which it would restore, never from their reports.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from django.db import DatabaseError, connection, transaction
from django.utils import timezone

from brokers.adapters import EMBEDDED
from brokers.adapters.control.logs import ArchiveConfig, ArchiveState
from brokers.backup_storage.archive.coverage import Gap
from brokers.backup_storage.archive.manifest import create_archive
from brokers.backup_storage.archive.manifest_writer import load_segment, verify_archive_identity
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore, check_epoch
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.domain.errors import ClusterError
from brokers.features.readiness.locations import store_warning
from brokers.framework.db.polling import prepare
from brokers.models import Archive, Cluster, DeletedQueue
from brokers.system import clock
from brokers.system.secret_url import SecretUrl
from brokers.text.translatable import deserialize, join_texts
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 1.0
IDLE_POLL_INTERVAL_S: Final = 30.0
"""The interval while the database has no enabled archive."""
STALLED_AFTER_S: Final = 20.0
"""The time without progress after which an archive is stalled. It allows for an archiver's start or failover."""
_SETTINGS: Final = ("revision", "name", "store", "enabled", "encrypted", "base_hours", "keep_days")


@contextmanager
def follow_archives() -> Iterator[None]:
    """Refresh the archive's status in a background thread for the duration of the ``with`` block."""
    stop = threading.Event()
    threading.Thread(target=_refresh_periodically, args=(stop,), name="archive", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


def _refresh_periodically(stop: threading.Event) -> None:
    due_at = 0.0
    find_enabled = prepare(Archive.objects.filter(enabled=True).values("pk"))
    while not stop.wait(POLL_INTERVAL_S):
        try:
            if clock.monotonic() >= due_at or find_enabled():
                due_at = clock.monotonic() + IDLE_POLL_INTERVAL_S
                for cluster in Cluster.objects.filter(kind=EMBEDDED):
                    refresh(cluster)
        except DatabaseError as error:
            logger.warning("the archive's status is waiting for the database: %s", error)
            connection.close()


@dataclass(frozen=True, slots=True)
class ArchiverStatus:
    """An item of ``Archive.archivers``."""

    host: str
    is_writer: bool
    problem: str


def refresh(cluster: Cluster) -> None:
    """Update the row of the cluster's current archive. Errors are stored as its ``problem``."""
    state = None
    problem = None
    try:
        state = _exchange_settings(cluster)
    except ClusterError as error:
        problem = str(error)
    if (row := cluster.archives.first()) is None:
        return
    changes: dict[str, Any] = {}
    try:
        changes = _read_status(row, state)
    except BackupError as error:
        problem = problem or str(error)
    if state is not None:
        changes["archivers"] = [
            asdict(ArchiverStatus(item.host, item.token == state.writer, deserialize(item.problem)))
            for item in state.archivers
        ]
        if not state.is_writable:
            changes["since"] = timezone.now()  # The lag counts from the promotion.
        problem = problem or _find_problem(row, state, changes.get("refreshed_until", 0.0))
    changes["problem"] = (problem or changes.get("problem", "")) if row.enabled else ""
    # Another process may have changed the settings, or read a later head, in the meantime.
    Archive.objects.filter(pk=row.pk, revision=row.revision, refreshed_until=row.refreshed_until).update(
        **changes
    )


def _exchange_settings(cluster: Cluster) -> ArchiveState:
    """Copy the newer settings. The console has them if the cluster was created again or rolled back."""
    row = cluster.archives.first()
    logs = cluster.adapter().logs()
    state = logs.archive_state()
    if row is not None and (state.config is None or row.revision > state.config.revision):
        logs.configure_archive(_to_config(row))
    elif state.config is not None and (row is None or row.revision < state.config.revision):
        _save_settings(cluster, state.config)
    return state


def _to_config(row: Archive) -> ArchiveConfig:
    settings = {name: getattr(row, name) for name in _SETTINGS}
    return ArchiveConfig(**settings, key_id=Keys.load().id, cluster_name=row.cluster.name)


def _save_settings(cluster: Cluster, config: ArchiveConfig) -> Archive:
    values = {name: getattr(config, name) for name in _SETTINGS} | {"problem": "", "since": timezone.now()}
    with transaction.atomic():
        cluster.archives.filter(enabled=True).update(enabled=False, problem="")
        return cluster.archives.update_or_create(name=config.name, defaults=values)[0]


def _read_status(row: Archive, state: ArchiveState | None) -> dict[str, Any]:
    """Return the row's values according to the archive's head, and store the new deletions. Raises BackupError."""
    store = ArchiveStore(row.store or None)
    keys = archive_keys(row)
    if (head := verify_archive_identity(store, keys, row.name)) is None:
        return {}
    if row.enabled and row.complete and state is not None and state.is_writable:
        # The new primary's rounds lack the messages that a former primary still confirms, so its lag must grow.
        check_epoch(row.name, head.epoch, state.epoch)
    if head.last_deletion > row.refreshed_until:
        for number in range(head.segment, head.first - 1, -1):
            if (loaded := load_segment(store, keys, row.name, number)) is None:
                continue  # The archiver reports the damage.
            if loaded[0].head.last_deletion <= row.refreshed_until:
                break
            deletions = [
                DeletedQueue(
                    archive=row,
                    group=item.group,
                    vhost=item.vhost,
                    name=item.name,
                    deleted=datetime.fromtimestamp(item.moment, UTC),
                    last_archived=item.last_archived,
                )
                for item in loaded[0].deletions
            ]
            DeletedQueue.objects.bulk_create(deletions, ignore_conflicts=True)
    if head.earliest is not None and row.earliest != _to_datetime(head.earliest):
        row.deletions.filter(last_archived__lt=head.earliest).delete()  # no longer restorable
    is_damaged = any(
        gap.reason == "damage" and gap.overlaps(head.complete or 0.0, math.inf) for gap in head.gaps
    )
    return {
        **{name: getattr(head, name) for name in ("timeline", "round", "queues", "behind", "written")},
        "gaps": [asdict(gap) for gap in head.gaps],
        "complete": _to_datetime(head.complete),
        "earliest": _to_datetime(head.earliest),
        "refreshed_until": head.moment,
        "problem": _("Archive files are missing or corrupt. New base snapshots are in progress.")
        if is_damaged
        else "",
    }


def _find_problem(row: Archive, state: ArchiveState, last_round_at: float) -> str | None:
    if not state.is_writable:
        return _("This site is not the primary. Archiving continues when it is promoted.")
    # The writer's problem counts, or else the reasons why no machine can write.
    reports = [item for item in state.archivers if item.token == state.writer] or state.archivers
    if reports and all(item.problem for item in reports):
        return join_texts("; ", (f"{item.host}: " + deserialize(item.problem) for item in reports))
    if clock.time() - max(last_round_at, row.since.timestamp()) > STALLED_AFTER_S:
        return _("No archiver writes to the console's copy of the store. Check archiver.log on each machine.")
    return None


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


def _to_datetime(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC)


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The status of an archive, as the command line prints it."""

    name: str
    store: str
    enabled: bool
    encrypted: bool
    recovery_point_seconds: float | None
    location_warning: str
    complete: str | None
    earliest: str | None
    queues: int
    behind: int
    written: int
    problem: str
    timeline: int
    gaps: list[Gap]
    archivers: list[ArchiverStatus]


def describe(archive: Archive) -> ArchiveStatus:
    lag = archive.lag
    return ArchiveStatus(
        name=archive.name,
        store=str(SecretUrl(archive.store, "path")),
        enabled=archive.enabled,
        encrypted=archive.encrypted,
        recovery_point_seconds=None if lag is None else round(lag, 1),
        location_warning=store_warning(archive.store),
        complete=archive.complete.isoformat() if archive.complete else None,
        earliest=archive.earliest.isoformat() if archive.earliest else None,
        queues=archive.queues,
        behind=archive.behind,
        written=archive.written,
        problem=archive.problem,
        timeline=archive.timeline,
        gaps=msgspec.convert(archive.gaps, list[Gap]),
        archivers=[ArchiverStatus(**item) for item in archive.archivers],
    )


def enable(
    cluster: Cluster,
    *,
    store: str = "",
    encrypted: bool | None = None,
    base_hours: int = 6,
    keep_days: int = 7,
    new: bool = False,
    name: str = "",
) -> Archive:
    """Enable archiving for a cluster, resuming its latest archive unless ``new`` is set.

    If ``encrypted`` is None, an existing archive keeps its setting and a new one is encrypted if a key is
    configured. ``name`` selects an archive that exists in ``store``, such as that of the other site.

    Raises:
        ClusterError: If the cluster is unavailable or does not support archiving, or the store or key is unusable.
    """
    _exchange_settings(cluster)
    row = None if new else cluster.archives.first()
    if name:
        is_encrypted = ArchiveReader(ArchiveStore(store or None), name, Keys.load()).encrypted
        row = Archive(cluster=cluster, name=name, store=store, encrypted=is_encrypted)
    elif row is None or (row.store != store and store) or encrypted not in (None, row.encrypted):
        row = Archive(cluster=cluster, name=f"archive-{cluster.slug}-{secrets.token_hex(4)}", store=store)
        row.encrypted = Keys.load().encrypting is not None if encrypted is None else encrypted
        create_archive(ArchiveStore(row.store or None), archive_keys(row), row.name)
    # With another key than the archive's, the new settings would lock out all archivers.
    verify_archive_identity(ArchiveStore(row.store or None), archive_keys(row), row.name)
    return _configure(row, enabled=True, base_hours=base_hours, keep_days=keep_days)


def disable(cluster: Cluster) -> None:
    """Disable archiving for a cluster. Archived data is retained. Raises ClusterError."""
    _exchange_settings(cluster)
    if (row := cluster.archives.first()) is not None:
        _configure(row, enabled=False)


def _configure(row: Archive, **changes: Any) -> Archive:
    latest = row.cluster.archives.first()
    config = replace(_to_config(row), revision=1 if latest is None else latest.revision + 1, **changes)
    row.cluster.adapter().logs().configure_archive(config)
    return _save_settings(row.cluster, config)
