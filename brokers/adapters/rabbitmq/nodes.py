"""Manages RabbitMQ nodes and queue replicas, through the management API and, if configured, the CLI tools."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import ClassVar, Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.nodes import (
    Balance,
    DrainStatus,
    LeaderMove,
    LogQuery,
    NodeLog,
    Nodes,
    NodeUsage,
)
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.commands import Commands
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management
from brokers.adapters.rabbitmq.rows import parse_nodes
from brokers.adapters.rabbitmq.unsupported import (
    LOGS_UNSUPPORTED,
    UNSUPPORTED_REASONS,
    unsupported_for_release,
)
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.domain.types import ClusterUpdate, Node, Queue, QueueKey
from brokers.system import clock
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

REBALANCE_TIMEOUT_S: Final = 10.0
"""The time that ``rebalance`` waits for RabbitMQ to transfer leaders."""
POLL_INTERVAL_S: Final = 1.0
MAX_REPORTED_MOVES: Final = 1000
TRANSIENT_RAFT_ERRORS: Final = ("cluster_change_not_permitted", "no_more_servers_to_try", "timeout")
"""Errors with which a membership change fails during an election or before the previous change is committed."""


class RabbitMQNodes(Nodes):
    """Manages RabbitMQ nodes and replicas. ``commands`` runs RabbitMQ's CLI tools, or is None if not configured."""

    unsupported_capabilities = UNSUPPORTED_REASONS
    drain_stops_replicas: ClassVar[bool] = True

    def __init__(self, management: Management, cluster: Cluster, commands: Commands | None = None) -> None:
        self._management = management
        self._snapshot = cluster.status
        self._raft_view = cluster.raft_view
        self._commands = commands

    def log(self, node: str, query: LogQuery) -> NodeLog:
        raise RequestRejected(_(LOGS_UNSUPPORTED))

    def usage(self, node: str) -> NodeUsage:
        get = self._management.get
        row = get(responses.Node, "nodes", node)
        connections = get(list[responses.ListedConnection], "connections", **WITHOUT_STATS)
        [parsed_node] = parse_nodes([row], (), (), connections)
        if not parsed_node.running:
            raise ClusterUnavailable(_("%s is not running") % node)
        return _parse_usage(parsed_node, get(responses.NodeMemory, "nodes", node, "memory").memory)

    def balance(self) -> Balance:
        return _compute_balance(self._snapshot())

    def rebalance(self, max_moves: int = 50) -> tuple[LeaderMove, ...]:
        """Start a rebalance. RabbitMQ ignores ``max_moves`` and continues in the background."""
        before = _leaders(self._snapshot())
        self._management.post("rebalance", "queues", body={})
        moves: tuple[LeaderMove, ...] = ()
        deadline = clock.monotonic() + REBALANCE_TIMEOUT_S
        while clock.monotonic() < deadline:
            clock.sleep(POLL_INTERVAL_S)
            after = _leaders(self._snapshot())
            moved = tuple(
                LeaderMove(*key, source, after[key])
                for key, source in before.items()
                if key in after and after[key] != source
            )
            if moved and len(moved) == len(moves):
                break
            moves = moved
        return moves

    def add_replica(self, queue: QueueKey, node: str) -> None:
        self._check_release()
        try:
            self._management.post(*_replicas_path(queue), "add", body={"node": node})
        except RequestRejected as error:
            if any(reason in str(error) for reason in TRANSIENT_RAFT_ERRORS):
                raise TemporarilyUnavailable(str(error)) from error
            raise

    def remove_replica(self, queue: QueueKey, node: str) -> None:
        self._check_release()
        # RabbitMQ removes any member but the last, even if the remaining ones cannot form a majority.
        current = self._raft_view([queue]).get(queue)
        if current is not None and not current.has_majority_without(node):
            text = _("Without its replica on %(node)s, %(queue)s would have no majority of replicas online")
            raise TemporarilyUnavailable(text % {"queue": queue_name(*queue), "node": node})
        self._management.call(object, "DELETE", *_replicas_path(queue), "delete", body={"node": node})

    def _check_release(self) -> None:
        if reason := unsupported_for_release(self._management.version()).get("change_replicas"):
            raise RequestRejected(reason)

    def drain(self, node: str, *, close_clients: bool = False) -> DrainStatus:
        if self._commands is None:
            raise RequestRejected(UNSUPPORTED_REASONS["drain"])
        return self._set_maintenance(node, self._commands.drain, drained=True)

    def undrain(self, node: str) -> DrainStatus:
        if self._commands is None:
            raise RequestRejected(UNSUPPORTED_REASONS["drain"])
        return self._set_maintenance(node, self._commands.revive, drained=False)

    def _set_maintenance(self, node: str, command: Callable[[str], None], *, drained: bool) -> DrainStatus:
        """Drain or revive a node, judging success by the resulting state instead of the command's result.

        For example, a node that has restarted in the meantime is no longer drained.
        """
        self._find_node(self._snapshot(), node)
        try:
            command(node)
        except ClusterError as error:
            status = self.drain_status(node)
            if status.draining == drained:
                return status
            if drained:
                raise
            text = _("%(reason)s. %(node)s is still drained; try again to return it to service")
            raise type(error)(text % {"reason": error, "node": node}) from error
        return self.drain_status(node)

    def drain_status(self, node: str) -> DrainStatus:
        snapshot = self._snapshot()
        row = self._find_node(snapshot, node)
        led_queues = [queue for queue in snapshot.queues if queue.leader == node]
        unreplicated = sum(not queue.replicated for queue in led_queues)
        # Stream leaders move only when the node stops.
        streams = sum(queue.type == "stream" for queue in led_queues)
        drained = row.state == "draining" or (row.running and self._is_drained_according_to_cli(node))
        return DrainStatus(
            node, drained, len(led_queues) - unreplicated, streams, unreplicated, row.connections or 0
        )

    def _find_node(self, snapshot: ClusterUpdate, node: str) -> Node:
        for row in snapshot.nodes:
            if row.name == node:
                return row
        raise NotFound(_("node %s does not exist in this cluster") % node)

    def _is_drained_according_to_cli(self, node: str) -> bool:
        """Ask the slow CLI whether a node is in maintenance mode, but only if the management API omits that."""
        if self._commands is None:
            return False
        row = self._management.get(responses.NodeState, "nodes", node)
        return row.being_drained is None and self._commands.is_drained(node)


