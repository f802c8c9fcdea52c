"""Fixtures that run each scenario with several client libraries and client positions.

pika runs in every position: on the leader of the scenario's durable queues, on a follower, and on a follower
with a leadership transfer in the middle (``place.fail_over``). The other libraries behave the same in every
position, so they run only in the last. Because they cover it, CI runs pika only on the leader.

The whole folder shares one cluster, one driver process per library, and one connection per driver and node.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pika
import pytest

from tests.cluster.conformance.driver import Channel, Driver
from tests.cluster.harness import Cluster
from tests.cluster.java import CLASS_PATH, compile_java, require_java
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S

HERE = Path(__file__).parent
CLIENT_POSITIONS = (
    ("pika", "leader"),
    pytest.param(("pika", "follower"), marks=pytest.mark.slow),
    pytest.param(("pika", "failover"), marks=pytest.mark.slow),
    ("amqplib", "failover"),
    ("java", "failover"),
)

_names = count(1)


class ClientPlacement:
    """A client library and its position relative to the queue leader, for one scenario."""

    def __init__(self, cluster: Cluster, driver: Driver, position: str, connections: dict[str, str]) -> None:
        self.cluster = cluster
        self.driver = driver
        self.position = position
        self._connections = connections
        self._node = "node1"
        self._helper = pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", cluster.node("node1").amqp)
        )

    def name(self, kind: str = "queue") -> str:
        """Return a unique name."""
        return f"{kind}.{next(_names)}"

    def queue(self, **arguments: Any) -> str:
        """Declare a durable queue. Later channels are opened on a node chosen relative to its leader."""
        name = self.name()
        self._helper.channel().queue_declare(name, durable=True, arguments=arguments)
        leader = self.cluster.leader(name)
        others = [node for node in self.cluster.names if node != leader]
        self._node = leader if self.position == "leader" else others[0]
        return name

    @property
    def port(self) -> int:
        """The AMQP port of the node that clients should use."""
        return self.cluster.node(self._node).amqp

    def channel(self, confirm: bool = False, connection: str | None = None) -> Channel:
        """Open a channel on ``connection``, or on the shared connection to the node for this position."""
        label = connection or self._connections.get(self._node)
        if label is None:
            label = self._connections[self._node] = self.connection()
        return Channel(self.driver, label, confirm)

    def connection(self, **options: Any) -> str:
        """Open a dedicated connection to the same node and return its label."""
        label = self.driver.name("c")
        self.driver.call("connect", c=label, port=self.port, **options)
        return label

    def discard_connection(self) -> None:
        """Forget the shared connection after it has been closed."""
        self._connections.pop(self._node, None)

    def fail_over(self, queue: str) -> None:
        """Transfer the queue's leadership if the position is "failover"."""
        if self.position == "failover":
            before = self.cluster.leader(queue)
            target = next(node for node in self.cluster.names if node not in (before, self._node))
            arguments = {"vhost": "/", "name": queue, "target": target}
            assert self.cluster.control.call("transfer_leadership", arguments)["to"] == target

    def close(self) -> None:
        self._helper.close()


@pytest.fixture(scope="package")
def conformance_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("conformance") / "home") as cluster:
        cluster.start()
        # The balancer would move the leaders that the tests place, and compete with their transfers.
        cluster.control.call("set_automatic_balance", {"on": False})
        yield cluster


@pytest.fixture(scope="package")
def drivers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Driver]]:
    """The driver processes by library, started on first use."""
    running: dict[str, Driver] = {}
    yield running
    for driver in running.values():
        driver.stop()


@pytest.fixture(scope="package")
def connections() -> dict[str, dict[str, str]]:
    """The labels of the shared connections, by library and node."""
    return {}


def start_driver(library: str, folder: Path) -> Driver:
    if library == "pika":
        return Driver([sys.executable, str(HERE / "pika_driver.py")], HERE)
    if library == "java":
        require_java()
        compile_java(HERE / "java" / "Driver.java", folder)
        return Driver(
            ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{folder}{os.pathsep}{CLASS_PATH}", "Driver"], folder
        )
    require_node()
    for name in ("package.json", "package-lock.json", ".npmrc", "driver.js"):
        shutil.copy(HERE / "node" / name, folder)
    command = ["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline"]
    installed = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
    assert installed.returncode == 0, installed.stderr
    return Driver(["node", "driver.js"], folder)


def require_node() -> None:
    """Skip the test with a warning if Node.js is missing. In CI, fail instead."""
    missing = [tool for tool in ("node", "npm") if shutil.which(tool) is None]
    if not missing:
        return
    text = f"not installed: {', '.join(missing)}; apt-get install nodejs npm"
    skip_loudly(text)


@pytest.fixture(params=CLIENT_POSITIONS, ids="-".join)
def place(
    request: pytest.FixtureRequest,
    conformance_cluster: Cluster,
    drivers: dict[str, Driver],
    connections: dict[str, dict[str, str]],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[ClientPlacement]:
    library, position = request.param
    if library not in drivers:
        drivers[library] = start_driver(library, tmp_path_factory.mktemp(library))
    shared = connections.setdefault(library, {})
    place = ClientPlacement(conformance_cluster, drivers[library], position, shared)
    yield place
    place.close()
