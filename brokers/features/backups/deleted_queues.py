"""Finds the deleted queues of a cluster, and the newest backup or archive point of each.

No single record covers all deletions. The console's operations, the events of clients and the archive each record
some. A queue that is in a backup but not in the cluster was deleted without a record, for example when it expired.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from django.db.models import Max, Q, QuerySet

from brokers.backup_storage.keys import current_key_id
from brokers.domain.types import Queue, QueueKey
from brokers.features.backups.archive.runner import refresh
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.restore_queue import RestoreQueue
from brokers.features.queues.operations import DeleteQueue
from brokers.framework.live.client_texts import CLIENT_ACTION_TEXTS, describes, read_message_count
from brokers.framework.operations import visible_operations
from brokers.framework.operations.bulk import BACKGROUND_TYPE_SUFFIX
from brokers.framework.operations.identity import read_cluster_uid
from brokers.models import Backup, BackupQueue, Cluster, Event, Operation
from brokers.text.naming import queue_name

MAX_RECORDS_READ: Final = 200
"""Max deletions that are read from each source."""
MAX_UNRESTORABLE_LISTED: Final = 20
"""Clients delete temporary queues constantly. These must not hide the queues that can be restored."""
MAX_RECORD_DELAY: Final = timedelta(seconds=30)
"""Two records of one deletion can differ by this much, because the archive notices it in its next round."""


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A saved state of a queue: queue number ``number`` in the backup ``backup``, or else in the archive."""

    at: datetime
    backup: str = ""
    number: int = 0
    messages: int | None = None
    is_partial: bool = False


@dataclass(frozen=True, slots=True)
class Deletion:
    vhost: str
    name: str
    deleted: datetime | None
    """None if the deletion was not recorded."""
    point: RestorePoint | None
    exists_again: bool
    messages: int | None = None
    """The messages that were deleted with the queue, if an event names them."""
    restored_by: int | None = None
    """The ID of the latest operation that has restored the queue since. Another restore would create duplicates."""


@dataclass(frozen=True, slots=True)
class DeletionList:
    rows: list[Deletion]
    has_more: bool


def list_deletions(cluster: Cluster, search: str = "") -> DeletionList:
    """Return the latest deletion of each queue whose name contains ``search``, newest first.

    The caller must have checked that the user may view the whole cluster. Raises ``ClusterError``.
    """
    existing = {queue.key for queue in cluster.adapter().snapshot().queues}
    if cluster.archives.filter(enabled=True).exists():
        refresh(cluster)  # A deletion may be newer than the collector's last poll.
    archived = list(cluster.deleted_queues().filter(name__icontains=search)[:MAX_RECORDS_READ])
    saved = _usable_backup_queues(cluster).filter(name__icontains=search)
    events = _deletions_by_clients(cluster, search, saved)
    sources = (
        [((row.vhost, row.name), row.deleted) for row in archived],
        _deletions_by_console(cluster, search),
        [((event.vhost, event.queue), event.started) for event in events],
    )
    deleted_at: dict[QueueKey, datetime] = {}
    for source in sources:
        for key, at in source:
            deleted_at[key] = max(at, deleted_at.get(key, at))
    missing = _missing_queues(saved, existing)
    points: dict[QueueKey, list[RestorePoint]] = {key: [] for key in (*deleted_at, *missing)}
    for row in archived:
        points[row.vhost, row.name].append(RestorePoint(datetime.fromtimestamp(row.last_archived, UTC)))
    for key, point in _backup_points(saved, points):
        points[key].append(point)
    rows = [_to_deletion(key, deleted_at.get(key), points[key], key in existing) for key in points]
    latest_events = {(event.vhost, event.queue): event for event in reversed(events)}
    restores = _list_restores(cluster)
    rows = [
        replace(
            row,
            messages=_count_deleted_messages(row, latest_events.get((row.vhost, row.name))),
            restored_by=_find_restore(row, restores),
        )
        for row in rows
    ]
    restorable = [row for row in rows if row.point is not None]
    others = [row for row in rows if row.point is None and not Queue(row.vhost, row.name).is_helper]
    others.sort(key=_sort_time, reverse=True)
    listed = sorted([*restorable, *others[:MAX_UNRESTORABLE_LISTED]], key=_sort_time, reverse=True)
    is_truncated = any(len(source) >= MAX_RECORDS_READ for source in (*sources, missing))
    return DeletionList(listed, has_more=is_truncated or len(others) > MAX_UNRESTORABLE_LISTED)


def _to_deletion(
    key: QueueKey, deleted: datetime | None, points: list[RestorePoint], exists_again: bool
) -> Deletion:
    if exists_again and deleted is not None:
        # A later backup has the new queue, without the messages that were deleted.
        points = [point for point in points if point.at <= deleted]
    newest = max(points, key=lambda point: point.at, default=None)
    if newest is not None and deleted is not None and deleted < newest.at:
        deleted = None  # The record is about an earlier queue with the same name.
    return Deletion(*key, deleted=deleted, point=newest, exists_again=exists_again)


