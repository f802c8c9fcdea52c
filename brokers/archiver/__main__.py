"""``python -m brokers.archiver MQ_HOME``: run the archiver. A supervisor starts it."""

from __future__ import annotations

import logging
import signal
import sys
import threading
from pathlib import Path

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.archiver.service import ArchiverService
from brokers.backup_storage.archive.store import NodeDisk
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.json_log import create_formatter
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.safe_log import RateLimit
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.system.allocator import limit_retained_memory, start_trimming
from brokers.system.tls import disable_strict_flag_in_libraries


def read_node_disk(home: Path) -> NodeDisk:
    """Compute the limit of the disk alarm as the nodes do. A console without nodes may share a disk with some."""
    nodes = max(1, len(ClusterConfig.load(home).local_nodes))
    limits = ResourceLimits.from_environment(nodes, LogSettings().fit_to_disk(home).segment_bytes)
    return NodeDisk(home, limits.disk_free_bytes)


def main() -> int:
    limit_retained_memory()
    start_trimming()
    disable_strict_flag_in_libraries()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(create_formatter("archiver"))
    handler.addFilter(RateLimit())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    home = Path(sys.argv[1])
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    ArchiverService(EmbeddedCluster(home, is_console=False), home, lambda: read_node_disk(home)).run(stop)
    return 0 if stop.is_set() else 1


if __name__ == "__main__":
    sys.exit(main())
