"""Per-peer liveness and flow control state, and a leader's per-follower ``Progress`` (as in etcd)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from brokers.embedded.engine.core.raft.install import SnapshotSender
from brokers.embedded.engine.core.raft.types import Settings

_MASK: Final = (1 << 64) - 1


def hash_claim(group: int, term: int) -> int:
    """Return a 64-bit hash (splitmix64) of a leader's ``(group, term)``.

    The sum of these hashes identifies a set.
    """
    z = (group * 0x9E3779B97F4A7C15 + term * 0xD1B54A32D192ED03 + 0x8BB84B93962EACC9) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


class LeadershipClaims:
    """A set of ``(group, term)`` leadership claims, with a digest that is updated in constant time."""

    __slots__ = ("_terms", "digest")

    def __init__(self) -> None:
        self._terms: dict[int, int] = {}
        self.digest = 0

    def __iter__(self) -> Iterator[int]:
        return iter(self._terms)

    def __bool__(self) -> bool:
        return bool(self._terms)

    def __len__(self) -> int:
        return len(self._terms)

    def __contains__(self, group: int) -> bool:
        return group in self._terms

    def term(self, group: int) -> int | None:
        """Return the term in which the node leads ``group``, or None."""
        return self._terms.get(group)

    def add(self, group: int, term: int) -> None:
        """Record that the node leads ``group`` in ``term``, replacing any earlier term."""
        self.discard(group)
        self._terms[group] = term
        self.digest = (self.digest + hash_claim(group, term)) & _MASK

    def discard(self, group: int) -> None:
        term = self._terms.pop(group, None)
        if term is not None:
            self.digest = (self.digest - hash_claim(group, term)) & _MASK


class Peer:
    """This node's view of another node.

    Attributes:
        led_by_peer: Shared groups that the peer is believed to lead.
        unknown_groups: Those groups in ``led_by_peer`` that do not exist on this node (yet).
        led_by_us: Shared groups that this node leads.
        is_alive: Its heartbeats are arriving.
        is_responding: It acknowledges our heartbeats.
        sent_digest: The digest of ``led_by_us`` in our latest heartbeat.
        pending_probes: The number of heartbeats to send at the probe interval.
        lease_until: Until this time, it does not vote against this node's leaders. 0 if unknown.
        reachable: Appends are worth sending to it.
        commit_updates: Groups whose commit index it has not acknowledged.
        inflight_bytes: Entry and snapshot bytes that were sent to it and are not yet durable there.
        blocked_groups: Groups that wait, in order, for ``inflight_bytes`` to fall below the limit.
        rank: Among a group's followers, those with the highest ranks get new entries first.
        is_racing: It gets new entries at once even as a spare follower. See ``Group.broadcast_append``.
        deferred_groups: Groups whose new entries it gets from ``MultiRaft.send_deferred_entries``.
    """

    def __init__(self, node: int, now: float) -> None:
        self.node = node
        self.boot = 0
        self.shared_group_count = 0
        self.led_by_peer = LeadershipClaims()
        self.unknown_groups: set[int] = set()
        self.led_by_us = LeadershipClaims()
        self.is_alive = False
        self.last_heard_at = now
        self.is_responding = False
        self.last_acked_at = -1e9
        self.sent_digest = 0
        self.pending_probes = 0
        self.lease_until = 0.0
        self.reachable = True
        self.reachable_since = now
        self.commit_updates: dict[int, None] = {}
        self.inflight_bytes = 0
        self.blocked_groups: dict[int, None] = {}
        self.rank = -node
        self.is_racing = True
        self.deferred_groups: dict[int, None] = {}
        self.seq = 0
        self._sent_heartbeats: deque[tuple[int, float, list[tuple[int, int, int]]]] = deque(maxlen=64)
        self.claim_mismatches = 0
        self.next_claims_request_at = 0.0
        self.claims_backoff = 0.0

    def record_heartbeat(self, now: float, commits: list[tuple[int, int, int]]) -> int:
        """Record an outgoing heartbeat and return its ``seq``."""
        self.seq += 1
        self._sent_heartbeats.append((self.seq, now, commits))
        return self.seq

    def on_heartbeat_acked(self, seq: int, lease_s: float) -> list[tuple[int, int, int]]:
        """Record the acknowledgment of heartbeat ``seq``, and return the commit indexes that it carried."""
        for number, sent_at, commits in self._sent_heartbeats:
            if number == seq:
                # Use the send time: a delayed response says nothing about the peer's state after that.
                self.last_acked_at = max(self.last_acked_at, sent_at)
                self.lease_until = max(self.lease_until, sent_at + lease_s)
                return commits
        return []

    def reset_heartbeats(self) -> None:
        """Forget the heartbeats sent to the peer's previous process."""
        self._sent_heartbeats.clear()
        self.last_acked_at = -1e9
        self.is_responding = False


