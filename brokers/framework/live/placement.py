"""Queue placement: the distribution of leaders and replicas across nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from brokers.adapters.fault_domains import FaultDomains, voting_nodes
from brokers.domain.types import Queue, QueueKey, Replica
from brokers.framework.live.ranking import QueueFilter
from brokers.framework.live.state import State

LAG_THRESHOLD_ENTRIES: Final = 1000
"""A running replica counts as lagging from this many entries behind the leader."""

Tone = Literal["", "leads", "warn", "bad"]


@dataclass(frozen=True, slots=True)
class NodeLoad:
    """The numbers of queue leaders and replicas on one node.

    ``movable`` is the number of its leaders that can be transferred to another node.
    """

    node: str
    leads: int
    movable: int
    replicas: int
    can_lead: bool
    """True if the node is running and not drained."""


@dataclass(frozen=True, slots=True)
class LeaderDistribution:
    node_loads: tuple[NodeLoad, ...]
    max_leaders: int
    is_balanced: bool
    """True if the running, undrained nodes differ by at most one in their number of transferable leaderships."""

    @property
    def has_fixed_leaders(self) -> bool:
        """True if some leaderships cannot be transferred."""
        return any(load.leads > load.movable for load in self.node_loads)


@dataclass(frozen=True, slots=True)
class Cell:
    """A cell of the replica matrix: one queue's replica on one node."""

    replica: Replica | None
    tone: Tone


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """One queue's row of the replica matrix. Rows are equal if they render the same."""

    key: QueueKey
    state: str
    replicated: bool
    in_memory: bool
    present: int
    configured: int
    lag: int
    cells: tuple[Cell, ...]

    @property
    def vhost(self) -> str:
        return self.key[0]

    @property
    def name(self) -> str:
        return self.key[1]


@dataclass(frozen=True, slots=True)
class FaultTolerance:
    """The number of machines and zones, and how many can fail without loss of quorum.

    This considers the metadata group and every queue with more than one replica.
    """

    machines: int
    spare_machines: int
    zones: int
    spare_zones: int
    has_critical_machine: bool
    """True if losing one machine would leave the nodes without a majority."""
    has_critical_zone: bool
    at_risk: int
    """The number of queues that one machine or zone failure would stop; see ``FaultDomains.is_at_risk``."""
    single_replica_queues: int


def fault_tolerance(state: State) -> FaultTolerance:
    """Return the fault tolerance of the configured replica placement. Cached per state version."""
    return state.derive("fault_tolerance", lambda: _compute_fault_tolerance(state))


def _compute_fault_tolerance(state: State) -> FaultTolerance:
    domains = FaultDomains(state.nodes.copy().values())
    placed = {
        nodes: count for nodes, count in state.queue_index.count_by("voters", voting_nodes).items() if count
    }
    single = sum(count for nodes, count in placed.items() if len(nodes) == 1)
    for nodes in filter(None, map(voting_nodes, state.internal_queues.values())):
        placed[nodes] = placed.get(nodes, 0) + 1
    groups = [tuple(domains.by_node), *(nodes for nodes in placed if len(nodes) > 1)]
    return FaultTolerance(
        machines=domains.machines,
        spare_machines=min(map(domains.tolerated_machine_failures, groups)),
        zones=domains.zones,
        spare_zones=min(map(domains.tolerated_zone_failures, groups)),
        has_critical_machine=not domains.tolerated_machine_failures(),
        has_critical_zone=not domains.tolerated_zone_failures(),
        at_risk=sum(count for nodes, count in placed.items() if domains.is_at_risk(nodes)),
        single_replica_queues=single,
    )


def leader_distribution(state: State) -> LeaderDistribution:
    """Return the current leader distribution. Cached per state version."""
    return state.derive("leader_distribution", lambda: _compute_leader_distribution(state))


def _compute_leader_distribution(state: State) -> LeaderDistribution:
    nodes = tuple(state.nodes.copy().values())
    leaders = dict.fromkeys((node.name for node in nodes), 0)
    movable = dict(leaders)
    replica_counts = dict(leaders)
    for (leader, is_movable, replica_nodes), count in state.queue_index.count_by(
        "placement", _placement
    ).items():
        if leader in leaders:
            leaders[leader] += count
            if is_movable:
                movable[leader] += count
        for replica_node in replica_nodes:
            if replica_node in replica_counts:
                replica_counts[replica_node] += count
    for leader, is_movable, _replica_nodes in map(_placement, state.internal_queues.values()):
        # The broker balances these too, so they decide whether a rebalance would help.
        if is_movable and leader in movable:
            movable[leader] += 1
    node_loads = tuple(
        NodeLoad(n.name, leaders[n.name], movable[n.name], replica_counts[n.name], n.state == "running")
        for n in nodes
    )
    eligible_counts = [load.movable for load in node_loads if load.can_lead]
    is_balanced = not eligible_counts or max(eligible_counts) - min(eligible_counts) <= 1
    return LeaderDistribution(node_loads, max(leaders.values(), default=0), is_balanced)


def _placement(queue: Queue) -> tuple[str | None, bool, tuple[str, ...]]:
    """Return (leader, whether it can move, replica nodes). Many queues share the same placement."""
    replica_nodes = tuple(replica.node for replica in queue.replicas) or (queue.leader or "",)
    return queue.leader, queue.replicated and not queue.leader_stays, replica_nodes


def max_lag(queue: Queue) -> int:
    """Return the largest lag among running followers in entries, or 0 if none is known."""
    return queue.max_replica_lag or 0


def missing_replicas(queue: Queue) -> int:
    """Return the number of the queue's replicas that are down."""
    return len(queue.replicas) - queue.online_replica_count


def is_lagging(queue: Queue) -> bool:
    """Return whether a running replica is too far behind to take over promptly."""
    return max_lag(queue) >= LAG_THRESHOLD_ENTRIES


LAGGING: Final = QueueFilter("lagging", (is_lagging,))


def is_degraded(queue: Queue) -> bool:
    """Return whether the queue has no leader, or a replica is down, lagging or still a learner."""
    return (
        queue.leader is None
        or missing_replicas(queue) > 0
        or is_lagging(queue)
        or any(replica.role == "learner" for replica in queue.replicas)
    )


def replica_row(queue: Queue, nodes: Sequence[str]) -> ReplicaRow:
    """Return the replica matrix row for ``queue``, with one cell for each of ``nodes``."""
    by_node = {replica.node: replica for replica in queue.replicas}
    if not queue.replicated and queue.leader is not None:
        by_node = {queue.leader: Replica(queue.leader, "leader")}
    cells = tuple(_cell(by_node.get(node)) for node in nodes)
    return ReplicaRow(
        queue.key,
        queue.state,
        queue.replicated,
        queue.in_memory,
        queue.online_replica_count,
        len(queue.replicas),
        max_lag(queue),
        cells,
    )


def _cell(replica: Replica | None) -> Cell:
    if replica is None:
        return Cell(None, "")
    if replica.role == "down":
        return Cell(replica, "bad")
    if replica.role == "leader":
        return Cell(replica, "leads")
    return Cell(
        replica, "warn" if replica.role == "learner" or (replica.lag or 0) >= LAG_THRESHOLD_ENTRIES else ""
    )


def queues_on_node(queues: Iterable[Queue], node: str) -> list[Queue]:
    """Return the queues that have their leader or a replica on ``node``."""
    return [q for q in queues if q.leader == node or any(replica.node == node for replica in q.replicas)]
