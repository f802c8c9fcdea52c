"""Decides whether nodes can stop without costing a Raft group its majority.

The health checks, the command line tools, ``prepare-stop`` and the console's plans all ask this module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from brokers.embedded.engine.control.rows import Node, Queue


def is_majority(count: int, total: int) -> bool:
    return 2 * count > total


class PlannedStop:
    """The effect of stopping the nodes named ``stopping``, in a cluster that has ``nodes``."""

    def __init__(self, nodes: Collection[Node], stopping: Iterable[str]) -> None:
        self.stopping = frozenset(stopping)
        own_turn = min((_stop_order(node) for node in nodes if node.name in self.stopping), default=None)
        self.remaining = frozenset(
            node.name
            for node in nodes
            if node.name not in self.stopping and node.is_dependable and not _stops_before(node, own_turn)
        )
        """The other nodes on whose votes the cluster can rely."""

    def is_critical_for_voters(self, voters: Collection[str]) -> bool:
        """Return whether a group that spans the nodes ``voters``, such as the metadata, needs the stopping ones."""
        if self.stopping.isdisjoint(voters):
            return False
        return not is_majority(len(self.remaining.intersection(voters)), len(voters))

    def is_critical_for_queue(self, queue: Queue) -> bool:
        """Return whether a replicated queue needs the stopping nodes for its majority.

        A stopping replica matters even if it is fenced, because it still votes. Another replica counts only if
        the leader knows it to be healthy and caught up, so a queue without a leader cannot spare any.
        """
        voters = queue.voters
        is_affected = any(replica.node in self.stopping and replica.role != "down" for replica in voters)
        if not (queue.replicated and is_affected):
            return False
        if queue.leader is None:
            return True
        healthy = [
            replica for replica in voters if replica.node in self.remaining and queue.is_caught_up(replica)
        ]
        return not is_majority(len(healthy), len(voters))


def _stop_order(node: Node) -> tuple[float, int]:
    """Return the sort key of a node among those that are about to stop: the earliest request goes first."""
    return node.stop_requested_at or float("inf"), node.id


def _stops_before(node: Node, turn: tuple[float, int] | None) -> bool:
    return node.stop_requested_at is not None and (turn is None or _stop_order(node) < turn)
