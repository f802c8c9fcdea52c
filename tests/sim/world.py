"""A simulated Raft cluster whose nodes, network, clients, operator and faults derive from one seed."""

from __future__ import annotations

import random

from brokers.embedded.engine.core.raft.multi import MultiRaft
from brokers.embedded.engine.core.raft.records import Entry
from brokers.embedded.engine.core.raft.types import Membership, Role, Settings
from tests.sim.checks import Checks, Violation
from tests.sim.clock import Clock
from tests.sim.disk import Disk
from tests.sim.faults import Faults
from tests.sim.network import Network
from tests.sim.node import Node
from tests.sim.options import Options

PROGRESS_TIMEOUT_S = 5.0
"""After the last fault, the cluster must make progress at least this often until it has converged."""
CATCH_UP_TIMEOUT_S = 120.0
"""Time allowed for catching up, even with small messages and slow disks."""


class World:
    """One simulation run."""

    def __init__(self, options: Options, multi: type[MultiRaft] = MultiRaft) -> None:
        self.options = options
        self.multi_class = multi
        self.rng = random.Random(f"world {options.seed}")
        self.clock = Clock()
        self.checks = Checks(self._holds, self._voters)
        self.network = Network(self)
        self.nodes: dict[int, Node] = {}
        self.groups = tuple(range(1, options.groups + 1))
        self.serial = 0
        self.quiet = False
        self.members: set[int] = set()
        """Nodes that should end up as voters of all groups. Empty means any."""

    def multi(self, me: int, boot: int, disk: Disk, rng: random.Random, settings: Settings) -> MultiRaft:
        """Create the Raft implementation under test."""
        return self.multi_class(me, boot, disk, rng, settings)

    def _holds(self, number: int, entry: Entry) -> bool:
        """Return whether node ``number`` has the entry on disk, or may have had it before a disk loss."""
        node = self.nodes[number]
        store = node.disk.durable.get(entry.group)
        if node.destroyed or store is None or store.damaged is not None:
            return node.destroyed or store is not None
        return entry.index <= store.base or store.entries.get(entry.index) == entry

    def _voters(self, group: int) -> set[tuple[int, ...]]:
        """Return the distinct voter sets that the running nodes use."""
        running = [node for node in self.nodes.values() if node.up and group in node.machines]
        return {node.multi.status(group).membership.voters for node in running}

    def running_nodes(self) -> list[Node]:
        """Return the nodes that are up and not paused."""
        return [node for node in self.nodes.values() if node.up and not node.paused]

    def leader(self, group: int) -> Node | None:
        """Return the running leader with the highest term, if any."""
        leaders = [
            node for node in self.running_nodes() if group in node.machines and node.multi.is_leader(group)
        ]
        return max(leaders, key=lambda node: node.multi.status(group).term, default=None)

    def run(self) -> None:
        """Run the simulation. Raise ``Violation``, or any exception from the code under test."""
        options = self.options
        for number in range(1, options.nodes + 1):
            self.nodes[number] = Node(self, number)
        initial_membership = Membership(tuple(range(1, options.voters + 1)))
        for number in initial_membership.voters:
            for group in self.groups:
                self.nodes[number].initial_memberships[group] = initial_membership
        for node in self.nodes.values():
            node.start()
        self.connect_all()
        faults = Faults(self)
        self.clock.after(0.0, self._client)
        faults.start()
        self.clock.run_until(options.duration)
        faults.heal()
        self._settle(faults)

    def connect_all(self) -> None:
        """Report all links as up."""
        for node in self.nodes.values():
            for peer in self.nodes.values():
                if peer is not node:
                    self.connection_up(node, peer)

    def connection_up(self, node: Node, peer: Node) -> None:
        """Notify ``node`` that it is connected to ``peer``."""
        if node.up and peer.up and not node.paused and (node.id, peer.id) not in self.network.cuts:
            node.multi.connection_up(peer.id, peer.boot, self.clock.now)
            node.schedule_turn()

    def connection_down(self, node: Node, peer: int) -> None:
        """Notify ``node`` that its connection to ``peer`` is lost."""
        if node.up and not node.paused:
            node.multi.connection_down(peer, self.clock.now)
            node.schedule_turn()

    def _client(self) -> None:
        group = self.rng.choice(self.groups)
        leaders = [
            node for node in self.running_nodes() if group in node.machines and node.multi.is_leader(group)
        ]
        if leaders and not self.quiet:
            for _ in range(self.rng.choice([1, 1, 3])):
                self.serial += 1
                self.rng.choice(leaders).propose(group, b"%d-" % self.serial + b"x" * self.rng.randint(0, 30))
        self.clock.after(self.rng.uniform(0, 2 * self.options.propose_every), self._client)

    # Final checks.

    def _settle(self, faults: Faults) -> None:
        """Check that, after the faults, every group elects a leader and its replicas converge."""
        self.quiet = True
        last_progress_at = self.clock.now
        before = 0
        end = self.clock.now + CATCH_UP_TIMEOUT_S
        while reason := self._describe_unsettled():
            if self.clock.now > min(last_progress_at + PROGRESS_TIMEOUT_S, end):
                raise Violation(f"not converged, and no progress for {PROGRESS_TIMEOUT_S} s: {reason}")
            self.clock.run_until(self.clock.now + 0.25)
            faults.operate()
            progress = sum([self._progress(node) for node in self.running_nodes()])
            if progress != before:
                last_progress_at = self.clock.now
                before = progress
        for group in self.groups:
            leader = self.leader(group)
            assert leader is not None
            self.serial += 1
            payload = b"last-%d" % self.serial
            if not leader.propose(group, payload):
                raise Violation(f"group {group}: leader {leader.id} rejects proposals after healing")
            self.clock.run_until(self.clock.now + 1.5)
            if payload not in self.checks.confirmed:
                raise Violation(f"group {group}: a proposal after healing was not confirmed")
        reason = self._describe_unsettled()
        if reason:
            raise Violation(f"after healing and a last proposal: {reason}")

    @staticmethod
    def _progress(node: Node) -> int:
        """Return a number that increases whenever the node appends or applies entries."""
        applied: int = sum([machine.applied for machine in node.machines.values()])
        return applied + sum([store.last for store in node.disk.durable.values()])

    def _describe_unsettled(self) -> str:
        """Return why the cluster has not converged, or an empty string if it has."""
        for group in self.groups:
            leader = self.leader(group)
            if leader is None:
                return f"group {group} has no leader: {self._describe(group)}"
            status = leader.multi.status(group)
            if status.transferring or status.changing:
                return f"group {group} is changing its leader or membership: {self._describe(group)}"
            for number in status.membership.members:
                node = self.nodes[number]
                if not node.up:
                    if node.destroyed:
                        return f"group {group} still has node {number}, whose disk is gone"
                    continue
                node_status = node.multi.status(group)
                machine = node.machines[group]
                if node_status.leader != leader.id or node_status.damaged or machine.applied != status.last:
                    return f"group {group}, node {number} differs: {self._describe(group)}"
                if machine.digest != leader.machines[group].digest:
                    raise Violation(f"group {group}: states differ: {self._describe(group)}")
                if node_status.role is Role.LEADER and number != leader.id:
                    return f"group {group}: node {number} is also a leader"
        return ""

    def _describe(self, group: int) -> str:
        lines = []
        for node in self.nodes.values():
            if node.up and group in node.machines:
                lines.append(
                    f"\n  node {node.id}{' paused' if node.paused else ''}: {node.multi.status(group)}"
                )
            else:
                lines.append(f"\n  node {node.id}: down")
        return "".join(lines)
