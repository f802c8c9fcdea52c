"""The clusters that the benchmarks measure, behind one interface for both brokers."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import httpx

from brokers.embedded.engine.control import api
from brokers.system.environment import env
from tests.bench import open_console
from tests.bench.builds import BuildCluster
from tests.bench.load import MeasurementError
from tests.bench.processes import cpu_seconds, descendants
from tests.bench.rabbitmq import RabbitCluster
from tests.bench.rawclient import RawClient
from tests.bench.results import BUILDS
from tests.cluster.harness import Cluster, free_base_port, free_port
from tests.timeouts import WAIT_TIMEOUT_S

INITIAL_QUEUES: Final = 120
"""The number of queues that a realistic cluster has before its failover."""
MAX_CONNECTIONS: Final = 40_000
MQTT_PREFETCH: Final = 128
DOWNTIME_S: Final = 2.0
"""The time for which a killed node stays down, so that the other nodes elect new leaders."""
REBALANCE_S: Final = 6.0
"""The time that mqconsole needs to move its share of ``INITIAL_QUEUES`` leaders to a node that has returned."""
IDLE_CORES: Final = 0.15
IDLE_POLL_INTERVAL_S: Final = 0.1
IDLE_TIMEOUT_S: Final = 3.0


@dataclass
class Node:
    port: int
    list_pids: Callable[[], list[int]]
    inside: Callable[[], AbstractContextManager[None]] = nullcontext
    """Enters the network namespace of the node's machine."""
    mqtt_port: int = 0

    @cached_property
    def pids(self) -> list[int]:
        """The processes whose CPU time counts. Listing them during a measurement would delay the load."""
        return self.list_pids()

    def connect(self) -> RawClient:
        with self.inside():
            return RawClient(self.port)

    def send_signal(self, number: signal.Signals) -> None:
        for pid in self.list_pids():  # A stored ID may belong to another process by now.
            with suppress(ProcessLookupError):  # A helper process has exited.
                os.kill(pid, number)

    def cpu_seconds(self) -> float:
        total = 0.0
        for pid in self.pids:
            with suppress(OSError):  # A helper process has exited.
                total += cpu_seconds(pid)
        return total


@dataclass
class Deployment:
    """A running cluster of either broker."""

    nodes: Sequence[Node]
    wait_until_ready: Callable[[], object] = lambda: None
    leader_of: Callable[[str], int] = lambda queue: 0
    """Returns the index of the node that leads a queue. The default is right for one declared through node 0."""
    round_trip_ms: float | None = None
    retained_queues: int = 0
    """The number of queues that the earlier points of a sweep have left for the next one."""
    cluster: Cluster | None = None
    """The harness of an mqconsole cluster."""
    rabbit: RabbitCluster | None = None
    console: subprocess.Popen[str] | None = None
    """The process that keeps the queue list open."""
    imported_queues: list[str] = field(default_factory=list)
    """The queues that the measurements with several queues share on a realistic cluster, in random order."""
    used_queues: set[str] = field(default_factory=set)
    """The imported queues to which a closed connection may have returned messages."""
    balanced_at: float = 0.0
    """The ``time.monotonic`` by which the leaders are rebalanced after the last failover."""

    @property
    def is_realistic(self) -> bool:
        return self.console is not None

    def import_queues(self, names: Sequence[str], arguments: Mapping[str, Any]) -> None:
        """Create durable queues from definitions, so that the broker alone chooses their leaders."""
        queue = {"vhost": "/", "durable": True, "auto_delete": False, "arguments": dict(arguments)}
        definitions = {"queues": [{"name": name, **queue} for name in names]}
        if self.rabbit is not None:
            _call_management(self.rabbit, "POST", "definitions", definitions)
        elif self.cluster is not None:
            imported = self.cluster.control.send(api.ImportDefinitions(definitions=definitions))
            if imported.conflicts:
                raise MeasurementError(f"the import of queues failed: {imported.conflicts[0]}")

    def add_imported_queues(self, count: int) -> None:
        names = [f"imported-{len(self.imported_queues) + number}" for number in range(count)]
        self.import_queues(names, {"x-queue-type": "quorum"})
        # Brokers assign leaders in turn, and so does the load generator with its clients.
        self.imported_queues += random.Random(count).sample(names, count)

    def kill_and_restart(self, node: int) -> None:
        """Kill a node, start it after ``DOWNTIME_S``, and wait until it has rejoined the cluster."""
        if self.rabbit is not None:
            self.rabbit.stop_node(node)
            time.sleep(DOWNTIME_S)
            self.rabbit.restart_node(node)
        elif self.cluster is not None:
            self.cluster.kill(self.cluster.names[node])
            time.sleep(DOWNTIME_S)
            self.cluster.restart(self.cluster.names[node])
            self.balanced_at = time.monotonic() + env.MQ_BALANCE_AFTER + REBALANCE_S
        self.wait_until_ready()
        self.nodes[node].pids = self.nodes[node].list_pids()

    def rebalance(self) -> None:
        """Make mqconsole transfer the leaders now that it would transfer automatically after half a minute."""
        if (cluster := self.cluster) is None:
            return

        def is_balanced() -> bool:
            cluster.control.send(api.Rebalance())
            balance = cluster.control.send(api.GetBalance())
            return balance.even and all(balance.leaders.get(name) for name in cluster.names)

        cluster.wait_for(is_balanced, "every node leads its share of the queues")

    def wait_until_balanced(self) -> None:
        """Wait for the automatic balancing, which pauses after a node's return, to resume and to finish."""
        time.sleep(max(0.0, self.balanced_at - time.monotonic()))

    def wait_until_idle(self) -> None:
        """Let the nodes clean up after the previous measurement. With many queues, they are never idle."""
        deadline = time.monotonic() + IDLE_TIMEOUT_S
        while time.monotonic() < deadline:
            before_s = sum(node.cpu_seconds() for node in self.nodes)
            time.sleep(IDLE_POLL_INTERVAL_S)
            if sum(node.cpu_seconds() for node in self.nodes) - before_s < IDLE_CORES * IDLE_POLL_INTERVAL_S:
                return


