"""Carries metadata commands from the submitting node to the metadata leader."""

from __future__ import annotations

from functools import lru_cache

from brokers.embedded.engine.core.lease import MAX_TRANSIT_S, LogStatus
from brokers.embedded.engine.core.metadata.commands import UnknownCommand, decode_proposal
from brokers.embedded.engine.core.metadata.redeclarations import Subject, may_remove
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP, UnreadableRecord
from brokers.embedded.engine.node.cluster.peers import COMMAND
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.layers import ClusterComponents

CLOCK_BYTES = 8
"""Size in bytes of the timestamp at the start of a ``COMMAND`` frame."""
MAX_INSPECTED_ENTRIES = 16
MAX_INSPECTED_BYTES = 8 << 10
"""If more of the metadata log is not applied yet, waiting for it is cheaper than inspecting it."""

_decode_cached = lru_cache(MAX_INSPECTED_ENTRIES)(decode_proposal)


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


def has_pending_removal(replication: Replication, subject: Subject) -> bool:
    """Return whether an unapplied entry of the metadata log may remove ``subject`` or a binding to it."""
    status = replication.multi.status(METADATA_GROUP)
    applied = replication.last_applied(METADATA_GROUP)
    if applied >= status.last:
        return False
    if status.last - applied > MAX_INSPECTED_ENTRIES:
        return True
    try:
        entries = replication.log.read(METADATA_GROUP, applied + 1, status.last, MAX_INSPECTED_BYTES)
        payloads = [entry.payload for entry in entries if entry.kind == KIND_DATA]
        return (
            # The stored log can lag behind Raft's. If their last entries match, all do (Raft paper, section 5.3).
            (entries[-1].index, entries[-1].term) != (status.last, status.last_term)
            or sum(map(len, payloads)) > MAX_INSPECTED_BYTES
            or any(may_remove(_decode_cached(payload).command, subject) for payload in payloads)
        )
    except LookupError, UnreadableRecord, UnknownCommand:
        return True  # The entry is not stored yet, or applying it will report the error.
