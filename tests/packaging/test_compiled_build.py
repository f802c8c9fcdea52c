"""The compiled build behaves like the interpreted one."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.supervisor.engine_builds import SHARED_LIBRARY
from compile_engine import SOURCE_ROOT

TIMEOUT_S: Final = 1000
SIMULATIONS: Final = {
    "swarm": "tests.sim.system --seeds 3",
    "history": "tests.sim.system --workload history --seeds 4 --print-history",
    "mqtt": "tests.sim.system --workload mqtt --scenario crashes --nodes 3 --print-history",
    "sites": "tests.sim.system --workload sites --seeds 2 --nodes 1 --print-history",
    "archive": "tests.sim.archive --seconds 15",
}
"""Each run prints either its history or a checksum of all network traffic."""
CI_SIMULATIONS: Final = ("swarm", "history")
REAL_VALUES: Final = re.compile(r"[\d.]+ s of CPU time|/tmp\w+")
"""The parts of a simulation's output that are not simulated: its CPU time and its temporary folders."""
SUITES: Final = {
    "cluster": (
        "tests/cluster/test_dead_letters.py::test_dead_letter_exchange_routes_to_several_queues",
        "tests/cluster/test_direct_reply.py",
        "tests/cluster/test_shovels.py::test_no_publish_overtakes_a_rejected_one",
        "tests/cluster/test_federation.py::test_chain_of_unnamed_clusters_is_not_a_loop",
        "tests/cluster/test_transactions.py::test_commit_and_rollback_through_every_node",
        "tests/cluster/test_clients.py::test_connection_rates_are_measured_on_demand",
        "tests/cluster/test_backups.py::test_deleted_queue_and_exchange_are_restored",
        "tests/cluster/test_backups.py::test_message_larger_than_a_control_api_line_is_restored",
        "tests/cluster/conformance/test_exchanges.py::test_fanout_routes_to_all_queues",
    ),
    "failover": ("tests/smoke/test_broker.py",),
    # Malformed input, and large bodies that must not be copied.
    "unit": (
        "tests/unit/engine/amqp",
        "tests/unit/engine/queue_protocol/test_large_messages.py",
    ),
}


def run_python(engine: Path | None, *arguments: str, **env: str) -> str:
    """Run Python with ``engine`` (None: interpreted) and return its output. Fail the test if it fails."""
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=SOURCE_ROOT,
        env={**os.environ, ENGINE_VARIABLE: str(engine or ""), "PYTHONFAULTHANDLER": "1", **env},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-20_000:]
    return result.stdout


def test_the_nodes_of_a_test_cluster_run_compiled_code(compiled_engine: Path, tmp_path: Path) -> None:
    script = """
import pathlib, sys
from tests.cluster.harness import Cluster
with Cluster(pathlib.Path(sys.argv[1]), nodes=1) as cluster:
    cluster.start()
    print(pathlib.Path(f"/proc/{cluster.pid('node1')}/maps").read_text())
"""
    maps = run_python(compiled_engine, "-c", script, str(tmp_path / "home"))
    assert str(compiled_engine / SHARED_LIBRARY) in maps


@pytest.mark.parametrize(
    "workload",
    [pytest.param(name, marks=() if name in CI_SIMULATIONS else pytest.mark.slow) for name in SIMULATIONS],
)
def test_both_builds_produce_the_same_history(compiled_engine: Path, workload: str) -> None:
    interpreted, compiled = (
        REAL_VALUES.sub("", run_python(engine, "-m", *SIMULATIONS[workload].split())).splitlines()
        for engine in (None, compiled_engine)
    )
    assert compiled == interpreted != []


@pytest.mark.parametrize(
    "suite", ["failover", *(pytest.param(name, marks=pytest.mark.slow) for name in ("cluster", "unit"))]
)
def test_selected_tests_pass_on_the_compiled_build(compiled_engine: Path, tmp_path: Path, suite: str) -> None:
    options = f"--basetemp={tmp_path / 'tests'}", "--exitfirst"
    run_python(compiled_engine, "-m", "pytest", *options, *SUITES[suite], MQ_HOME=str(tmp_path))