Starter = Callable[[str], AbstractContextManager[Deployment]]
"""Starts a cluster of one of ``BROKERS``."""


def process_tree(pid: int) -> list[int]:
    return [pid, *descendants(pid)]


def _call_management(rabbit: RabbitCluster, method: str, path: str, body: object = None) -> httpx.Response:
    with httpx.Client(auth=("guest", "guest"), timeout=WAIT_TIMEOUT_S, trust_env=False) as client:
        return client.request(method, f"{rabbit.urls[0]}/api/{path}", json=body).raise_for_status()


def _rabbitmq_leader(rabbit: RabbitCluster, queue: str) -> int:
    status = _call_management(rabbit, "GET", f"queues/%2F/{queue}").json()
    return [*map(rabbit.node, range(len(rabbit.ports)))].index(status.get("leader") or status["node"])


@contextmanager
def on_loopback(
    broker: str, nodes: int = 3, *, has_management: bool = False, has_mqtt: bool = True
) -> Iterator[Deployment]:
    """Run ``nodes`` new nodes on this machine, without a console. ``has_mqtt`` enables MQTT and shovels."""
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        home = Path(directory) / broker
        if broker in BUILDS:
            mqtt_port = free_base_port(nodes)
            variables = {"MQ_MQTT_PORT": str(mqtt_port), "MQ_MAX_CONNECTIONS": str(MAX_CONNECTIONS)}
            with BuildCluster(home, nodes, broker, variables if has_mqtt else None) as cluster:
                deployment = from_cluster(cluster.start())
                for at, node in enumerate(deployment.nodes):
                    node.mqtt_port = mqtt_port + at
                yield deployment
            return
        plugins: tuple[str, ...] = ()
        settings: tuple[str, ...] = ()
        if has_mqtt:
            plugins += ("mqtt", "shovel")
            settings += ("mqtt.durable_queue_type = quorum", f"mqtt.prefetch = {MQTT_PREFETCH}")
        if has_management:
            plugins += ("management",)
            # By default, the node that imports the definitions would lead every queue.
            settings += ("queue_leader_locator = balanced",)
        with RabbitCluster(home, nodes, plugins=plugins, settings=settings, is_benchmark=True) as rabbit:

            def list_pids(at: int) -> list[int]:
                return process_tree(rabbit.pid(at))

            members = [
                Node(port, partial(list_pids, at), mqtt_port=rabbit.mqtt_ports[at] if has_mqtt else 0)
                for at, port in enumerate(rabbit.ports)
            ]
            deployment = Deployment(members, rabbit=rabbit)
            if has_management:
                deployment.leader_of = partial(_rabbitmq_leader, rabbit)
            yield deployment


@contextmanager
def realistic(broker: str, nodes: int = 3) -> Iterator[Deployment]:
    """Run a cluster whose imported queues have had a failover, with its console open in one browser."""
    with on_loopback(broker, nodes, has_management=True) as deployment:
        deployment.add_imported_queues(INITIAL_QUEUES)
        deployment.kill_and_restart(nodes - 1)
        deployment.rebalance()
        if deployment.cluster is not None:
            console = open_console.run(deployment.cluster.config.home, free_port())
        else:
            assert deployment.rabbit is not None
            console = open_console.run(deployment.rabbit.urls[0])
        with console as deployment.console:
            yield deployment


def from_cluster(cluster: Cluster) -> Deployment:
    def list_pids(name: str) -> list[int]:
        return process_tree(cluster.pid(name))

    return Deployment(
        [Node(cluster.node(name).amqp, partial(list_pids, name)) for name in cluster.names],
        cluster.wait_until_complete,
        lambda queue: cluster.names.index(cluster.leader(queue)),
        cluster=cluster,
    )
