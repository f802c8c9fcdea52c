"""Discover and import backups that are in the store but not in this console's database, or not as completed.

They were written by another console, or by this one before it lost its database or restored an older one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from django.db import transaction
from django.db.models import QuerySet

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import MANIFEST_FILE, Manifest, read_manifest
from brokers.backup_storage.store import Store
from brokers.domain.errors import ClusterError
from brokers.models import Backup, BackupQueue, Cluster

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StoredBackup:
    """A backup in the store, with its manifest or the reason the manifest failed validation."""

    name: str
    manifest: Manifest | None
    error: str = ""

    @property
    def cut_time(self) -> datetime | None:
        """The point in time that the backup captures."""
        return None if self.manifest is None else from_timestamp(self.manifest.cut)


def list_unregistered() -> list[str]:
    """Return the names of complete backups that are not in the database. Raises BackupError."""
    names = Store().names()
    return sorted(set(names) - set(Backup.objects.values_list("name", flat=True)))


def read_manifests(names: Sequence[str]) -> Iterator[StoredBackup]:
    """Yield each backup's manifest. An invalid manifest yields an error and does not stop the rest."""
    store = Store()
    keys = Keys.load()
    for name in names:
        try:
            yield StoredBackup(name, read_manifest(store, name, keys))
        except ClusterError as error:
            yield StoredBackup(name, None, str(error))


def import_backup(cluster: Cluster, manifest: Manifest) -> Backup:
    """Register a stored backup under ``cluster``. It counts as manual, so it is never pruned."""
    backup = Backup(cluster=cluster, name=manifest.name)
    record_manifest(backup, manifest)
    return backup


def check_completed(backup: Backup) -> bool:
    """Return whether a backup is completed, and record its manifest if only the store has it.

    A restored database can be older than the store. Call this before writing to a backup or pruning it as aborted.

    Raises:
        BackupError: If the store or the manifest cannot be read.
    """
    store = Store()
    if backup.completed is None and MANIFEST_FILE in store.sizes(backup.name):
        record_manifest(backup, read_manifest(store, backup.name, Keys.load()))
    return backup.completed is not None


def check_incomplete(backups: QuerySet[Backup]) -> list[Backup]:
    """Apply ``check_completed`` to ``backups``, and return those that are known to have no manifest."""
    incomplete = []
    for backup in backups.filter(completed__isnull=True):
        try:
            if not check_completed(backup):
                incomplete.append(backup)
        except BackupError as error:
            logger.warning(
                "cannot check whether backup %s was completed: %s. Delete it if you do not need it.",
                backup.name,
                error,
            )
    return incomplete


@transaction.atomic
def record_manifest(backup: Backup, manifest: Manifest) -> None:
    """Save ``backup`` as completed, and replace its recorded contents with those of its manifest."""
    backup.created = from_timestamp(manifest.began)
    backup.cut = from_timestamp(manifest.cut)
    backup.completed = from_timestamp(manifest.ended)
    backup.definitions = asdict(manifest.definitions)
    backup.skipped_queues = [asdict(row) for row in manifest.left_out]
    backup.partial = manifest.partial
    backup.cluster_uid = manifest.cluster_id
    backup.messages = manifest.messages
    backup.size = manifest.bytes
    backup.stored = manifest.stored
    backup.removed_messages = sum(queue.gone for queue in manifest.queues)
    backup.encrypted = manifest.encrypted
    backup.key_id = Keys.load().id  # The caller has verified or signed the manifest with this key.
    backup.save()
    backup.queues.all().delete()
    BackupQueue.objects.bulk_create(
        BackupQueue(
            backup=backup,
            number=number,
            vhost=queue.vhost,
            name=queue.name,
            delayed=queue.delayed,
            arguments=queue.arguments,
            nodes=[queue.node],
            parts=[asdict(part) for part in queue.parts],
            messages=queue.messages,
            size=queue.bytes,
            removed_messages=queue.gone,
            time_index=queue.moments,
            gaps=queue.gaps,
            converted=queue.converted,
            done=True,
        )
        for number, queue in enumerate(manifest.queues, 1)
    )


def from_timestamp(seconds: float) -> datetime:
    """Convert a manifest timestamp (seconds since the epoch) to a UTC datetime."""
    return datetime.fromtimestamp(seconds, UTC)