def _count_deleted_messages(row: Deletion, event: Event | None) -> int | None:
    if event is None or row.deleted is None or row.deleted - event.started > MAX_RECORD_DELAY:
        return None
    return read_message_count(event.text)


def _list_restores(cluster: Cluster) -> list[Operation]:
    """Return the latest restores that are complete, partial or in progress, newest first."""
    is_restore = Q(kind__in=(Restore.name, RestoreQueue.name))
    is_abandoned = Q(state__in=(Operation.State.PLANNED, Operation.State.FAILED, Operation.State.CANCELLED))
    return list(visible_operations(cluster, is_restore & ~is_abandoned)[:MAX_RECORDS_READ])


def _find_restore(row: Deletion, restores: Iterable[Operation]) -> int | None:
    if not row.exists_again or row.deleted is None:
        return None
    since = row.deleted
    return next((op.pk for op in restores if op.created >= since and _is_restored_by(row, op)), None)


def _is_restored_by(row: Deletion, operation: Operation) -> bool:
    params = operation.params
    if operation.kind == RestoreQueue.name:
        return (row.vhost, row.name) == (params["vhost"], params["name"])
    if params.get("prefix") or params.get("names"):
        return False  # The messages may have gone to a queue with another name.
    queues = params.get("queues")
    if queues is not None:
        return [row.vhost, row.name] in queues
    restored = BackupQueue.objects.filter(backup__cluster=operation.cluster_id, backup__name=params["backup"])
    return restored.filter(vhost=row.vhost, name=row.name, delayed=False).exists()


def _sort_time(row: Deletion) -> datetime:
    """Return the time of the deletion, or else the last time at which the queue is known to have existed."""
    last_saved = row.point.at if row.point is not None else datetime.min.replace(tzinfo=UTC)
    return row.deleted or last_saved


def _deletions_by_console(cluster: Cluster, search: str) -> list[tuple[QueueKey, datetime]]:
    is_deletion = Q(
        kind__in=(DeleteQueue.name, DeleteQueue.name + BACKGROUND_TYPE_SUFFIX),
        state__in=(Operation.State.DONE, Operation.State.PARTIAL),
    )
    deletions = []
    for operation in visible_operations(cluster, is_deletion)[:MAX_RECORDS_READ]:
        rejected = {name for name, _error in operation.result.get("failed", ())}
        for vhost, name in operation.params["queues"]:
            if search.lower() in name.lower() and queue_name(vhost, name) not in rejected:
                deletions.append(((vhost, name), operation.finished or operation.created))
    return deletions[:MAX_RECORDS_READ]


def _deletions_by_clients(cluster: Cluster, search: str, saved: QuerySet[BackupQueue]) -> list[Event]:
    """Return the latest deletions, newest first for each name. Churn cannot displace those of ``saved``."""
    # An event has no column for the action, but its text is stored with the message ID.
    message = CLIENT_ACTION_TEXTS["deleted"]
    events = Event.objects.visible_in(cluster).filter(
        severity=Event.Severity.WARNING, text__contains=message, queue__icontains=search
    )
    is_saved = Q(queue__in=saved.values("name"))
    return [
        event
        for condition in (is_saved, ~is_saved)
        for event in events.filter(condition).exclude(queue="")[:MAX_RECORDS_READ]
        if describes(event.text, "deleted")  # A refusal quotes the deletion that has caused it.
    ]


def _usable_backup_queues(cluster: Cluster) -> QuerySet[BackupQueue]:
    """Return the queues in the cluster's intact backups. An adopted backup can be of another cluster."""
    is_own = Q(operation__isnull=False) | Q(cluster_uid=read_cluster_uid(cluster))
    backups = cluster.backups.filter(
        is_own, completed__isnull=False, problem="", damage="", key_id__in=("", current_key_id())
    ).exclude(name__contains=Backup.STRANDED_MARKER)
    return BackupQueue.objects.filter(backup__in=backups, backup__cut__isnull=False, delayed=False)


def _missing_queues(saved: QuerySet[BackupQueue], existing: Collection[QueueKey]) -> list[QueueKey]:
    """Return the saved queues that no longer exist, starting with the most recently saved."""
    newest_first = saved.values_list("vhost", "name").annotate(cut=Max("backup__cut")).order_by("-cut")
    missing = [(vhost, name) for vhost, name, _cut in newest_first if (vhost, name) not in existing]
    return missing[:MAX_RECORDS_READ]


def _backup_points(
    saved: QuerySet[BackupQueue], keys: Collection[QueueKey]
) -> Iterator[tuple[QueueKey, RestorePoint]]:
    rows = saved.filter(name__in={name for _vhost, name in keys}).values_list(
        "vhost", "name", "number", "messages", "backup__name", "backup__cut", "backup__partial"
    )
    for vhost, name, number, messages, backup, cut, is_partial in rows:
        if cut is not None and (vhost, name) in keys:
            yield (vhost, name), RestorePoint(cut, backup, number, messages, is_partial)
