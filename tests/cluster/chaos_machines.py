"""Inject seeded random faults into a cluster of simulated machines. This is ``chaos`` with machine faults.

Machines are lost with their disks and replaced by invitation, lose power, are partitioned, and have lossy
links. ``python -m tests.cluster.chaos_machines --seeds 10 --seconds 10`` runs many seeds and requires root.
All seeds share one cluster, which is recreated after a failure.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Self

from brokers.embedded.engine.config import DEFAULT_AMQP_PORT, ClusterConfig
from tests.bench.rawclient import RawClient
from tests.cluster.chaos import Chaos, Heal, Outcome, main, no_op
from tests.cluster.harness import Cluster, Control
from tests.cluster.machines import Machine, Machines, unavailable_reason

MACHINE_COUNT = 3
PUBLISH_INTERVAL_S = 0.1
"""Light traffic leaves more CPU for machines to start, which is the subject of these runs."""
MAX_JOIN_ATTEMPTS = 3
READY_LINE = "the cluster is ready"
RUN_NODES_SCRIPT = """
import json, sys
from pathlib import Path
from brokers.embedded.supervisor.daemon import run_nodes
run_nodes(Path(sys.argv[1]), *json.loads(sys.argv[2]), print)
"""
"""Equivalent to ``manage.py cluster run``, without Django's seconds of startup time."""


class MachineCluster(Cluster):
    """A cluster with one node per machine. The test runs on an extra machine that has no node and no faults."""

    poll_interval_s = 0.3  # Each poll requires a TLS handshake.

    def __init__(self, machines: Machines) -> None:
        self.net = machines
        self.machines = machines.all[:MACHINE_COUNT]
        first = self.machines[0]
        self.run_on(first, 1, self.port(first), first.address, None)
        first.wait_for(READY_LINE)
        self.refresh_config(first)
        for other in self.machines[1:]:
            self.join(other, first)
            other.wait_for(READY_LINE)
        self.refresh_config()

    def port(self, machine: Machine) -> int:
        """Return the AMQP port of the machine's node."""
        return DEFAULT_AMQP_PORT + self.machines.index(machine)

    def run_on(self, machine: Machine, *options: object) -> None:
        """Start the machine's nodes. ``options`` go to ``run_nodes``; the default assumes an existing cluster."""
        machine.start("-c", RUN_NODES_SCRIPT, str(machine.home), json.dumps(options or [None] * 4))

    def join(self, machine: Machine, other: Machine) -> None:
        """Add ``machine`` to the cluster with an invitation from ``other``.

        A replacement is refused while a second node is unreachable, as it can be just after a partition. The
        refusal tells the operator to try again.
        """
        inviting = next(node.name for node in self.config.nodes if node.host == other.address)
        for attempt in range(1, MAX_JOIN_ATTEMPTS + 1):
            invitation = self.control.call("invite", node=inviting)["invitation"]
            self.run_on(machine, None, self.port(machine), None, invitation)
            try:
                machine.wait_for("joined the cluster; ")
            except AssertionError as error:
                if attempt == MAX_JOIN_ATTEMPTS or "need for a quorum" not in str(error):
                    raise
                machine.halt()
            else:
                return

    def refresh_config(self, *machines: Machine) -> None:
        """Reload the mapping of nodes to machines. A replacement machine has a new node."""
        configs = [ClusterConfig.load(machine.home) for machine in machines or self.machines]
        self.config = replace(configs[0], nodes=tuple(config.local_nodes[0] for config in configs))
        self.control = Control.from_config(self.config)

    def connect(self, port: int) -> RawClient:
        """Connect a client from the machine that runs the node."""
        with self.machines[port - DEFAULT_AMQP_PORT].inside():
            return RawClient(port)

    def running(self) -> list[str]:
        """Return all nodes. The caller is responsible for having started them."""
        return self.names

    def log_path(self, name: str) -> Path:
        machine = self.machines[self.names.index(name)]
        return machine.home / "logs" / f"{name}.log"

    def wait_until_replicated(self) -> None:
        """Wait until exactly these nodes are the voters of the metadata and of every queue, and so have
        caught up.
        """

        def is_replicated() -> bool:
            snapshot = self.snapshot()
            return set(snapshot["metadata"]["voters"]) == set(self.names) and all(
                {replica["node"] for replica in queue["replicas"]} == set(self.names)
                and all(replica["role"] in ("leader", "follower") for replica in queue["replicas"])
                for queue in snapshot["queues"]
            )

        self.wait_for(is_replicated, f"exactly {self.names} have a replica of each queue")