def _replicas_path(queue: QueueKey) -> tuple[str, ...]:
    return ("queues", "quorum", *queue, "replicas")


def _parse_usage(node: Node, breakdown: responses.Table) -> NodeUsage:
    sizes = {name: size for name, size in breakdown.items() if isinstance(size, int) and size > 0}
    return NodeUsage(
        node.name,
        memory=node.memory,
        memory_limit=node.memory_limit,
        memory_parts=dict(sorted(sizes.items(), key=lambda part: -part[1])),
        disk_used=None,
        disk_free=node.disk_free,
        disk_limit=node.disk_limit,
        log_segments=None,
        files=node.files,
        files_limit=node.files_limit,
        connections=node.connections,
        cpu=None,
        loop_delay_ms=None,
        fsync_ms=None,
        syncs=None,
        elections=None,
        leaders=None,
        replicas=None,
        uncommitted=None,
    )


def _has_movable_leader(queue: Queue) -> bool:
    """Return whether a queue's leader can move. Classic queues have mirrors only in old releases."""
    replicated = queue.replicated or len(queue.replicas) > 1
    return queue.leader is not None and replicated and not queue.leader_stays


def _leaders(snapshot: ClusterUpdate) -> dict[QueueKey, str]:
    return {
        queue.key: queue.leader
        for queue in snapshot.queues
        if queue.leader is not None and _has_movable_leader(queue)
    }


def _compute_balance(snapshot: ClusterUpdate) -> Balance:
    """Plan transfers by RabbitMQ's rule: no node leads more than its share of queues, rounded up."""
    running_nodes = [node.name for node in snapshot.nodes if node.state == "running"]
    queues = sorted(filter(_has_movable_leader, snapshot.queues), key=lambda queue: queue.key)
    leaders = Counter(dict.fromkeys(running_nodes, 0))
    leaders.update(queue.leader for queue in queues if queue.leader is not None)
    share = -(-len(queues) // len(running_nodes)) if running_nodes else 0
    after = leaders.copy()
    moves = []
    for queue in queues:
        source = queue.leader or ""
        candidates = [
            replica.node
            for replica in queue.replicas
            if replica.role == "follower" and replica.node in running_nodes
        ]
        target = min(candidates, key=lambda node: after[node], default=source)
        if after[source] > share > after[target]:
            moves.append(LeaderMove(*queue.key, source, target))
            after[source] -= 1
            after[target] += 1
    return Balance(False, dict(leaders), tuple(moves[:MAX_REPORTED_MOVES]))
