"""Two sites whose machines can each run another release, and the operator who upgrades them."""

from __future__ import annotations

import json
import os
import re
import signal
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Protocol

import httpx

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.backup_storage.archive.manifest import create_archive
from brokers.backup_storage.archive.manifest_writer import verify_archive_identity
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.archive_rows import ArchiveConfig
from brokers.embedded.engine.control.client import client_tls, endpoints_of
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.nodes import are_all_nodes_ready
from brokers.features.nodes.operations import upgrade
from brokers.framework.operations.base import Step
from brokers.models import Operation
from tests.cluster.clients import GUEST
from tests.cluster.harness import Control
from tests.cluster.machines import Machine
from tests.cluster.stack import ADMIN, WebSession
from tests.recovery import Contents, recover_contents
from tests.timeouts import WAIT_TIMEOUT_S, until
from tests.upgrade.releases import ENVIRONMENT

MQTT_PORT: Final = 1883
HTTP_PORT: Final = 8000
PROMPT: Final = "stop mqconsole"
LOGGED_FAULT: Final = re.compile(r"^.*(?:\bERROR\b|\bCRITICAL\b|Traceback).*(?:\n.* \|   .*)*", re.MULTILINE)
"""An error or the start of a traceback, with the indented lines that follow it."""


class Host(Protocol):
    """A machine or a container that runs one node, with its data in ``home``."""

    address: str
    home: Path

    def inside(self) -> AbstractContextManager[None]:
        """Enter the host's network namespace."""


def send[Result](machine: Host, command: api.Command[Result], node: str | None = None) -> Result:
    """Send ``command`` from ``machine`` to its cluster."""
    with machine.inside():
        config = ClusterConfig.load(machine.home)
        # The local node comes first, because this process cannot resolve the names of other containers.
        local_ids = {local.id for local in config.local_nodes}
        endpoints = sorted(endpoints_of(config), key=lambda endpoint: endpoint.node_id not in local_ids)
        return Control(endpoints, config.secret(), client_tls(config)).send(command, node=node)


def wait_for[T](condition: Callable[[], T | None], description: str) -> T:
    """Poll ``condition`` and return its first true value. A ``ControlError`` counts as false."""

    def poll() -> T | None:
        try:
            return condition()
        except ControlError:
            return None

    return until(poll, description)


class PairedSites[H: Host]:
    """Observes a primary site, its standby, and the archive in the folder ``backups``."""

    def __init__(self, primary: list[H], standby: list[H], backups: Path) -> None:
        self.machines = [*primary, *standby]
        self.primary = primary
        self.first = primary[0]
        self.standby = standby[0]
        self._store = ArchiveStore(str(backups))

    def wait_for_replicas(self) -> None:
        """Wait until the primary site can lose any node. A drained node counts as running."""

        def sees_all_replicas(machine: Host) -> bool:
            (node,) = ClusterConfig.load(machine.home).local_nodes
            snapshot = send(machine, api.GetSnapshot(), node.name)
            return all(node.running for node in snapshot.nodes) and all(
                replica.is_online_voter for queue in snapshot.queues for replica in queue.replicas
            )

        wait_for(lambda: all(map(sees_all_replicas, self.primary)), "all replicas are running")

    def wait_until_complete(self) -> None:
        def is_complete() -> bool:
            snapshot = send(self.first, api.GetSnapshot())
            return len(snapshot.nodes) == len(self.primary) and are_all_nodes_ready(snapshot)

        wait_for(is_complete, "all nodes of the primary site are in service")

    def read_versions(self) -> set[str]:
        """Return the versions that the nodes of the primary site report."""
        return {str(node.version) for node in send(self.first, api.GetSnapshot()).nodes}

    def read_formats(self) -> set[int]:
        """Return the cluster formats that the machines of both sites have recorded."""
        paths = (ClusterConfig.path(machine.home) for machine in self.machines)
        return {json.loads(path.read_text())["format"] for path in paths}

    # The standby and the archive

    def wait_until_replicated(self) -> None:
        """Wait until the standby has every message that was confirmed before this call."""
        started_at = time.monotonic()

        def is_current() -> bool:
            elapsed_s = time.monotonic() - started_at  # Read first: a slow response must not count.
            status = send(self.standby, api.StandbyStatus())
            lag_s = status.full_recovery_point_s
            return status.promotable and lag_s is not None and lag_s < elapsed_s

        wait_for(is_current, "the standby has caught up")

    def switch_over(self) -> None:
        send(self.standby, api.StandbySwitchover(send(self.standby, api.StandbyStatus()).epoch))
        wait_for(lambda: send(self.standby, api.StandbyStatus()).is_active, "the standby is the primary")

    def wait_until_archived(self) -> float:
        """Return a point in time after this call that the archive covers."""
        now = time.time()
        name = self._read_archive_name()

        def find_covered_time() -> float | None:
            head = verify_archive_identity(self._store, Keys.load(), name)
            return head.complete if head is not None and (head.complete or 0.0) > now else None

        return until(find_covered_time, "the archive has caught up")

    def recover(self, timestamp: float) -> Contents:
        """Return the contents of all queues at ``timestamp``, from the archive."""
        return recover_contents(ArchiveReader(self._store, self._read_archive_name(), Keys.load()), timestamp)

    def _read_archive_name(self) -> str:
        config = wait_for(lambda: send(self.first, api.GetArchiveState()).config, "the archive is enabled")
        return config.name