class ProgressState(Enum):
    """The replication state of a follower.

    - ``PROBE``: one message at a time, to find where the logs diverge.
    - ``REPLICATE``: appends are pipelined.
    - ``SNAPSHOT``: the entries that the follower needs are compacted, so it is sent a snapshot.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True, eq=False)
class Progress:
    """A leader's view of one follower.

    Attributes:
        next_index: The next entry to send (nextIndex).
        match_index: The last entry known to be durable on the follower (matchIndex).
        last_term: The term of the entry before ``next_index``, once an append has been sent.
        commit_index: The commit index that the follower is known to have.
    """

    peer: Peer
    node: int = field(init=False)
    next_index: int
    last_active_at: float
    match_index: int = 0
    last_term: int = 0
    commit_index: int = 0
    sent_commit_index: int = -1
    state: ProgressState = ProgressState.PROBE
    probe_sent: bool = False
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """``(last index, bytes)`` of each unacknowledged append."""
    inflight_bytes: int = 0
    """Unacknowledged bytes of appends or snapshot chunks."""
    sender: SnapshotSender | None = None
    has_voted: bool = False
    """True if the follower's current process voted for the leader in this term."""
    has_reported_damage: bool = False
    """True if the follower's current process has reported a damaged log in this term."""
    paused_until_commit: int = 0
    """The leader sends the follower nothing until this index is committed."""
    was_caught_up: bool = False
    """True if the last append included all entries that the leader had then."""

    def __post_init__(self) -> None:
        self.node = self.peer.node

    def reset_inflight(self) -> None:
        self.inflight.clear()
        self.set_inflight_bytes(0)
        self.probe_sent = False
        self.was_caught_up = False

    def set_inflight_bytes(self, size: int) -> None:
        """Set this follower's in-flight bytes, and update the total of its peer."""
        self.peer.inflight_bytes += size - self.inflight_bytes
        self.inflight_bytes = size

    def become_probe(self, next_index: int | None = None) -> None:
        """Enter the probe state at ``next_index``, but no earlier than ``match_index + 1``."""
        self.reset_inflight()
        self.state = ProgressState.PROBE
        self.sender = None
        self.next_index = max(self.match_index + 1, next_index if next_index is not None else 0)

    def reset_after_restart(self, next_index: int) -> None:
        """Forget all acknowledgments of the follower's previous process, whose disk may have lost them."""
        self.match_index = 0
        self.commit_index = 0
        self.sent_commit_index = -1
        self.has_voted = self.has_reported_damage = False
        self.become_probe(next_index)

    def become_replicate(self) -> None:
        """Enter the replicate state, pipelining from ``match_index + 1``."""
        self.reset_inflight()
        self.state = ProgressState.REPLICATE
        self.sender = None
        self.next_index = self.match_index + 1

    def on_acknowledged(self, index: int) -> None:
        """Record that the entries up to ``index`` are durable on the follower."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.set_inflight_bytes(self.inflight_bytes - inflight.popleft()[1])
        if index > self.match_index:
            self.match_index = index
        if self.next_index <= index:
            self.next_index = index + 1

    def on_sent(self, last: int, size: int) -> None:
        """Record an append of ``size`` bytes that ends at index ``last``."""
        self.inflight.append((last, size))
        self.set_inflight_bytes(self.inflight_bytes + size)

    def is_paused(self, settings: Settings) -> bool:
        """Return whether sending must wait for an acknowledgment."""
        if self.state is ProgressState.PROBE:
            return self.probe_sent
        return len(self.inflight) >= settings.max_inflight_messages

    @property
    def is_awaiting_response(self) -> bool:
        return self.probe_sent or bool(self.inflight) or self.state is ProgressState.SNAPSHOT
