"""Three nodes of either broker on simulated machines, and the faults of these machines. Requires root."""

from __future__ import annotations

import errno
import os
import select
import shutil
import signal
import socket
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from tests.applications.judge import VoidRun
from tests.bench.deployments import Node
from tests.bench.machines import (
    AMQP_PORT,
    MTU_BYTES,
    sees_all_nodes,
    spawn_rabbitmq,
    time_refusal_ms,
    wait_for_rabbitmq,
)
from tests.bench.rabbitmq import ONE_SCHEDULER, REFERENCE
from tests.bench.results import INTERPRETED
from tests.cluster.machines import Machine, Machines
from tests.cpu_quota import cpu_group
from tests.timeouts import WAIT_TIMEOUT_S, until

USER: Final = "shop"
PASSWORD: Final = "applications"
PROBE_TIMEOUT_S: Final = 1.0
THROTTLE_PAUSE_S: Final = 0.45
THROTTLE_RUN_S: Final = 0.05


@dataclass(frozen=True)
class Placement:
    """The locations of a cluster's state. A node is identified by the number of its machine."""

    metadata_leader: int | None
    leaders: dict[str, int | None]
    """The leader of each replicated queue, or None during an election."""
    transient_homes: set[int | None]
    """The nodes that have transient queues."""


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

    @abstractmethod
    def start_all_nodes(self) -> None:
        """Start the nodes together, because none becomes ready without a majority."""

    @abstractmethod
    def read_placement(self) -> Placement: ...

    @abstractmethod
    def request_leadership(self, number: int, queues: list[str]) -> None:
        """Ask the leaders of replicated queues to transfer them to a node. A transfer can fail."""

    def kill_node(self, number: int) -> None:
        """Send SIGKILL to all processes of a machine."""
        machine = self.machines[number]
        # A node that outlives its supervisor receives SIGTERM, and would start to stop gracefully.
        _send_signal(machine.pids(), signal.SIGSTOP)
        machine.halt()
        self.verify_stopped(number)

    def stop_all_nodes(self) -> None:
        """Send SIGTERM to all nodes at once, and wait for the exits."""
        numbers = range(len(self.machines))
        with ThreadPoolExecutor(len(numbers)) as pool:
            list(pool.map(self.stop_node, numbers))
        for number in numbers:
            self.verify_stopped(number)

    def verify_stopped(self, number: int) -> None:
        # The kernel closes the sockets of a killed process some time after the signal.
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while _probe(self.machines[number]) != errno.ECONNREFUSED:
            if time.monotonic() > deadline:
                raise VoidRun(f"node {number} still accepts connections after it was stopped")
            time.sleep(0.1)

    def start_node_slowly(self, number: int, max_throttled_s: float) -> None:
        """Start a node as on an overloaded machine: until it is ready, it runs for a tenth of the time."""
        has_started = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            throttling = pool.submit(_throttle, self.machines[number], has_started, max_throttled_s)
            try:
                self.start_node(number)
            finally:
                has_started.set()
            if not throttling.result():
                raise VoidRun(f"the start of node {number} was not slowed down")

    @contextmanager
    def cut_off(self, number: int) -> Iterator[None]:
        """Drop all packets between a machine and the other machines, including the clients' machine."""
        machine = self.machines[number]
        self._network.set_all_links(machine, loss=1.0)
        try:
            yield
            for other in self._network.all:
                with other.inside():
                    if other is not machine and _probe(machine) in (0, errno.ECONNREFUSED):
                        raise VoidRun(f"node {number} responded to {other.address} while it was cut off")
        finally:
            self._network.set_all_links(machine)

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


def _probe(machine: Machine) -> int:
    """Connect to a machine's AMQP port, and return the error number, or 0."""
    with socket.socket() as probe:
        probe.settimeout(PROBE_TIMEOUT_S)
        return probe.connect_ex((machine.address, AMQP_PORT))


def _send_signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # A helper process has exited.
            os.kill(pid, number)


