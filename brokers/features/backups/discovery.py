"""Discover and import backups that are in the store but not in this console's database.

They were written by another console, or by this one before it lost its database.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from django.db import transaction

from brokers.adapters.errors import ClusterError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import Manifest, read_manifest
from brokers.backup_storage.store import Store
from brokers.models import Backup, BackupQueue, Cluster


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
    store, keys = Store(), Keys.load()
    for name in names:
        try:
            yield StoredBackup(name, read_manifest(store, name, keys))
        except ClusterError as error:
            yield StoredBackup(name, None, str(error))


def import_backup(cluster: Cluster, manifest: Manifest) -> Backup:
    """Register a stored backup under ``cluster``. It counts as manual, so it is never pruned."""
    with transaction.atomic():
        backup = Backup.objects.create(
            cluster=cluster,
            name=manifest.name,
            created=from_timestamp(manifest.began),
            cut=from_timestamp(manifest.cut),
            completed=from_timestamp(manifest.ended),
            definitions=asdict(manifest.definitions),
            skipped_queues=[asdict(row) for row in manifest.left_out],
            partial=manifest.partial,
            cluster_uid=manifest.cluster_id,
            messages=manifest.messages,
            size=manifest.bytes,
            stored=manifest.stored,
            removed_messages=sum(queue.gone for queue in manifest.queues),
            encrypted=manifest.encrypted,
            key_id=Keys.load().id,  # The caller has verified or signed the manifest with this key.
        )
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
    return backup


def from_timestamp(seconds: float) -> datetime:
    """Convert a manifest timestamp (seconds since the epoch) to a UTC datetime."""
    return datetime.fromtimestamp(seconds, UTC)
