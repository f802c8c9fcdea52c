"""Types shared by Raft and its driver: membership, settings, roles, ``Ready`` and status."""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from brokers.embedded.engine.core.pacing import HEARTBEAT_INTERVAL_S
from brokers.embedded.engine.core.raft.messages import Message
from brokers.embedded.engine.core.raft.records import Record, Snapshot

_HEAD: Final = struct.Struct(">BHH")
_BASE: Final = struct.Struct(">Q")
_FORMAT: Final = 1


class Membership(NamedTuple):
    """The members of a group, as sorted node IDs. Learners replicate the log but do not vote."""

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()

    @classmethod
    def of(
        cls, voters: tuple[int, ...] | list[int], learners: tuple[int, ...] | list[int] = ()
    ) -> Membership:
        """Return a membership in canonical form. Raise ``ValueError`` if a node is both voter and learner."""
        both = set(voters) & set(learners)
        if both:
            raise ValueError(f"node {min(both)} cannot be both a voter and a learner of a group")
        return cls(tuple(sorted(set(voters))), tuple(sorted(set(learners))))

    @property
    def members(self) -> tuple[int, ...]:
        """All members, voters first."""
        return self.voters + self.learners

    @property
    def quorum(self) -> int:
        """The number of voters that form a majority."""
        return len(self.voters) // 2 + 1

    def encode(self, base_term: int | None = None) -> bytes:
        """Encode the membership. ``base_term`` (snapshots only) is the term of the entry before ``keep_from``."""
        ids = self.members
        body = _HEAD.pack(_FORMAT, len(self.voters), len(self.learners)) + struct.pack(f">{len(ids)}H", *ids)
        return body if base_term is None else body + _BASE.pack(base_term)

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Decode a membership, ignoring any base term. Raise ``ValueError`` if ``data`` is malformed."""
        return decode_membership(data)[0]


def decode_membership(data: bytes) -> tuple[Membership, int | None]:
    """Return the membership in ``data`` and its base term, if any. Raise ``ValueError`` if it is malformed."""
    if len(data) < _HEAD.size:
        raise ValueError(f"an encoded Raft membership must have at least {_HEAD.size} bytes, got {len(data)}")
    version, voters, learners = _HEAD.unpack_from(data)
    if version != _FORMAT:
        raise ValueError(f"membership format {version} is unknown (this version reads {_FORMAT})")
    end = _HEAD.size + 2 * (voters + learners)
    if len(data) not in (end, end + _BASE.size):
        raise ValueError(
            f"an encoded Raft membership of {voters} voters and {learners} learners must have {end} "
            f"bytes, got {len(data)}"
        )
    ids = struct.unpack_from(f">{voters + learners}H", data, _HEAD.size)
    base = _BASE.unpack_from(data, end)[0] if len(data) > end else None
    return Membership(tuple(ids[:voters]), tuple(ids[voters:])), base


class Random(Protocol):
    """The source of randomized timeouts. It is injected, so that simulations are reproducible from a seed."""

    def uniform(self, a: float, b: float) -> float: ...


class ChangeRefused(Exception):
    """A membership change or leadership transfer is not possible now. The message gives the reason."""


class Role(IntEnum):
    """The role of a member in its group."""

    FOLLOWER = 0
    LEARNER = 1
    PRE_CANDIDATE = 2
    CANDIDATE = 3
    LEADER = 4


@dataclass(frozen=True, slots=True)
class Settings:
    """Raft tuning parameters. Times are in seconds and sizes in payload bytes.

    Attributes:
        probe_interval: Replaces ``heartbeat_interval`` while a peer has news to learn or is late to respond.
        failure_timeout: The silence after which a peer has failed, unless this node is overloaded.
        fast_election_timeout: Range of the random wait after a leader has probably failed: its connection has
            closed, or it has exceeded ``failure_timeout`` while this node was punctual.
        retry_interval: How long an append may be unanswered before the follower's progress is queried.
        max_inflight_bytes: Limit on unacknowledged bytes per peer, across all groups.
        small_append_bytes: New entries up to this size per group are exempt from ``max_inflight_bytes``.
        max_deferred_entries: How many entries may wait before they are sent to a follower that the quorum does
            not need (see ``Group.broadcast_append``). 0 sends every entry at once.
        race_interval: How often such a follower can prove to be faster than the others.
        snapshot_stall_timeout: How long a snapshot transfer without progress prevents log compaction.
        low_latency_groups: Groups whose commits are sent to followers at once instead of with the next heartbeat,
            and whose elections are exempt from ``max_concurrent_elections``.
    """

    heartbeat_interval: float = HEARTBEAT_INTERVAL_S
    probe_interval: float = 0.05
    election_timeout: float = 0.5
    failure_timeout: float = 0.8
    fast_election_timeout: tuple[float, float] = (0.010, 0.050)
    retry_interval: float = 0.5
    max_append_bytes: int = 1 << 20
    max_inflight_bytes: int = 8 << 20
    small_append_bytes: int = 64 << 10
    max_deferred_entries: int = 32
    race_interval: float = 1.0
    max_inflight_messages: int = 256
    chunk_bytes: int = 1 << 20
    chunk_window: int = 4
    snapshot_stall_timeout: float = 30.0
    max_concurrent_elections: int = 128
    commits_per_heartbeat: int = 4096
    low_latency_groups: frozenset[int] = frozenset()


class RoleChange(NamedTuple):
    """A change of a member's role, term or known leader (0: unknown)."""

    group: int
    role: Role
    term: int
    leader: int


