"""Helpers for operations on nodes, leaders and replicas."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.types import Capability, ClusterUpdate, Node, PlannedStop, Queue, QueueKey, Replica
from brokers.framework.operations.base import PreconditionFailed
from brokers.text.naming import queue_name, replace_unprintable
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _

POLL_INTERVAL_S: Final = 0.4
"""Interval between progress checks."""
ELECTION_TIMEOUT_S: Final = 15.0
"""Time for a queue to elect a leader, and for the other nodes to learn of it."""


def unsupported_reason(cluster: Cluster, capability: Capability) -> str | None:
    """Return the reason why the cluster lacks ``capability``, or None if it is supported."""
    return cluster.unsupported_capabilities.get(capability)


def find_queue(snapshot: ClusterUpdate, key: QueueKey | None) -> Queue | None:
    return next((queue for queue in snapshot.queues if queue.key == key), None)


def leader_candidates(queue: Queue) -> list[Replica]:
    """Return the followers that could become leader, least lagging first."""
    followers = [replica for replica in queue.replicas if replica.role == "follower"]
    return sorted(followers, key=lambda replica: (replica.lag is None, replica.lag or 0, replica.node))


def eligible_leaders(nodes: Iterable[Node], queue: Queue) -> list[Replica]:
    """Return the ``leader_candidates`` whose nodes are not drained."""
    drained = {node.name for node in nodes if node.state == "draining"}
    return [replica for replica in leader_candidates(queue) if replica.node not in drained]


def check_can_transfer(queue: Queue) -> None:
    """Raise ``PreconditionFailed`` if the queue's leadership cannot be transferred."""
    if not queue.replicated:
        raise PreconditionFailed(
            _(
                "This queue exists only in the memory of one node. Only durable queues have replicas to fail "
                "over to."
            )
        )
    if queue.leader is None:
        raise PreconditionFailed(
            _(
                "The queue has no leader, so there is no leadership to transfer. It will elect one automatically."
            )
        )
    if not leader_candidates(queue):
        raise PreconditionFailed(
            _("The queue has no other running replica to transfer leadership to. Start a node first.")
        )


def leadership_problem(cluster: Cluster, key: QueueKey, source: str | None, target: str | None) -> str | None:
    """Return an error unless the leadership of a queue has moved from ``source`` to ``target`` (None: any node)."""
    queue = cluster.queue(*key)
    name = queue_name(*key)
    if queue.leader is None:
        return _("%s has no leader.") % name
    if queue.leader == source:
        return _("%(queue)s is still led by %(node)s.") % {"queue": name, "node": source}
    # For a stream, RabbitMQ treats the target as a preference and elects the most up-to-date replica.
    if target and queue.leader != target and queue.type != "stream":
        return _("%(queue)s is led by %(node)s instead of %(target)s.") % {
            "queue": name,
            "node": queue.leader,
            "target": target,
        }
    return None


def find_node(snapshot: ClusterUpdate, name: str | None) -> Node | None:
    return next((node for node in snapshot.nodes if node.name == name), None)


def require_node(snapshot: ClusterUpdate, name: str) -> Node:
    """Return the node ``name``, or raise ``PreconditionFailed``."""
    node = find_node(snapshot, name)
    if node is None:
        raise PreconditionFailed(_("Node %s does not exist.") % name)
    return node


def critical_queues(snapshot: ClusterUpdate, *nodes: str) -> list[Queue]:
    """Return the queues that would have no majority of their replicas if ``nodes`` stopped."""
    return list(filter(PlannedStop(snapshot.nodes, nodes).is_critical_for_queue, snapshot.queues))


def queues_led_by(snapshot: ClusterUpdate, node: str) -> list[Queue]:
    """Return the replicated queues whose leader is on ``node``."""
    return [queue for queue in snapshot.queues if queue.leader == node and queue.replicated]


def eligible_nodes(snapshot: ClusterUpdate, excluded: str) -> list[Node]:
    """Return the running, undrained nodes other than ``excluded``."""
    return [node for node in snapshot.nodes if node.state == "running" and node.name != excluded]


def replica_on(queue: Queue, node: str) -> Replica | None:
    return next((replica for replica in queue.replicas if replica.node == node), None)


def queues_on_node(queues: Iterable[Queue], node: str) -> list[Queue]:
    """Return the replicated queues with a replica on ``node``, sorted by key."""
    hosted = [queue for queue in queues if queue.replicated and replica_on(queue, node) is not None]
    return sorted(hosted, key=lambda queue: queue.key)


