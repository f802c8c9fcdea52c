"""A supervisor in a checkout compiles the engine in the background, and starts each node on current code."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.engine_builds import COMPILER_SCRIPT, EngineBuilds
from tests.cluster.harness import free_base_port, free_port
from tests.cluster.stack import RunProcess
from tests.cluster.test_cluster_command import is_alive
from tests.prerequisites import require_program
from tests.timeouts import WAIT_TIMEOUT_S, until


class Checkout:
    """A copy of the sources that ``cluster run`` needs, with one node."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "checkout"
        self.home = directory / "home"
        for name in ("brokers", "mqconsole", "requirements"):
            shutil.copytree(
                PROJECT_ROOT / name, self.root / name, ignore=shutil.ignore_patterns("__pycache__")
            )
        shutil.copy(PROJECT_ROOT / COMPILER_SCRIPT, self.root)
        self.builds = EngineBuilds(self.root, self.root / "build" / "engine")
        self.run: RunProcess | None = None

    def start(self, **variables: str) -> RunProcess:
        variables |= {"MQCONSOLE_BUILD": "", ENGINE_VARIABLE: "", "MQ_NODES": "1"}
        command = (sys.executable, "-c", "from mqconsole.cli import main; main()", "cluster", "run")
        self.run = RunProcess(self.home, free_base_port(1), free_port(), command, self.root, **variables)
        self.wait_for("the cluster is ready")
        return self.run

    def wait_for(self, text: str) -> None:
        assert self.run is not None
        output = self.run.output_path
        until(lambda: text in output.read_text(), f"the supervisor prints {text!r}")

    def restart_node(self) -> str:
        """Kill the node, and return the line in which its successor names its build."""
        log = self.home / "logs" / "node1.log"

        def read_starts() -> list[str]:
            return [line for line in log.read_text().splitlines() if "serves AMQP" in line]

        count = len(until(read_starts, "the node has started"))
        os.kill(running_nodes(self.home)["node1"], signal.SIGKILL)
        until(lambda: len(read_starts()) > count, "the node has restarted")
        return read_starts()[-1]


@pytest.fixture
def checkout(tmp_path: Path) -> Iterator[Checkout]:
    require_program("gcc", "gcc")
    checkout = Checkout(tmp_path)
    yield checkout
    if checkout.run is not None and checkout.run.process.poll() is None:
        checkout.run.interrupt()


def test_restarted_node_runs_the_current_sources(checkout: Checkout, compiled_engine: Path) -> None:
    shutil.copytree(compiled_engine, checkout.builds.directory / compiled_engine.name)
    run = checkout.start(CFLAGS="-O0")
    assert "the engine is compiled\n" in run.output_path.read_text()
    source = checkout.root / "brokers" / "embedded" / "engine" / "core" / "lease.py"
    original = source.read_text()
    # The supervisor looks for a build just after it has reported the cluster, and would find none after the edit.
    assert "(compiled build)" in checkout.restart_node()

    source.write_text(original + "EDITED = True\n")
    assert "(interpreted build)" in checkout.restart_node()
    source.write_text(original)
    assert "(compiled build)" in checkout.restart_node()
    assert "compiling" not in run.interrupt()[1]


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGKILL])
def test_build_has_idle_priority_and_ends_with_the_supervisor(checkout: Checkout, stop_signal: int) -> None:
    pid_file = checkout.root / "pid"
    (checkout.root / COMPILER_SCRIPT).write_text(
        f"import os, signal; open('{pid_file}', 'w').write(str(os.getpid())); signal.pause()"
    )
    run = checkout.start()
    until(lambda: pid_file.exists() and pid_file.read_text(), "the compiler runs")
    pid = int(pid_file.read_text())
    assert os.sched_getscheduler(pid) == os.SCHED_IDLE

    run.process.send_signal(stop_signal)

    assert run.process.wait(WAIT_TIMEOUT_S) in (0, -signal.SIGKILL)
    until(lambda: not is_alive(pid), "the compiler has exited")
    assert not list(checkout.builds.directory.glob("*.failed.log"))


def test_failed_build_is_reported_in_one_line_and_not_repeated(checkout: Checkout) -> None:
    (checkout.root / COMPILER_SCRIPT).write_text("exit('broken')")
    for is_first_start in (True, False):
        run = checkout.start()
        checkout.wait_for("the engine stays interpreted")
        status, output = run.interrupt()
        (log,) = checkout.builds.directory.glob("*.failed.log")
        assert status == 0
        assert f"the engine stays interpreted: the compilation has failed (see {log})" in output
        assert ("compiling the engine" in output) == is_first_start
