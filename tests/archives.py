"""Archive a cluster in the test's own process."""

from __future__ import annotations

import time
from contextlib import closing

from brokers.archiver.writer import Archiver, ArchiveSettings
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.domain.types import QueueKey
from brokers.features.backups.archive.runner import archive_keys, enable, refresh
from brokers.models import Archive, Cluster
from tests.timeouts import until

SETTINGS = ArchiveSettings(snapshot_interval_s=6 * 3600.0, retention_s=7 * 86_400.0)


def open_archiver(row: Archive) -> Archiver:
    """Return an archiver whose rounds the test controls. It has no lease, so no supervisor may run the cluster."""
    store = ArchiveStore(row.store or None)
    archiver = Archiver(row.cluster.adapter(), row.name, row.cluster.name, archive_keys(row), store)
    archiver.resume()
    return archiver


def archive_and_delete(row: Cluster, queue: QueueKey) -> None:
    """Start a new archive, and delete ``queue`` as soon as the archive has all of its messages."""
    archive = enable(row, new=True)
    started_at = time.time()
    with closing(open_archiver(archive)) as archiver:

        def write_round() -> float:
            complete = archiver.write_round(SETTINGS).complete
            refresh(row)
            return complete or 0.0

        until(lambda: write_round() > started_at, "the archive is complete")
        row.adapter().topology().delete_queue(queue)
        deletions = archive.deletions.filter(vhost=queue[0], name=queue[1])
        until(lambda: write_round() and deletions.exists(), "the archiver has seen the deletion")