class Committed(NamedTuple):
    """Entries ``low`` to ``high`` (inclusive) of ``group`` are committed and must be applied in order."""

    group: int
    low: int
    high: int


@dataclass(slots=True)
class Ready:
    """The I/O that the node must perform after Raft has processed its input, in this order.

    1. Append ``records`` to storage, so that the ``LogReader`` sees them. After syncing them, call
    ``MultiRaft.persisted(token)``. ``token`` is 0 if there are no records.
    2. Send ``messages``.
    3. Restore the ``installed`` snapshots.
    4. Apply ``committed``.

    Storage may also clear the damage markers of the ``repaired`` groups.
    """

    token: int = 0
    records: list[Record] = field(default_factory=list)
    messages: list[tuple[int, Message]] = field(default_factory=list)
    installed: list[Snapshot] = field(default_factory=list)
    committed: list[Committed] = field(default_factory=list)
    role_changes: list[RoleChange] = field(default_factory=list)
    repaired: list[int] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(
            self.messages
            or self.records
            or self.committed
            or self.role_changes
            or self.installed
            or self.repaired
        )


@dataclass(frozen=True, slots=True)
class FollowerStatus:
    """A leader's view of a follower. ``lag`` is in entries, and ``state`` is a ``ProgressState`` value."""

    node: int
    match: int
    lag: int
    state: str
    reachable: bool


@dataclass(frozen=True, slots=True)
class Status:
    """A member's view of its group.

    Attributes:
        followers: Empty unless the member is the leader.
        transferring: The target of a leadership transfer in progress, or 0.
        installing: A snapshot is being received.
        damaged: The log is waiting for repair.
        changing: ``membership`` is not committed yet.
    """

    group: int
    role: Role
    term: int
    leader: int
    commit: int
    applied: int
    first: int
    last: int
    membership: Membership
    followers: tuple[FollowerStatus, ...]
    transferring: int
    installing: bool
    damaged: bool
    changing: bool
    last_term: int = 0
    required_index: int = 0
    """The highest commit index that a leader has reported. The member does not campaign with a shorter log."""
    snapshot_index: int = 0

    def has_removed(self, node: int) -> bool:
        """Return whether the current membership is committed and excludes ``node``."""
        return not self.changing and node not in self.membership.members