def _throttle(machine: Machine, is_done: threading.Event, max_duration_s: float) -> bool:
    """Pause a machine's processes repeatedly, and return whether there were any."""
    deadline = time.monotonic() + max_duration_s
    has_paused = False
    while not is_done.wait(THROTTLE_RUN_S) and time.monotonic() < deadline:
        # This process is in the list while its main thread is inside the machine's namespace.
        pids = [pid for pid in machine.pids() if pid != os.getpid()]
        _send_signal(pids, signal.SIGSTOP)
        is_done.wait(THROTTLE_PAUSE_S)
        _send_signal(pids, signal.SIGCONT)
        has_paused = has_paused or bool(pids)
    return has_paused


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

    def start_all_nodes(self) -> None:
        for machine in self.machines:
            machine.spawn_nodes()
        for machine in self.machines:
            machine.wait_for_nodes()
        self._wait_until_complete()

    def read_placement(self) -> Placement:
        snapshot = self._send(api.GetSnapshot())
        numbers: dict[str | None, int] = {self._name(number): number for number in range(len(self.machines))}
        queues = [row for row in snapshot.queues if row.vhost == "/"]
        return Placement(
            metadata_leader=numbers.get(snapshot.metadata.leader),
            leaders={row.name: numbers.get(row.leader) for row in queues if row.durable},
            transient_homes={numbers.get(row.leader) for row in queues if not row.durable},
        )

    def request_leadership(self, number: int, queues: list[str]) -> None:
        for queue in queues:
            with suppress(ControlError):
                self._send(api.TransferLeadership(vhost="/", name=queue, target=self._name(number)))

    def _name(self, number: int) -> str:
        return ClusterConfig.load(self.machines[number].home).local_nodes[0].name

    def _send[Result](self, command: api.Command[Result]) -> Result:
        with self.machines[0].inside():
            return ControlClient.from_config(ClusterConfig.load(self.machines[0].home)).send(command)

    def _wait_until_complete(self) -> None:
        until(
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
    PRINT_PLACEMENT: Final = """
        Leader = fun(Name) -> case ra_leaderboard:lookup_leader(Name) of {_, Node} -> Node; _ -> none end end,
        io:format("metadata - ~s~n", [Leader(rabbitmq_metadata)]),
        [case {amqqueue:get_pid(Q), amqqueue:is_durable(Q), amqqueue:get_name(Q)} of
            {{Group, _}, _, {resource, _, _, Name}} -> io:format("replicated ~s ~s~n", [Name, Leader(Group)]);
            {Pid, false, _} -> io:format("transient - ~s~n", [node(Pid)]);
            _ -> ok
        end || Q <- rabbit_amqqueue:list()],
        ok.
    """
    TAKE_LEADERSHIP: Final = """
        [rabbit_quorum_queue:transfer_leadership(Q, node()) || Name <- string:lexemes(<<"{queues}">>, " "),
            {{ok, Q}} <- [rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, Name))]].
    """

    def __init__(self, network: Machines) -> None:
        super().__init__(network)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def form(self) -> None:
        for number in range(len(self.machines)):
            self.start_node(number)

    def start_node(self, number: int) -> None:
        self._spawn(number)
        wait_for_rabbitmq(self.machines[number])

    def start_all_nodes(self) -> None:
        for number in range(len(self.machines)):
            self._spawn(number)
        for machine in self.machines:
            wait_for_rabbitmq(machine)

    def _spawn(self, number: int) -> None:
        machine = self.machines[number]
        machine.settings = {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ONE_SCHEDULER}
        members = [self.machines[0], machine] if number else []
        self._processes[number] = spawn_rabbitmq(machine, members, self.SETTINGS)

    def stop_node(self, number: int) -> None:
        self._processes[number].terminate()
        self._processes[number].wait(WAIT_TIMEOUT_S)

    def read_placement(self) -> Placement:
        numbers = {f"rabbit@{machine.address}": number for number, machine in enumerate(self.machines)}
        *lines, _result = self._evaluate(0, self.PRINT_PLACEMENT).splitlines()
        rows = [(kind, name, numbers.get(node)) for kind, name, node in map(str.split, lines)]
        return Placement(
            metadata_leader=next(node for kind, _, node in rows if kind == "metadata"),
            leaders={name: node for kind, name, node in rows if kind == "replicated"},
            transient_homes={node for kind, _, node in rows if kind == "transient"},
        )

    def request_leadership(self, number: int, queues: list[str]) -> None:
        self._evaluate(number, self.TAKE_LEADERSHIP.format(queues=" ".join(queues)))

    def _evaluate(self, number: int, expression: str) -> str:
        """Evaluate an Erlang expression on a node, and return the output followed by the result."""
        machine = self.machines[number]
        options = ("--longnames", "--node", f"rabbit@{machine.address}")
        environment = {
            "HOME": str(machine.home),
            "PATH": REFERENCE.search_path,
            "RABBITMQ_CTL_ERL_ARGS": ONE_SCHEDULER,
        }
        with machine.inside():
            return subprocess.check_output(
                [str(REFERENCE.scripts / "rabbitmqctl"), *options, "eval", expression],
                env={**os.environ, **environment},
                text=True,
                timeout=WAIT_TIMEOUT_S,
            )


BROKERS: Final[dict[str, type[Cluster]]] = {"mqconsole": Embedded, "rabbitmq": RabbitMQ}


@contextmanager
def start_cluster[C: "Cluster"](create: Callable[[Machines], C], logs: Path) -> Iterator[C]:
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
