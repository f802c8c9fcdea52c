"""Archive a real cluster in the test's own process."""

from __future__ import annotations

import time
from contextlib import closing

from brokers.adapters.types import QueueKey
from brokers.features.backups.archive.runner import archive_settings, enable, open_archiver
from brokers.models import Cluster
from tests.timeouts import until


def archive_and_delete(row: Cluster, queue: QueueKey) -> None:
    """Start a new archive, and delete ``queue`` as soon as the archive has all of its messages."""
    archive, started_at = enable(row, new=True), time.time()
    with closing(open_archiver(archive)) as archiver:

        def write_round() -> float:
            return archiver.write_round(archive_settings(archive)).complete or 0.0

        until(lambda: write_round() > started_at, "the archive is complete")
        row.adapter().topology().delete_queue(queue)
        deletions = archive.deletions.filter(vhost=queue[0], name=queue[1])
        until(lambda: write_round() and deletions.exists(), "the archiver has seen the deletion")
