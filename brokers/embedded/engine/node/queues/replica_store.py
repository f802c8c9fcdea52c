"""Creates and deletes the Raft replicas of queues on this node."""

from __future__ import annotations

from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.records import GroupImage
from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.node.layers import ClusterComponents
from brokers.embedded.engine.node.queues.manager import Queues


class ReplicaStore:
    """Creates and deletes a queue replica's state machine and its Raft group together."""

    def __init__(self, cluster: ClusterComponents, queues: Queues) -> None:
        self._scheduler = cluster.scheduler
        self._replication = cluster.replication
        self._queues = queues

    def drop_replica(self, group: int) -> None:
        """Delete this node's replica of a queue that continues on other nodes."""
        self._queues.drop_replica(group)
        self._replication.remove_group(group)
        self._scheduler.wake()

    def create_replica(self, info: QueueInfo, members: Membership) -> None:
        """Create an empty replica of a queue on this node."""
        state = QueueState.from_arguments(info.arguments)
        self._queues.add_replica(info.group, state)
        self._replication.add_group(self.new_image(info.group), members)
        # Snapshot immediately, so that the log records the initial members and state for a restart.
        self._replication.snapshot(info.group, 0, state.dump(), 1)
        if self._replication.is_incomplete:
            self._replication.log.mark_damaged([info.group])

    def create_replica_from_snapshot(self, info: QueueInfo) -> None:
        """Create a replica that starts from its leader's snapshot, because the log alone may not rebuild it."""
        self._queues.add_replica(info.group, QueueState())
        self._replication.add_group(empty_image(info.group)._replace(damaged=1))
        self._replication.log.mark_damaged([info.group])

    def new_image(self, group: int) -> GroupImage:
        """Return the initial Raft state of a group that is not in the log, because it is new or was lost.

        If its entries were lost, this replica may have voted and acknowledged entries. It must not vote before
        its peers have repaired it.
        """
        return empty_image(group)._replace(damaged=1 if self._replication.is_incomplete else None)
