"""A node that a test can make stale, by creating the files below in the cluster's home directory."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from msgspec import structs

from brokers.embedded.engine import node_main
from brokers.embedded.engine.control.api import Command
from brokers.embedded.engine.management.cluster_view import ClusterRows
from brokers.embedded.engine.node.cluster.isolation import Isolation
from brokers.embedded.engine.node.cluster.notices import StatisticsReport
from brokers.embedded.engine.node.cluster.peer_dispatcher import PeerDispatcher
from brokers.embedded.engine.node.cluster.peers import LEASE, RAFT
from brokers.embedded.engine.node.listeners import requests

STALE_NODE: Final = "node1"
STALE_STATISTICS_FILE: Final = "stale-statistics"
"""The statistics of the queues that other nodes lead keep the counts from before the first message."""
STALE_METADATA_FILE: Final = "stale-metadata"
"""The node stays connected to its peers, but receives no log entries and no lease."""
PROGRAM: Final = ("-m", __name__, node_main.__name__)
"""The console recognizes the process of a node by the last argument."""


def inject_faults(home: Path) -> None:
    on_statistics = ClusterRows._on_statistics
    on_frame = PeerDispatcher.on_frame
    stale_statistics = home / STALE_STATISTICS_FILE
    stale_metadata = home / STALE_METADATA_FILE

    def receive_statistics(self: ClusterRows, node: int, report: StatisticsReport) -> None:
        if stale_statistics.exists():
            counts = dict.fromkeys(("messages", "ready", "unacked", "bytes"), 0)
            report = structs.replace(report, queues=[row | counts for row in report.queues])
        on_statistics(self, node, report)

    def receive_frame(self: PeerDispatcher, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        if channel not in (RAFT, LEASE) or not stale_metadata.exists():
            on_frame(self, node, channel, frame, rest)

    ClusterRows._on_statistics = receive_statistics  # type: ignore[method-assign]
    PeerDispatcher.on_frame = receive_frame  # type: ignore[method-assign]


def shorten_refusals() -> None:
    """Let an isolated node refuse requests without waiting for a majority, because it receives hundreds."""
    tick = Isolation.tick
    timeout_s = Command.MAJORITY_TIMEOUT_S

    def set_timeout(self: Isolation) -> None:
        tick(self)
        Command.MAJORITY_TIMEOUT_S = 0 if self.should_refuse_requests(0) else timeout_s

    Isolation.tick = set_timeout  # type: ignore[method-assign]
    requests.TIMEOUT_CHECK_INTERVAL_S = 0


if __name__ == "__main__":
    sys.argv.remove(node_main.__name__)
    if STALE_NODE in sys.argv:
        inject_faults(Path(sys.argv[sys.argv.index("--home") + 1]))
        shorten_refusals()
    sys.exit(node_main.main())
