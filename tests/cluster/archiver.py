"""Run an archiver in a separate process that tests can kill: ``python -m tests.cluster.archiver HOME STORE
NAME``.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import django


def main() -> None:
    django.setup()
    from brokers.adapters.embedded.cluster import EmbeddedCluster
    from brokers.archiver.writer import Archiver, ArchiveSettings
    from brokers.backup_storage.archive.store import ArchiveStore
    from brokers.backup_storage.keys import Keys
    from brokers.domain.errors import ClusterError

    home, store, name = sys.argv[1:]
    archiver = Archiver(EmbeddedCluster(Path(home)), name, "local", Keys.load(), ArchiveStore(store))
    archiver.resume()
    while True:
        try:
            head = archiver.write_round(ArchiveSettings(snapshot_interval_s=5.0, retention_s=3600.0))
            print(f"complete={head.complete}", flush=True)
        except ClusterError as error:
            print(error, flush=True)
        time.sleep(0.2)


main()
