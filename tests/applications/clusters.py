"""Three nodes of either broker on simulated machines, and the faults of these machines. Requires root."""

from __future__ import annotations

import select
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeVar

from tests.applications.judge import VoidRun
from tests.bench.deployments import Node
from tests.bench.machines import AMQP_PORT, MTU_BYTES, sees_all_nodes, start_rabbitmq, time_refusal_ms
from tests.bench.rabbitmq import ONE_SCHEDULER
from tests.bench.results import INTERPRETED
from tests.cluster.machines import Machines
from tests.cpu_quota import cpu_group
from tests.timeouts import WAIT_TIMEOUT_S, until_ready

C = TypeVar("C", bound="Cluster")

USER: Final = "shop"
PASSWORD: Final = "applications"


class Cluster(ABC):
    """Each fault verifies that it has taken effect, and raises ``VoidRun`` otherwise."""

    def __init__(self, network: Machines) -> None:
        self._network = network
        *self.machines, self.client_machine = network.all
        self.urls = [f"amqp://{USER}:{PASSWORD}@{machine.address}:{AMQP_PORT}" for machine in self.machines]

    @abstractmethod
    def form(self) -> None: ...

    @abstractmethod
    def start_node(self, number: int) -> None: ...

    @abstractmethod
    def stop_node(self, number: int) -> None:
        """Send SIGTERM, and wait for the exit."""

    @contextmanager
    def paused(self, number: int) -> Iterator[None]:
        machine = self.machines[number]
        node = Node(AMQP_PORT, machine.pids)
        node.send_signal(signal.SIGSTOP)
        try:
            with socket.create_connection((machine.address, AMQP_PORT), WAIT_TIMEOUT_S) as probe:
                probe.sendall(b"AMQP\x00\x00\x09\x01")
                yield
                if select.select([probe], [], [], 0)[0]:
                    raise VoidRun(f"node {number} responded during its pause")
        finally:
            node.send_signal(signal.SIGCONT)

    @contextmanager
    def slow_links(self, number: int, round_trip_s: float, others_round_trip_s: float) -> Iterator[None]:
        """Delay the packets between the nodes, with one round-trip time for node ``number``."""
        links = list(permutations(self.machines, 2))
        distant = self.machines[number]
        try:
            for link in links:
                self._network.set_link(
                    *link, delay=(round_trip_s if distant in link else others_round_trip_s) / 2
                )
            with self.machines[number - 1].inside():
                if (measured_ms := time_refusal_ms(distant)) < round_trip_s * 1000:
                    raise VoidRun(f"the round trip to node {number} took only {measured_ms:.0f} ms")
            yield
        finally:
            for link in links:
                self._network.set_link(*link)

    @contextmanager
    def cpu_quota(self, cores: float) -> Iterator[None]:
        """Limit each node as a container runtime does."""
        with ExitStack() as stack:
            groups = [
                stack.enter_context(cpu_group(machine.namespace, machine.pids, cores))
                for machine in self.machines
            ]
            yield
            # RabbitMQ can stay below the quota, which only makes the comparison stricter.
            counter = "nr_periods" if isinstance(self, RabbitMQ) else "nr_throttled"
            if all(f"{counter} 0\n" in (group / "cpu.stat").read_text() for group in groups):
                raise VoidRun(f"the CPU quota applied to no node: {counter} is 0")


class Embedded(Cluster):
    def form(self) -> None:
        first, *others = self.machines
        first.settings = {"MQ_HOST": first.address, "MQ_NODES": "1"}
        first.run_nodes(MQ_DEFAULT_USER=USER, MQ_DEFAULT_PASSWORD=PASSWORD)
        for other in others:
            other.join(first)
        self._wait_until_complete()

    def start_node(self, number: int) -> None:
        self.machines[number].run_nodes()
        self._wait_until_complete()

    def stop_node(self, number: int) -> None:
        self.machines[number].stop()

    def _wait_until_complete(self) -> None:
        until_ready(
            lambda: all(sees_all_nodes(machine, INTERPRETED) for machine in self.machines),
            "all nodes are running",
        )


class RabbitMQ(Cluster):
    # With ``default_queue_type = quorum``, Symfony's delay queues would expire with their messages.
    SETTINGS: Final = (
        "queue_leader_locator = balanced",
        f"default_user = {USER}",
        f"default_pass = {PASSWORD}",
    )

    def __init__(self, network: Machines) -> None:
        super().__init__(network)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def form(self) -> None:
        for number in range(len(self.machines)):
            self.start_node(number)

    def start_node(self, number: int) -> None:
        machine = self.machines[number]
        machine.settings = {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ONE_SCHEDULER}
        members = [self.machines[0], machine] if number else []
        self._processes[number] = start_rabbitmq(machine, members, self.SETTINGS)

    def stop_node(self, number: int) -> None:
        self._processes[number].terminate()
        self._processes[number].wait(WAIT_TIMEOUT_S)


BROKERS: Final[dict[str, type[Cluster]]] = {"mqconsole": Embedded, "rabbitmq": RabbitMQ}


@contextmanager
def start_cluster(create: Callable[[Machines], C], logs: Path) -> Iterator[C]:
    """Start a cluster, and move this thread to the clients' machine. At the end, copy the nodes' logs."""
    with (
        TemporaryDirectory(prefix="applications-") as home,
        Machines(Path(home), count=4, mtu=MTU_BYTES, label="a") as network,
    ):
        cluster = create(network)
        try:
            cluster.form()
            with cluster.client_machine.inside():
                yield cluster
        finally:
            logs.mkdir(parents=True, exist_ok=True)
            for number, machine in enumerate(cluster.machines):
                for log in (*machine.home.glob("*.log"), *machine.home.glob("logs/*.log")):
                    shutil.copy(log, logs / f"machine{number}-{log.name}")