class Sites(PairedSites[Machine]):
    """A primary site of three machines and a standby site of one, without a console."""

    management_port = 0
    """0 disables the management API, whose process would delay every start."""

    def __init__(self, machines: list[Machine], release: Path, backups: Path) -> None:
        super().__init__(machines[:-1], machines[-1:], backups)
        for machine in machines:
            machine.settings = {
                **ENVIRONMENT,
                "MQ_BACKUPS": str(backups),
                "MQ_MQTT_PORT": str(MQTT_PORT),
                "MQ_MANAGEMENT_PORT": str(self.management_port),
                "MQ_HTTP_PORT": str(HTTP_PORT),
                "MQ_ADMIN_PASSWORD": ADMIN[1],
                "PYTHONDONTWRITEBYTECODE": "",
            }
            self.install(machine, release)

    def start(self) -> None:
        """Create both clusters, pair them, and enable the archive."""
        first = self.first
        standby = self.standby
        standby.start("manage.py", "cluster", "run", MQ_HOST=standby.address, MQ_NODES="1")
        self._run(first, MQ_HOST=first.address, MQ_NODES="1")
        for machine in self.primary[1:]:
            self._run(machine, "--join", send(first, api.Invite()).invitation)
        standby.wait_for("the cluster is ready")
        self.wait_until_complete()
        send(standby, api.StandbyFollow(send(first, api.StandbyInvite()).invitation))
        self._enable_archive()
        self.wait_until_replicated()

    def _run(self, machine: Machine, *arguments: str, **environment: str) -> None:
        machine.run_nodes(*arguments, **environment)

    def _enable_archive(self) -> None:
        keys = Keys.load()
        config = ArchiveConfig(
            1, "archive-local-00000000", "", enabled=True, encrypted=True, base_hours=6, keep_days=7,
            key_id=keys.id, cluster_name="local",
        )  # fmt: skip
        create_archive(self._store, keys, config.name)
        send(self.first, api.ConfigureArchive(config))

    # Machines

    def install(self, machine: Machine, source: Path) -> None:
        machine.source = source
        machine.settings["PYTHONPATH"] = str(source)

    def restart(self, machine: Machine, source: Path) -> None:
        """Stop mqconsole on ``machine``, and start the code in ``source``."""
        machine.stop()
        self.install(machine, source)
        self._run(machine)

    def kill_node(self, machine: Machine) -> None:
        """Send SIGKILL to the machine's node, and wait until its supervisor has brought it back."""
        ((name, pid),) = running_nodes(machine.home).items()
        os.kill(pid, signal.SIGKILL)
        until(lambda: running_nodes(machine.home).get(name, pid) != pid, f"{name} is restarted")
        self.wait_for_replicas()

    def list_logged_faults(self) -> list[str]:
        """Return the errors and tracebacks in the logs of all processes."""
        return [
            f"{machine.address} {path.name}: {fault}"
            for machine in self.machines
            for path in sorted(machine.home.glob("logs/*.log"))
            for fault in LOGGED_FAULT.findall(path.read_text(errors="replace"))
        ]

    # The upgrade operation

    def read_prompts(self) -> Iterator[Machine]:
        """Run this code's upgrade operation in this process, and yield each machine that it asks to restart."""
        kind = upgrade.Upgrade()
        cluster = EmbeddedCluster(self.first.home)
        with self.first.inside():
            plan = kind.plan(models.Cluster(), cluster, kind.load({}))
        steps = kind.steps(cluster, kind.new_job(plan.params))

        def read_step() -> Step | None:
            with self.first.inside():
                return next(steps, None)

        deadline = time.monotonic() + WAIT_TIMEOUT_S
        for step in iter(read_step, None):
            assert time.monotonic() < deadline, f"the upgrade stalls: {step.note}"
            if PROMPT in step.note and (machine := self._find_machine(step.note)).source != PROJECT_ROOT:
                yield machine
                deadline = time.monotonic() + WAIT_TIMEOUT_S

    def _find_machine(self, prompt: str) -> Machine:
        (machine,) = (machine for machine in self.primary if machine.address in prompt)
        return machine


