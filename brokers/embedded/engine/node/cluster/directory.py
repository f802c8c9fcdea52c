"""Looks up the names of nodes and queues, which nodes are reachable, and which can serve."""

from __future__ import annotations

from collections.abc import Collection

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.lease import TopologyLease
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.cluster.peers import Peers
from brokers.embedded.engine.node.local_node import LocalNode


def is_majority(nodes: Collection[int], members: Collection[int]) -> bool:
    """Return whether ``nodes`` include more than half of ``members``."""
    return 2 * sum(member in nodes for member in members) > len(members)


class ClusterDirectory:
    """Looks up node names, queue names and reachable nodes in the metadata and the peer connections."""

    def __init__(self, metadata: Metadata, local: LocalNode, peers: Peers, lease: TopologyLease) -> None:
        self._metadata = metadata
        self._local = local
        self._peers = peers
        self._lease = lease
        self.stopping_nodes = local.stopping_nodes
        self.last_frame_at: dict[int, float] = {}
        """Event loop time of the latest message from each peer. Written by ``PeerDispatcher``."""

    def live_nodes(self) -> list[int]:
        """Return the IDs of this node and of all connected peers, in ascending order."""
        return sorted((self._local.me.id, *self._peers.connections))

    def has_live_majority(self, members: Collection[int]) -> bool:
        return is_majority(self.live_nodes(), members)

    def can_serve(self, node: int) -> bool:
        """Return whether a queue leader on ``node`` would serve clients now, and keep doing so.

        This is the condition for receiving leaders and new queues. A connected node does not meet it while it is
        starting, paused, behind with the metadata, or stopping.
        """
        return self._lease.is_held_by(node) and node not in self.stopping_nodes

    def serving_nodes(self) -> set[int]:
        return {node for node in self._metadata.state.nodes if self.can_serve(node)}

    def eligible_nodes(self) -> set[int]:
        """Return the nodes that can serve, and that no operator has drained."""
        return self.serving_nodes() - self._metadata.state.draining

    def placement_nodes(self) -> list[int]:
        """Return the nodes for the replicas of a new queue: those that can serve, or else the connected ones."""
        return sorted(self.serving_nodes()) or self.live_nodes()

    def node_name(self, node: int) -> str:
        info = self._metadata.state.nodes.get(node)
        return info.name if info is not None else f"node{node}"

    def describe_pending_format(self) -> str:
        """Return why the cluster does not use a format that some of its nodes support, or an empty string."""
        state = self._metadata.state
        supported = {node: connection.newest_format for node, connection in self._peers.connections.items()}
        supported[self._local.me.id] = NEWEST_FORMAT
        if (newest := max(supported.values())) <= self._peers.format:
            return ""
        reasons = ", ".join(
            f"{info.name} {'runs an older release' if node in supported else 'is unreachable'}"
            for node, info in state.nodes.items()
            if supported.get(node, 0) < newest
        )
        if not reasons and self._peers.is_format_held:
            reasons = "a node is in maintenance mode, or has just left it"
        if not reasons and state.site.key:
            reasons = "the other site runs an older release or is unreachable"
        return reasons and f"The cluster cannot use format {newest} yet: {reasons}."

    def queue_name(self, group: int) -> str:
        """Return a description of a queue for log lines and error messages."""
        info = self._metadata.state.by_group.get(group)
        return f"group {group}" if info is None else f"queue '{info.name}' in vhost '{info.vhost}'"

    def last_contact(self, node: int) -> float:
        """Return the loop time of a peer's latest message, or this node's start time if there was none."""
        return self.last_frame_at.get(node, self._local.started)
