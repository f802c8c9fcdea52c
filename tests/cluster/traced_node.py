"""A node that records its log syncs (see ``powercut``) in the file named by the ``TRACE_ENV`` variable."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from brokers.embedded.engine.node.cluster import replication
from brokers.embedded.engine.node_main import main
from tests.power_loss import TracingDisk

TRACE_ENV = "MQ_TEST_TRACE"

if __name__ == "__main__":
    vars(replication)["Disk"] = lambda: TracingDisk(Path(os.environ[TRACE_ENV]))
    sys.exit(main())