class SitesWithConsole(Sites):
    """Sites whose first machine also runs the console. Its worker runs the upgrade operation."""

    management_port = 15672

    def _run(self, machine: Machine, *arguments: str, **environment: str) -> None:
        if machine is self.first:
            machine.run_console(**environment)
        else:
            super()._run(machine, *arguments, **environment)

    def _enable_archive(self) -> None:
        self.first.manage("archive", "on")

    def check_management_api(self) -> None:
        """Check that the management API of each machine can read the responses of all nodes."""
        for machine in self.primary:
            url = f"http://127.0.0.1:{self.management_port}/api/"
            with (
                machine.inside(),
                httpx.Client(base_url=url, auth=GUEST, timeout=WAIT_TIMEOUT_S, trust_env=False) as client,
            ):
                for path in ("overview", "nodes", "queues", "connections", "shovels", "definitions"):
                    assert client.get(path).raise_for_status().json(), f"{path} on {machine.address}"

    def start_upgrade(self, version: str = "") -> None:
        with self.first.inside():
            confirm_upgrade(self._session, version)

    def cancel_upgrade(self) -> None:
        path = f"/clusters/local/operations/{read_upgrade(self.first)['id']}/control/"
        with self.first.inside():
            self._session.post(path, command="cancel")
        until(
            lambda: read_upgrade(self.first)["state"] == Operation.State.CANCELLED, "the upgrade is canceled"
        )
        self.wait_until_complete()

    def read_prompts(self) -> Iterator[Machine]:
        """Yield each machine that the operation asks the operator to restart, until the operation succeeds."""
        prompted: list[int] = []

        def read_if_changed() -> dict[str, Any] | None:
            row = read_upgrade(self.first)
            is_prompt = PROMPT in row["step"] and row["finished_units"] not in prompted
            return row if is_prompt or row["state"] not in Operation.OPEN_STATES else None

        while (row := until(read_if_changed, "the upgrade proceeds"))["state"] in Operation.OPEN_STATES:
            prompted.append(row["finished_units"])
            yield self._find_machine(row["step"])
        assert row["state"] == Operation.State.DONE, row["error"]

    @cached_property
    def _session(self) -> WebSession:
        return WebSession(f"http://localhost:{HTTP_PORT}", *ADMIN)


def confirm_upgrade(session: WebSession, version: str = "") -> None:
    """Confirm the plan on the page **Rolling upgrade**."""
    path = "/clusters/local/nodes/upgrade/"
    fields = {"version": version} if version else {}
    page = session.get(path, **fields)
    plan = re.search(r'name="fingerprint" value="(\w+)"', page)
    assert plan is not None, page
    session.post(path, fingerprint=plan[1], reason="a test", **fields)


def read_upgrade(machine: Machine) -> dict[str, Any]:
    """Return the latest upgrade operation of the console on ``machine``, or an empty dictionary."""
    url = f"file:{machine.home / 'console.sqlite3'}?mode=ro"
    with closing(sqlite3.connect(url, uri=True, timeout=WAIT_TIMEOUT_S)) as database:
        database.row_factory = sqlite3.Row
        query = "select * from brokers_operation where kind = 'upgrade' order by id desc"
        return dict(database.execute(query).fetchone() or {})
