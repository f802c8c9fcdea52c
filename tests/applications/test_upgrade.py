"""Follow docs/getting-started/install.md#upgrading on three machines with applications, from the previous release.

Each machine has its own checkout, whose code is replaced in place as by ``git pull``. The machines share this
virtual environment, so ``make`` only supplies the command that it would run after the installation.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from brokers.embedded.engine import RELEASE
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.models import Operation
from tests.applications.clusters import PASSWORD, USER, Embedded, start_cluster
from tests.applications.fleet import Fleet
from tests.applications.judge import violations
from tests.applications.runner import run_events
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.stack import ADMIN, WebSession
from tests.cluster.upgrade_sites import HTTP_PORT, LOGGED_FAULT, confirm_upgrade, read_upgrade, send
from tests.timeouts import WAIT_TIMEOUT_S, until
from tests.upgrade.releases import ENVIRONMENT, Release, find_previous_release

pytestmark = pytest.mark.slow

REPLACED_FOLDERS: Final = ("brokers", "monitoring", "mqconsole", "templates")
NEW_COMMIT: Final = "1234567"
NEW_VERSION: Final = f"{RELEASE}+{NEW_COMMIT}"


class UpgradingCluster(Embedded):
    """A cluster of ``release``, whose nodes restart with this code when the upgrade operation asks for it."""

    def __init__(self, release: Release, network: Machines) -> None:
        super().__init__(network)
        self.console = self.machines[-1]
        for machine in self.machines:
            machine.source = machine.home.with_suffix(".checkout")
            machine.source.mkdir()
            release.check_out(machine.source)
            machine.settings = {
                **ENVIRONMENT,
                "MQ_ADMIN_PASSWORD": ADMIN[1],
                "MQ_BACKUPS": str(machine.home.with_name("backups")),
                "PYTHONPATH": str(machine.source),
                "PYTHONDONTWRITEBYTECODE": "",
            }
        self._make_target = ""

    def form(self) -> None:
        self.console.run_console(
            MQ_HOST=self.console.address, MQ_NODES="1", MQ_DEFAULT_USER=USER, MQ_DEFAULT_PASSWORD=PASSWORD
        )
        for machine in self.machines[:-1]:
            machine.join(self.console)
        self._wait_until_complete()
        self.console.manage("archive", "on")

    def wait_for_operation(self, step: str | None = None) -> dict[str, Any]:
        """Return the operation once it has ended, or shows ``step``."""

        def read_if_reached() -> dict[str, Any] | None:
            row = read_upgrade(self.console)
            is_reached = row and (row["state"] not in Operation.OPEN_STATES or (step and step in row["step"]))
            return row if is_reached else None

        return until(read_if_reached, f"the upgrade reaches {step or 'its end'}")

    def stop_node(self, number: int) -> None:
        machine = self.machines[number]
        row = self.wait_for_operation(f"On {machine.address}, stop mqconsole")
        assert row["state"] == Operation.State.RUNNING, row["error"]
        self._make_target = re.findall(r"&& make (\w+)", row["step"])[0]
        # Earlier than the guide says, so that every old process also has to stop without its modules.
        _replace_code(machine)
        machine.stop()

    def start_node(self, number: int) -> None:
        machine = self.machines[number]
        recipe = subprocess.check_output(
            ["make", "--dry-run", self._make_target], cwd=PROJECT_ROOT, text=True
        )
        (command,) = re.findall(r"^exec \S+/(mqconsole .*)", recipe, re.MULTILINE)
        machine.start("-m", *command.split())
        machine.wait_for("Ctrl-C" if machine is self.console else "the cluster is ready")
        if machine is not self.console:
            self.wait_for_operation(f"On {self.machines[number + 1].address}, stop mqconsole")


def _replace_code(machine: Machine) -> None:
    for name in REPLACED_FOLDERS:
        shutil.rmtree(machine.source / name)
        shutil.copytree(PROJECT_ROOT / name, machine.source / name)
    (machine.source / ".git" / "HEAD").write_text(NEW_COMMIT)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[UpgradingCluster]:
    require_namespaces()
    with start_cluster(partial(UpgradingCluster, find_previous_release()), tmp_path) as cluster:
        yield cluster


@pytest.fixture
def fleet(cluster: UpgradingCluster, tmp_path: Path) -> Iterator[Fleet]:
    with Fleet(cluster.urls, tmp_path) as fleet:
        yield fleet


def follow_instructions(cluster: UpgradingCluster, fleet: Fleet) -> None:
    """Restart each machine, and check that the upgrade costs the applications no more than any rolling restart."""
    (outcome,) = run_events(fleet, ["rolling-restart"], cluster).values()
    assert outcome.period.void_reason is None
    row = cluster.wait_for_operation()
    assert row["state"] == Operation.State.DONE, row["error"]
    nodes = send(cluster.console, api.GetSnapshot()).nodes
    assert [(node.state, node.version) for node in nodes] == [("running", NEW_VERSION)] * 3
    until(lambda: ClusterConfig.load(cluster.console.home).format == NEWEST_FORMAT, "the format is raised")
    logs = (path for machine in cluster.machines for path in machine.home.glob("logs/*.log"))
    faults = [fault for path in logs for fault in LOGGED_FAULT.findall(path.read_text(errors="replace"))]
    assert violations(outcome) + faults == []


def test_command(cluster: UpgradingCluster, fleet: Fleet) -> None:
    guide = (PROJECT_ROOT / "docs/getting-started/install.md").read_text()
    console = cluster.console
    (documented,) = re.findall(r"run `(mqconsole [^`]+)` on the console's machine", guide)
    # The process ends with its machine if the test fails.
    command = subprocess.Popen(
        console.command("-m", *documented.split()),
        cwd=console.source,
        env=console.environment(),
        stdout=subprocess.PIPE,
        text=True,
    )
    follow_instructions(cluster, fleet)
    output, _ = command.communicate(timeout=WAIT_TIMEOUT_S)
    assert command.returncode == 0
    assert f"All machines run {NEW_VERSION}." in output


def test_button(cluster: UpgradingCluster, fleet: Fleet) -> None:
    with cluster.console.inside():
        confirm_upgrade(WebSession(f"http://localhost:{HTTP_PORT}", *ADMIN))
    follow_instructions(cluster, fleet)
