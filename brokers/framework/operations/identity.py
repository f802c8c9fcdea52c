"""Detects that a cluster's data or the console's database was replaced (docs/design/recovery.md#identities)."""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Final

from django.apps import apps
from django.conf import settings
from django.db import connection, transaction
from django.db.models import F, Max, QuerySet
from django.utils import timezone

from brokers.domain.errors import ClusterError, RequestRejected, TemporarilyUnavailable
from brokers.framework.operations import OPERATION_TYPES, guard
from brokers.framework.operations.base import BackgroundOperation
from brokers.models import Backup, Cluster, DatabaseIdentity, Operation
from brokers.signals import action_performed
from brokers.system.files import locked, write_atomically
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

GENERATION_FILE: Final = "database-generation"
"""The file in ``MQ_HOME`` with the last generation and the last operation ID that this console has seen."""
MAX_LEGACY_IDLE_TIME: Final = timedelta(minutes=10)
SKIPPED_OPERATION_IDS: Final = 100_000
"""The IDs that a restore skips, because other consoles may have used them."""


def read_cluster_uid(cluster: Cluster) -> str:
    """Return the ID of a cluster's data, or an empty string: a cluster that is down can still be repaired."""
    with suppress(ClusterError):
        return cluster.adapter().uid().encode("unicode_escape").decode()  # PostgreSQL cannot store NUL.
    return ""


def check_cluster(operation: Operation) -> None:
    """Raise ``ClusterError`` if the cluster has other data than when ``operation`` was confirmed."""
    # An operation has no ID if it was confirmed in an outage, or by an earlier release.
    if not operation.cluster_uid and guard.is_deletion(operation):
        operation.cluster_uid = read_cluster_uid(operation.cluster)
        operation.save(update_fields=["cluster_uid"])
    if not operation.cluster_uid or (uid := read_cluster_uid(operation.cluster)) == operation.cluster_uid:
        return
    if uid:
        raise RequestRejected(
            _(
                "The cluster's data was replaced after this operation was confirmed. Start it again if necessary."
            )
        )
    if guard.is_deletion(operation):
        raise TemporarilyUnavailable(_("cannot read the cluster's ID"))


@transaction.atomic
def check_database(restored_from: str = "") -> int:
    """Stop outdated work if the database was restored, and return a new generation, which exceeds all earlier ones.

    Call this before acting on a stored decision, and after storing one, so that earlier copies are recognized.
    ``restored_from`` names the backup that the caller has just restored.
    """
    location = _read_location()
    row, is_new = DatabaseIdentity.objects.select_for_update().get_or_create(
        pk=1, defaults={"location": location}
    )
    if is_new:  # Earlier releases store no identity, so their dump cannot be distinguished from an upgrade.
        idle = Operation.objects.filter(changed__lt=timezone.now() - MAX_LEGACY_IDLE_TIME)
        _stop_operations(idle.filter(kind__in=guard.LEGACY_DELETIONS))
    seen_generation, seen_id = _read_generation_file()
    last_id = max(seen_id, Operation.objects.aggregate(last=Max("pk", default=0))["last"])
    if restored_from or row.location != location or row.generation < seen_generation:
        logger.warning("the console's database was restored or moved; its open operations are stopped")
        action_performed.send(DatabaseIdentity, kind="console.recovered", subject=restored_from or "database")
        last_id += SKIPPED_OPERATION_IDS
        _set_last_operation_id(last_id)
        _stop_operations(Operation.objects.all())
        # Commands that run without the console import this module, and lack the sessions app.
        apps.get_model("sessions", "Session").objects.all().delete()  # Their users may have signed out since.
        for user in apps.get_model(settings.AUTH_USER_MODEL).objects.all():
            user.revoke_credentials("database restored")  # Any of them may have been revoked since.
        # The retention limits may have been raised since, so only an operator deletes these backups.
        Backup.objects.update(scheduled=False)
    # The time also exceeds the generations that other consoles have seen, so they do not handle the restore again.
    row.location = location
    row.generation = max(row.generation + 1, seen_generation + 1, time.time_ns())
    row.save()
    # With a full disk, the error is logged and operators can still act.
    transaction.on_commit(lambda: _write_generation_file(row.generation, last_id), robust=True)
    return row.generation


def _read_location() -> str:
    """Return a property of the database's storage that a dump or a copy does not preserve."""
    with connection.cursor() as cursor:
        if connection.vendor == "sqlite":
            file = cursor.execute("PRAGMA database_list").fetchone()[2]
            return str(Path(file).stat().st_ino) if file else ""
        # xmin is the transaction that wrote the row. A physical replica has the same values.
        cursor.execute(
            "SELECT concat_ws(' ', (pg_control_system()).system_identifier, current_database(), xmin) "
            "FROM django_migrations ORDER BY id LIMIT 1"
        )
        return str(cursor.fetchone()[0])


def _read_generation_file() -> tuple[int, ...]:
    path: Path = settings.MQ_HOME / GENERATION_FILE
    return tuple(map(int, path.read_bytes().split())) if path.exists() else (0, 0)


def _write_generation_file(generation: int, last_id: int) -> None:
    # SQLite does not sync its commits, so a power failure would look like a restore.
    with suppress(FileNotFoundError), Path(f"{connection.settings_dict['NAME']}-wal").open("rb") as log:
        os.fsync(log.fileno())
    with locked(settings.MQ_HOME / f"{GENERATION_FILE}.lock"):
        if generation > _read_generation_file()[0]:
            write_atomically(settings.MQ_HOME / GENERATION_FILE, f"{generation} {last_id}\n".encode(), 0o644)


def _set_last_operation_id(last_id: int) -> None:
    with connection.cursor() as cursor:
        if connection.vendor == "sqlite":
            cursor.execute("DELETE FROM sqlite_sequence WHERE name = 'brokers_operation'")
            cursor.execute("INSERT INTO sqlite_sequence VALUES ('brokers_operation', %s)", [last_id])
        else:
            cursor.execute("SELECT setval(pg_get_serial_sequence('brokers_operation', 'id'), %s)", [last_id])


def _stop_operations(operations: QuerySet[Operation]) -> None:
    """Fail inline and destructive operations, whose plans could now match newer messages. Pause the others."""
    queryset = operations.filter(state__in=Operation.OPEN_STATES)
    for operation in queryset.filter(kind__in=list(OPERATION_TYPES)):
        kind = OPERATION_TYPES[operation.kind]
        if isinstance(kind, BackgroundOperation):
            if not guard.is_deletion(operation):
                continue
            operation.result = kind.stored_partial_result(operation)
        operation.state = Operation.State.FAILED
        operation.finished = timezone.now()
        operation.control_request = operation.lease = ""
        operation.error = _(
            "The console's database was restored, so this operation may already have run. Check its result, "
            "and start it again if necessary."
        )
        operation.save()
    step = _(
        "The console's database was restored. Check this operation's progress, then resume or cancel it."
    )
    queryset.update(attempts=F("attempts") + 1, step=step, changed=timezone.now())
    running = queryset.exclude(state=Operation.State.PAUSED)
    running.filter(control_request="").update(control_request=Operation.ControlRequest.PAUSE)
