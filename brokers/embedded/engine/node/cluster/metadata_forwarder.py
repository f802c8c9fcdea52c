"""Carries metadata commands from the submitting node to the metadata leader."""

from __future__ import annotations

from brokers.embedded.engine.core.lease import MAX_TRANSIT_S, LogStatus
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster.peers import COMMAND
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.layers import ClusterComponents

CLOCK_BYTES = 8
"""Size in bytes of the timestamp at the start of a ``COMMAND`` frame."""


class MetadataForwarder:
    """Sends commands to the leader and, on the leader, proposes the commands of peers."""

    def __init__(self, cluster: ClusterComponents) -> None:
        self._scheduler = cluster.scheduler
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._lease = cluster.lease

    def forward(self, payload: bytes) -> bool:
        """Send a command to the metadata leader. Return whether it was sent."""
        multi = self._replication.multi
        leader = multi.leader_of(METADATA_GROUP)
        self._scheduler.wake()
        if multi.is_leader(METADATA_GROUP):
            return self._replication.propose(METADATA_GROUP, payload) is not None
        if not leader:
            return False
        clock = self._lease.peer_clock(leader)
        return clock is not None and self._peers.send(
            leader, COMMAND, [clock.to_bytes(CLOCK_BYTES) + payload], COMMAND
        )

    def receive(self, frame: bytes) -> None:
        # A delayed command may have been withdrawn, so drop it. If it was not, its sender resends it.
        if self._lease.age_of(int.from_bytes(frame[:CLOCK_BYTES])) <= MAX_TRANSIT_S:
            self._replication.propose(METADATA_GROUP, frame[CLOCK_BYTES:])


def metadata_log_status(replication: Replication) -> LogStatus:
    """Return the voters, last index and term of the metadata Raft log, which the topology lease depends on."""
    status = replication.multi.status(METADATA_GROUP)
    is_led = status.leader and status.last_term == status.term
    return LogStatus(status.membership.voters, status.last, status.term if is_led else 0)
