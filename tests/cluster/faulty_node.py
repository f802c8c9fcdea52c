"""A node with injected faults: ``python -m tests.cluster.faulty_node``, with the usual node options.

Every replica fails to apply an entry that contains ``POISON``. On ``FAULTY_NODE``, a leader fails to deliver
a message that contains ``LEADER_POISON``. Every proxy fails on a delivery that contains ``PROXY_POISON``. The
first replica on ``FAULTY_NODE`` to apply an entry with ``DIVERGENCE_MARKER`` diverges. Replica states are
compared continuously.

If the environment variable ``CLOCK_OFFSET_ENV`` names a file, the clock is ahead by the seconds in that file.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.deliveries import Deliveries
from brokers.embedded.engine.core.queue_protocol.messages import Deliver
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.node.queues import scrub
from brokers.embedded.engine.node_main import main

POISON = b"no replica can apply this"
LEADER_POISON = b"no leader on one node can deliver this"
PROXY_POISON = b"no proxy can take this"
DIVERGENCE_MARKER = b"one replica keeps this otherwise"
FAULTY_NODE = "node1"
CLOCK_OFFSET_ENV = "MQ_TEST_AHEAD"


def inject_faults() -> None:
    """Patch the faults into the engine."""
    apply = QueueState.apply
    read_pieces = Deliveries._read_pieces
    receive = QueueProxy.receive
    skip_divergence = [FAULTY_NODE not in sys.argv]
    scrub.ROUND_INTERVAL_S = 1.0

    def faulty_apply(self: QueueState, index: int, payload: bytes) -> Any:
        result = apply(self, index, payload)
        if POISON in payload:
            raise ZeroDivisionError("planted")
        if DIVERGENCE_MARKER in payload and not all(skip_divergence):
            skip_divergence[0] = True
            self.bytes += 1
        return result

    def faulty_pieces(self: Deliveries, assignment: Any, pieces: Any, now: int, max_bytes: int = 1) -> Any:
        result = read_pieces(self, assignment, pieces, now, max_bytes)
        if FAULTY_NODE in sys.argv and any(LEADER_POISON in data for _, _, _, data in pieces):
            raise ZeroDivisionError("planted")
        return result

    def faulty_receive(self: QueueProxy, node: int, message: Any) -> None:
        if isinstance(message, Deliver) and any(PROXY_POISON in data for _, _, _, data in message.pieces):
            raise ZeroDivisionError("planted")
        receive(self, node, message)

    QueueProxy.receive = faulty_receive  # type: ignore[method-assign]
    QueueState.apply = faulty_apply  # type: ignore[method-assign]
    Deliveries._read_pieces = faulty_pieces  # type: ignore[method-assign]


def skew_clock(offset_file: Path) -> None:
    """Shift ``time.time`` and ``time.time_ns`` by the number of seconds in ``offset_file``."""
    seconds = time.time
    nanoseconds = time.time_ns
    time.time = lambda: seconds() + int(offset_file.read_text())
    time.time_ns = lambda: nanoseconds() + int(offset_file.read_text()) * 10**9


if __name__ == "__main__":
    if CLOCK_OFFSET_ENV in os.environ:
        skew_clock(Path(os.environ[CLOCK_OFFSET_ENV]))
    inject_faults()
    sys.exit(main())
