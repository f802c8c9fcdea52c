"""The log and the last exit of a node are readable from another machine, also while that node is down."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.errors import ClusterUnavailable
from brokers.embedded.engine.control.log_rows import LogQuery, NodeLog
from brokers.embedded.engine.processes import running_nodes
from tests.cluster.machines import Machines, require_namespaces
from tests.timeouts import until

pytestmark = pytest.mark.slow


def test_log_of_a_node_on_another_machine(tmp_path: Path) -> None:
    require_namespaces()
    with Machines(tmp_path, 2) as machines:
        first, second = machines.all
        first.run_nodes(MQ_HOST=first.address, MQ_NODES="2")
        second.join(first)
        nodes = EmbeddedCluster(first.home).node_control()

        def read(search: str = "") -> NodeLog | None:
            with first.inside():
                try:
                    return nodes.log("node3", LogQuery(search=search))
                except ClusterUnavailable:
                    return None

        def wait_for_exit(reason: str, *, is_copy: bool) -> None:
            until(
                lambda: (
                    (log := read())
                    and log.last_exit
                    and (log.last_exit.reason, log.is_copy) == (reason, is_copy)
                ),
                f"the last exit is {reason}",
            )

        log = until(lambda: read("started as pid"), "the log is readable")
        assert len(log.entries) == 1
        assert log.last_exit is None

        os.kill(running_nodes(second.home)["node3"], signal.SIGKILL)
        wait_for_exit("signal", is_copy=False)

        second.stop()
        wait_for_exit("stopped", is_copy=True)
        copy = read("node3 stopped")
        assert copy is not None
        assert len(copy.entries) == 1

        second.run_nodes()
        second.halt()
        second.run_nodes()
        wait_for_exit("supervisor-lost", is_copy=False)