def in_memory_queues(queues: Iterable[Queue], node: str) -> list[Queue]:
    """Return the queues that exist only in the memory of ``node``."""
    return [queue for queue in queues if queue.in_memory and queue.leader == node]


def format_queue_names(queues: Sequence[Queue], limit: int = 3) -> str:
    return format_names([queue_name(*queue.key) for queue in queues], limit)


def format_names(names: Sequence[str], limit: int = 5) -> str:
    """Join the first ``limit`` names, followed by the count of the rest."""
    shown = replace_unprintable(", ".join(names[:limit])).replace("\n", "?")
    if len(names) <= limit:
        return shown
    return _("%(names)s and %(more)s more") % {"names": shown, "more": f"{len(names) - limit:,}"}


def format_if_any(text: str, names: Iterable[str]) -> Iterator[str]:
    """Yield ``text`` with the distinct ``names`` in place of its ``%s``, unless there are none."""
    if distinct := sorted(set(names)):
        yield text % format_names(distinct)


def majority_warnings(snapshot: ClusterUpdate, *nodes: str) -> Iterator[str]:
    """Yield warnings about the cluster or the queues that lose their majority without ``nodes``."""
    stop = PlannedStop(snapshot.nodes, nodes)
    if stop.is_critical_for_voters(snapshot.node_names):
        yield _(
            "Without %(node)s, the cluster has no majority (%(running)s of %(total)s nodes running). No "
            "messages will be confirmed or delivered until it returns."
        ) % {"node": ", ".join(nodes), "running": len(stop.remaining), "total": len(snapshot.nodes)}
    else:
        yield from unavailable_queue_warnings(snapshot, *nodes)


def unavailable_queue_warnings(snapshot: ClusterUpdate, *nodes: str) -> Iterator[str]:
    """Yield a warning about the queues that are unavailable while the replicas on ``nodes`` are stopped."""
    if stranded := critical_queues(snapshot, *nodes):
        yield format_plural(
            "Without %(node)s, %(count)s queue has no majority and will be unavailable until the node "
            "returns: %(example)s.",
            "Without %(node)s, %(count)s queues have no majority and will be unavailable until the node "
            "returns: %(example)s.",
            len(stranded),
            node=", ".join(nodes),
            example=format_queue_names(stranded),
        )


def memory_warning(queues: Sequence[Queue]) -> str:
    """Return the warning about the in-memory queues that are lost when a node stops."""
    return format_plural(
        "%(count)s queue exists only in this node's memory and will be lost with its messages: %(example)s.",
        "%(count)s queues exist only in this node's memory and will be lost with their messages: "
        "%(example)s.",
        len(queues),
        example=format_queue_names(queues),
    )


class ReplicaManager:
    """Adds and removes replicas of a set of queues, based on their state at the last ``refresh``.

    Changes are idempotent, and do nothing for a queue that has been deleted.
    """

    def __init__(self, cluster: Cluster, keys: Collection[QueueKey]) -> None:
        self._cluster = cluster
        self._nodes = cluster.node_control()
        self._keys = frozenset(keys)
        self._queues: dict[QueueKey, Queue] = {}
        self.refresh()

    def refresh(self) -> None:
        self._queues = self._cluster.raft_view(self._keys)

    def replica(self, key: QueueKey, node: str) -> Replica | None:
        queue = self._queues.get(key)
        return None if queue is None else replica_on(queue, node)

    def add(self, key: QueueKey, node: str) -> None:
        """Add a replica on ``node`` unless there is one."""
        queue = self._queues.get(key)
        if queue is not None and replica_on(queue, node) is None:
            self._nodes.add_replica(key, node)

    def remove(self, key: QueueKey, node: str) -> None:
        """Remove the replica on ``node`` if there is one."""
        if self.replica(key, node):
            self._nodes.remove_replica(key, node)

    def is_voter(self, key: QueueKey, node: str) -> bool:
        """Return whether the replica on ``node`` has caught up and votes. True if the queue was deleted."""
        queue = self._queues.get(key)
        if queue is None:
            return True
        replica = replica_on(queue, node)
        return replica is not None and replica.is_online_voter

    def lag(self, key: QueueKey, node: str) -> int | None:
        """Return the number of log entries that the replica lacks, or None if unknown."""
        replica = self.replica(key, node)
        return None if replica is None else replica.lag
