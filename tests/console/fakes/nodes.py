"""Node maintenance, leader balancing and membership of the fake cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from brokers.adapters.interfaces.nodes import (
    Balance,
    DrainStatus,
    LeaderMove,
    LogQuery,
    LostRecord,
    NodeLog,
    Nodes,
    NodeUsage,
    Process,
    QueueDamage,
    SalvageResult,
)
from brokers.domain.content import SourceKey
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import Node, QueueKey, Replica

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster

DAMAGE = QueueDamage(
    "/",
    "orders",
    "queue",
    "node1",
    True,
    "3 messages are lost",
    3,
    True,
    (LostRecord(12, 3, 41, 43, 1.7e9),),
    (),
)


class FakeNodes(Nodes):
    """Applies every request immediately.

    ``restarted`` records restarts, ``usages`` holds canned responses, and ``processes`` holds the processes
    visible from the console's host.
    """

    def __init__(self, cluster: FakeCluster, check_available: Callable[[], None]) -> None:
        self.automatic = True
        self.restarted: list[str] = []
        self.usages: dict[str, NodeUsage] = {}
        self.logs: dict[str, NodeLog] = {}
        self.processes: dict[str, Process] = {}
        self.damage: dict[SourceKey, QueueDamage] = {}
        self._cluster = cluster
        self._check_available = check_available

    def _node(self, name: str) -> Node:
        self._check_available()
        match = next((node for node in self._cluster.nodes.values() if node.name == name), None)
        if match is None:
            raise NotFound(f"there is no node {name!r}")
        return match

    def start_disk_scan(self, node: str) -> None:
        self._cluster.put(replace(self._node(node), scan_progress=0.0))

    def queue_damage(self, queue: SourceKey) -> QueueDamage | None:
        return self.damage.get(queue)

    def salvage_queue(self, queue: SourceKey, *, dry_run: bool, force: bool) -> SalvageResult:
        if (damage := self.damage.get(queue)) is None:
            raise RequestRejected("a replica can still serve the queue")
        if not dry_run:
            del self.damage[queue]
            self._cluster.put(replace(self._cluster.queue(*queue[:2]), state="running", leader=damage.node))
        return SalvageResult(
            damage.node, 197, damage.lost_messages, damage.is_exact, damage.records, damage.unreachable
        )

    def log(self, node: str, query: LogQuery) -> NodeLog:
        log = self.logs.get(self._node(node).name, NodeLog())
        return replace(log, entries=tuple(filter(query.matches, log.entries))[: query.count])

    def usage(self, node: str) -> NodeUsage:
        node_info = self._node(node)
        return self.usages.get(node) or NodeUsage(
            node,
            memory=node_info.memory or 0,
            memory_limit=800_000_000,
            memory_parts={"queues": 30_000_000, "connections": 2_000_000, "other": 55_000_000},
            disk_used=node_info.disk_used or 0,
            disk_free=node_info.disk_free or 0,
            disk_limit=50 << 20,
            files=57,
            files_limit=65_536,
            connections=node_info.connections or 0,
            connections_limit=20_000,
            cpu=0.04,
            peers={n.name: 0.1 for n in self._cluster.nodes.values() if n.name != node},
        )

    def drain(self, node: str, *, close_clients: bool = False) -> DrainStatus:
        node_info = self._node(node)
        self._cluster.put(replace(node_info, state="draining"))
        candidates = [n.name for n in self._cluster.nodes.values() if n.state == "running"]
        for queue in list(self._cluster.queues.values()):
            successor = next((r.node for r in queue.replicas if r.node in candidates), None)
            if queue.leader == node and successor is not None:
                self._cluster.transfer_leadership(queue.vhost, queue.name, successor)
        return self.drain_status(node)

    def undrain(self, node: str) -> DrainStatus:
        self._cluster.put(replace(self._node(node), state="running"))
        return self.drain_status(node)

    def drain_status(self, node: str) -> DrainStatus:
        node_info = self._node(node)
        leaders = sum(queue.leader == node for queue in self._cluster.queues.values())
        return DrainStatus(
            node, node_info.state == "draining", leaders, leaders, 0, node_info.connections or 0
        )

    def balance(self) -> Balance:
        self._check_available()
        queues = [queue for queue in self._cluster.queues.values() if queue.leader and queue.replicated]
        leaders = Counter({node.name: 0 for node in self._cluster.nodes.values() if node.state == "running"})
        leaders.update(queue.leader for queue in queues if queue.leader)
        before = dict(leaders)
        moves = []
        for queue in queues:
            source = str(queue.leader)
            target = min(leaders, key=lambda name: leaders[name])
            if leaders[source] - leaders[target] > 1:
                leaders.subtract([source])
                leaders.update([target])
                moves.append(LeaderMove(queue.vhost, queue.name, source, target))
        return Balance(self.automatic, before, tuple(moves))

    def rebalance(self, max_moves: int = 50) -> tuple[LeaderMove, ...]:
        moves = self.balance().moves[:max_moves]
        for move in moves:
            self._cluster.transfer_leadership(move.vhost, move.queue, move.target)
        return moves

    def set_automatic_balance(self, enabled: bool) -> None:
        self._check_available()
        self.automatic = enabled

    def add_replica(self, queue: QueueKey, node: str) -> None:
        queue_info = self._cluster.queue(*queue)
        if not self._node(node).running:
            raise RequestRejected(f"{node} does not run")
        if node in {replica.node for replica in queue_info.replicas}:
            raise RequestRejected(f"queue {queue_info.name!r} has a replica on {node} already")
        self._cluster.put(replace(queue_info, replicas=(*queue_info.replicas, Replica(node, "learner", 0))))

    def remove_replica(self, queue: QueueKey, node: str) -> None:
        queue_info = self._cluster.queue(*queue)
        if node not in {replica.node for replica in queue_info.replicas}:
            raise NotFound(f"queue {queue_info.name!r} has no replica on {node}")
        if len(queue_info.replicas) == 1:
            raise RequestRejected(f"the replica on {node} is the last one of queue {queue_info.name!r}")
        if queue_info.leader == node:
            queue_info = replace(
                queue_info,
                leader=next(
                    replica_row.node for replica_row in queue_info.replicas if replica_row.role == "follower"
                ),
            )
        remaining = tuple(
            replace(replica_row, role="leader") if replica_row.node == queue_info.leader else replica_row
            for replica_row in queue_info.replicas
            if replica_row.node != node
        )
        self._cluster.put(replace(queue_info, replicas=remaining))

    def add_node(self) -> str:
        self._check_available()
        number = max(self._cluster.nodes) + 1
        first = self._cluster.nodes[min(self._cluster.nodes)]
        added = replace(
            first, id=number, name=f"node{number}", amqp=f"127.0.0.1:{5671 + number}", leaders=0, replicas=0
        )
        self._cluster.put(added)
        return added.name

    def invite(self) -> str:
        self._check_available()
        return "10.0.0.1:25672/9c5c925a.secret"

    def remove_node(self, node: str) -> None:
        node_info = self._node(node)
        hosted_queues = [q for q in self._cluster.queues.values() if node in {r.node for r in q.replicas}]
        if hosted_queues:
            raise RequestRejected(
                f"{node} still has replicas of {len(hosted_queues)} queues; remove or move them first"
            )
        del self._cluster.nodes[node_info.id]
        self._cluster.set_unavailable(None)

    def restart(self, node: str) -> None:
        self._node(node)
        self.restarted.append(node)

    def process(self, node: str) -> Process | None:
        return self.processes.get(node)

    def kill(self, process: Process) -> None:
        del self.processes[process.node]
        killed = next(node for node in self._cluster.nodes.values() if node.name == process.node)
        self._cluster.unavailable_reason = None
        self._cluster.put(replace(killed, state="running", pid=process.pid + 1))
