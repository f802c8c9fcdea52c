"""``cluster health``, ``cluster prepare-stop`` and ``cluster shrink`` on real machines."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.forced_recovery import removal_reports
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.test_machines import DRAIN_SCRIPT, PUBLISH_SCRIPT, run, wait_for_nodes
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow


def cluster(machine: Machine, *arguments: str) -> tuple[int, str]:
    """Run ``mqconsole cluster``, and return its exit status and output."""
    result = subprocess.run(
        machine.command("-m", "mqconsole", "cluster", *arguments),
        cwd=PROJECT_ROOT,
        env=machine.environment(),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    return result.returncode, result.stdout + result.stderr


def status(machine: Machine) -> Any:
    return json.loads(machine.manage("cluster", "status", "--json"))


def test_probes_stop_hook_and_shrink(tmp_path: Path) -> None:
    require_namespaces()
    with Machines(tmp_path, 4) as machines:
        first, second, third, fourth = machines.all
        assert cluster(first, "health", "live") == (
            1,
            f"not live: mqconsole is not running in {first.home}\n",
        )
        first.run_nodes(MQ_HOST=first.address, MQ_NODES="1")
        assert cluster(first, "health", "ready") == (0, "serving clients: node1\n")
        assert cluster(first, "prepare-stop") == (0, "not waiting: the cluster has no other machine\n")
        pid = status(first)["nodes"][0]["pid"]
        os.kill(pid, signal.SIGSTOP)
        assert cluster(first, "health", "live")[0] == 1
        os.kill(pid, signal.SIGCONT)

        second.join(first)
        third.join(first)
        addresses = [f"{machine.address}:5672" for machine in machines.all]
        wait_for_nodes(first, second, third, addresses=addresses[:3])
        run(first, PUBLISH_SCRIPT, 0, 100)
        assert "ready to stop: node1" in cluster(first, "prepare-stop")[1]
        until(lambda: status(first)["queues"][0]["leader"] not in (None, "node1"), "a new leader")
        assert {node["state"] for node in status(first)["nodes"]} == {"running"}

        third.stop()
        code, output = cluster(first, "prepare-stop", "--timeout", "1")
        assert code == 1
        assert "still needed for the majority of the cluster metadata" in output
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(lambda machine: cluster(machine, "prepare-stop"), (first, second)))
        assert all(output.endswith("not waiting: all nodes are stopping\n") for _, output in results), results

        second.stop()
        until(lambda: "cannot reach a majority" in cluster(first, "health", "ready")[1], "an unready node")
        assert cluster(first, "health", "live")[0] == 0
        assert cluster(first, "prepare-stop") == (0, "not waiting: the cluster has no majority\n")

        second.run_nodes()
        third.run_nodes()
        fourth.join(first)
        wait_for_nodes(*machines.all, addresses=addresses)
        keep = ("shrink", "--keep", first.address, fourth.address)
        assert "cannot remove itself" in cluster(second, *keep)[1]
        for _ in range(2):
            code, output = cluster(first, *keep)
            assert code == 0, output
        for machine in (first, fourth):
            assert [(report["state"], report["nodes"]) for report in removal_reports(machine.home)] == [
                ("started", ["node2", "node3"]),
                ("finished", ["node2"]),
                ("finished", ["node3"]),
            ]
        second.halt()
        third.halt()
        assert [replica["node"] for replica in status(first)["queues"][0]["replicas"]] == ["node1", "node4"]
        assert run(fourth, DRAIN_SCRIPT) == [str(number) for number in range(100)]