class MachineChaos(Chaos):
    """Faults for machines and their network links."""

    cluster: MachineCluster

    def __init__(self, cluster: MachineCluster, seed: int, seconds: float) -> None:
        super().__init__(cluster, seed, seconds)
        self.pause = PUBLISH_INTERVAL_S
        self._has_machine_down = False
        """Only one machine may be down at a time, because two are a majority."""
        self.faults = [
            self.lose,
            self.lose_with_second_failure,
            self.power_off,
            self.partition,
            self.partition_one_way,
            self.flap,
            self.lossy_link,
        ]

    def wait_for_progress(self, after: str) -> None:
        """Wait for progress, and until every machine has a replica of every queue."""
        super().wait_for_progress(after)
        self.cluster.wait_until_replicated()

    def _shuffled_machines(self) -> list[Machine]:
        return self.rng.sample(self.cluster.machines, MACHINE_COUNT)

    def _turn_off(self, machine: Machine, stop: Callable[[Machine], None]) -> None:
        """Stop the machine silently. Its link is cut first, so that peers do not see connections close."""
        self._has_machine_down = True
        self.cluster.net.set_all_links(machine, loss=1.0)
        stop(machine)

    def _turn_on(self) -> None:
        self._heal()
        self._has_machine_down = False

    def _heal(self) -> None:
        for machine in self.cluster.machines:
            self.cluster.net.set_all_links(machine)

    def lose(self) -> Heal:
        """Destroy a machine and its disks, then replace it."""
        if self._has_machine_down:
            return no_op
        self.record_fault("machine lost")
        lost, other, _ = self._shuffled_machines()
        self._turn_off(lost, Machine.destroy)

        def replace_machine() -> None:
            self._turn_on()
            self.cluster.join(lost, other)
            lost.wait_for(READY_LINE)
            self.cluster.refresh_config()

        return replace_machine

    def lose_with_second_failure(self) -> Heal:
        """Destroy a machine, and cut power to a surviving machine while the replacement joins."""
        if self._has_machine_down:
            return no_op
        self.record_fault("machine lost, and the next one fails")
        lost, *others = self._shuffled_machines()
        self._turn_off(lost, Machine.destroy)

        def replace_machine() -> None:
            self._turn_on()
            self.cluster.join(lost, self.rng.choice(others))
            time.sleep(self.rng.choice((0.0, 0.3, 1.0, 2.0)))
            others[0].halt()
            time.sleep(self.rng.choice((0.0, 1.0, 3.0)))
            self.cluster.run_on(others[0])
            others[0].wait_for(READY_LINE)
            lost.wait_for(READY_LINE)
            self.cluster.refresh_config()

        return replace_machine

    def power_off(self) -> Heal:
        """Cut power to a machine, then restore it."""
        if self._has_machine_down:
            return no_op
        self.record_fault("machine off")
        machine = self._shuffled_machines()[0]
        self._turn_off(machine, Machine.halt)

        def power_on() -> None:
            self._turn_on()
            self.cluster.run_on(machine)
            machine.wait_for(READY_LINE)

        return power_on

    def partition(self) -> Heal:
        """Disconnect a machine from the network."""
        self.record_fault("machine cut off")
        self.cluster.net.set_all_links(self._shuffled_machines()[0], loss=1.0)
        return self._heal

    def partition_one_way(self) -> Heal:
        """Drop either all inbound or all outbound packets of a machine."""
        self.record_fault("machine cut off one way")
        machine, *others = self._shuffled_machines()
        is_outbound = self.rng.choice((True, False))
        for other in others:
            self.cluster.net.set_link(*((machine, other) if is_outbound else (other, machine)), loss=1.0)
        return self._heal

    def flap(self) -> Heal:
        """Disconnect and reconnect a machine repeatedly."""
        self.record_fault("machine cut off, flapping")
        machine = self._shuffled_machines()[0]
        for turn in range(2 * self.rng.randint(1, 5)):
            self.cluster.net.set_all_links(machine, loss=1.0 if turn % 2 == 0 else 0.0)
            time.sleep(self.rng.uniform(0.0, 0.6))
        return self._heal

    def lossy_link(self) -> Heal:
        """Add 10 ms of latency and 1% packet loss to a machine's link."""
        self.record_fault("slow link with losses")
        self.cluster.net.set_all_links(self._shuffled_machines()[0], delay=0.01, loss=0.01)
        return self._heal


@contextmanager
def machine_cluster(home: Path) -> Iterator[MachineCluster]:
    """Yield a ``MachineCluster``, with the calling thread on an extra machine in the same network."""
    with Machines(home, MACHINE_COUNT + 1) as machines, machines.all[MACHINE_COUNT].inside():
        yield MachineCluster(machines)


class SharedClusterRunner:
    """Runs seeds on one shared cluster, which is recreated after a failure."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._cluster: MachineCluster | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def run_seed(self, home: Path, seed: int, seconds: float) -> Outcome:
        """Run one seed. On failure, copy the machines' files to ``home``."""
        if self._cluster is None:
            self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
            self._cluster = self._stack.enter_context(machine_cluster(self._folder))
        run = MachineChaos(self._cluster, seed, seconds)
        try:
            outcome = run.run_with_diagnostics()
            for queue in run.queues:
                self._cluster.control.call("delete_queue", {"vhost": "/", "name": queue})
        except BaseException:
            shutil.copytree(self._folder, home, dirs_exist_ok=True)
            self._cluster = None
            self._stack.close()
            raise
        return outcome


if __name__ == "__main__":
    if reason := unavailable_reason():
        sys.exit(reason)
    with SharedClusterRunner() as runner:
        sys.exit(main(runner.run_seed, __doc__))
