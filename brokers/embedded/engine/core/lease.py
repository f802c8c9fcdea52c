"""Topology leases: a node routes and answers clients only while its metadata is known to be current.

These are quorum leases (Moraru, Andersen and Kaminsky, SoCC 2014), so they survive the loss of the metadata leader:

- Every node asks its peers for a *grant* several times per ``LEASE_S``. A grant carries the metadata index that the
  grantor has applied. It counts from the moment the holder has applied that index until ``LEASE_S`` after the
  request was sent. A node with grants from a majority of the metadata voters holds the lease.
- A topology change is acknowledged only after a *barrier*: every node has either applied the change, or a majority
  of the voters has applied it and reports that all earlier grants to that node have expired.
- A node that applies a peer's command reports this to the peer unasked, which saves the barrier a round trip.

The two majorities intersect, so a node that holds the lease has applied every acknowledged change. Nodes compare
only durations, never clock readings. The argument assumes that their clocks run at about the same rate.

A node whose metadata log has entries that stay uncommitted (*undecided*) issues *read grants* instead. Barriers
wait for them like for any other grant, so they prove the same. They permit deliveries but no routing, so
consumers can drain queues while disks are stalled.

This module does no I/O. See docs/design/partitions.md#topology-lease.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from struct import Struct, error
from typing import Final, NamedTuple

LEASE_S: Final = 1.0
"""Duration of a lease grant in seconds.

The first topology change after a node fails is delayed by up to this long.
"""
RENEW_INTERVAL_S: Final = 0.2
MIN_REMAINING_S: Final = 0.7
"""If more of the lease remained after its last renewal, the next one can wait for the node's heartbeat."""
DRIFT_FACTOR: Final = 1.05
"""A node assumes that a lease it grants lasts longer by this factor, in case its clock is faster than the peer's.
"""
MAX_TRANSIT_S: Final = 2.0
"""A request from a peer is discarded if the clock reading that it echoes is older than this."""
MAX_UNDECIDED_S: Final = 4.0
"""A node stops granting leases when entries at the end of its metadata log have stayed uncommitted for this long.
"""
MAX_EFFECT_DELAY_S: Final = MAX_TRANSIT_S + MAX_UNDECIDED_S + LEASE_S
"""Seconds after which a metadata command that was sent is either applied or dropped on every node with a lease."""
MAX_TRACKED_SUBJECTS: Final = 1024
"""Maximum number of queues and exchanges for which the index of the latest route addition is known."""


class FrameType(IntEnum):
    """The types of lease messages between nodes. Each has a sequence number or clock reading, and a log index."""

    BARRIER = 0
    """Asks a peer to reply once it has applied a metadata log index. Carries the request number and that index."""
    APPLIED = 1
    """Reports that the sender has applied a log index: the reply to ``BARRIER``, or unasked with the number 0.

    Its trailer lists (node ID, seconds left) for each unexpired lease grant of the sender.
    """
    RENEW = 2
    """Requests a lease grant.

    Carries the sender's clock in microseconds, its applied index and, once it has started, the voters it knows.
    """
    GRANT = 3
    """Grants a lease. Carries the clock reading from ``RENEW`` and the applied index of the granting node."""
    RELEASE = 4
    """The sender is shutting down and will not use its lease again."""
    READ_GRANT = 5
    """Grants a lease that permits deliveries but no routing (see ``is_current``)."""


_HEADER: Final = Struct(">BQQ")
_OUTSTANDING: Final = Struct(">Hd")
_VOTER: Final = Struct(">H")
_MICROSECONDS: Final = 1_000_000


class LogStatus(NamedTuple):
    """The state of this node's metadata log."""

    voters: tuple[int, ...]
    last: int
    term: int
    """The current term if a leader is known and the last log entry has this term, otherwise 0."""


@dataclass(slots=True)
class _Barrier:
    number: int
    index: int
    waiters: list[Callable[[], None]]
    is_requested: bool = False
    """True once ``BARRIER`` has been sent to the peers that had not reported ``index``."""
    expiries: dict[int, dict[int, float]] = field(default_factory=dict)
    """For each node that has applied ``index``: when the leases that it granted earlier expire, by node ID."""


class TopologyLease:
    """Uses leases to ensure that no node routes with an outdated topology once a change is acknowledged.

    It holds this node's lease, grants leases to peers, and makes changes wait for all lease holders (a *barrier*).

    ``send(node, frame)`` queues a frame for a peer. ``clock()`` returns seconds from a clock that keeps running
    while the machine is suspended. ``members()`` returns the IDs of all nodes of the cluster.
    """

    def __init__(
        self,
        me: int,
        *,
        send: Callable[[int, bytes], object],
        clock: Callable[[], float],
        log_status: Callable[[], LogStatus],
        members: Callable[[], Collection[int]],
    ) -> None:
        self._me = me
        self._send = send
        self._clock = clock
        self._log_status = log_status
        self._members = members
        self.reschedule: Callable[[], None] = lambda: None
        """Called when ``due_in`` has become shorter."""
        self.voters: tuple[int, ...] = ()
        """The voters of the metadata group."""
        self._peers: dict[int, None] = {}
        """The connected peers."""
        self.released: set[int] = set()
        """Peers that have announced their shutdown."""
        self._active_peers: set[int] = set()
        """Peers that have sent a grant on their current connection, which a starting node does not."""
        self._unanswered_renewals: dict[int, bytes] = {}
        """The latest ``RENEW`` of each started peer that arrived before ``activate``."""
        self._peer_clocks: dict[int, int] = {}
        self._applied = 0
        self._is_active = False
        self._renew_at = 0.0

        self._checkpoint: tuple[float, LogStatus] | None = None
        self._decided_at = -inf
        """The latest time at which the metadata log held only entries that are applied by now."""

        self._expires_at = -inf
        self._grants: dict[int, float] = {}
        """The expiry time of the lease grant that this node has from each peer."""
        self._read_lease_expires_at = -inf
        self._read_grants: dict[int, float] = {}
        self._early_grants: dict[int, tuple[FrameType, int, float]] = {}
        """Type, log index and expiry of received lease grants that wait until this node applies that index."""

        self._issued_grants: dict[int, tuple[int, float]] = {}
        """Metadata log index and expiry time of the latest lease grant to each peer."""
        # A previous process of this node may have issued grants.
        self._unknown_grants_expire_at = clock() + LEASE_S * DRIFT_FACTOR

        self._barrier: _Barrier | None = None
        self._barrier_count = 0
        self._completed_index = 0
        self._last_route_addition_index = 0
        self._addition_indexes: dict[tuple[str, str], int] = {}
        """The index of the latest route addition for each subject, by vhost and name."""
        self._untracked_addition_index = 0
        """The latest index that may have added a route to any subject."""
        self._next_barrier_waiters: list[Callable[[], None]] = []
        self._reports: dict[int, tuple[int, dict[int, float]]] = {}
        """The index and lease expiries of each peer's highest ``APPLIED``, which can precede the barrier."""
        self._submitters: set[int] = set()
        """Nodes whose commands are among the entries being applied."""
        self._peer_barriers: list[tuple[int, int, int]] = []
        """(node, request number, log index) of each ``BARRIER`` that waits until this node applies the index.
        """

    # -- Holding the lease ----------------------------------------------------------------------------

    def is_valid(self) -> bool:
        """Return whether this node may route: its topology is current, and no change is stuck uncommitted."""
        return self._clock() < self._expires_at

    def is_current(self) -> bool:
        """Return whether this node has applied every topology change that was acknowledged before now."""
        now = self._clock()
        return now < self._expires_at or now < self._read_lease_expires_at

    def may_route(self, node: int) -> bool:
        """Return whether ``node`` may have a lease, as far as this node's grants tell."""
        return self.is_valid() if node == self._me else node in self._outstanding_grants(self._clock())

    def is_held_by(self, node: int) -> bool:
        """Return whether ``node`` has started, responds, and keeps up with the metadata.

        A peer shows that by renewing its lease. It stops within ``LEASE_S`` of a pause or a partition.
        """
        if node == self._me:
            return self.is_current()
        if not self._is_active:
            return node in self._unanswered_renewals
        return node in self._active_peers and self._issued_grants.get(node, (0, -inf))[1] > self._clock()

    def is_renewed_since(self, since: float) -> bool:
        """Return whether this node may route, with grants that it requested no earlier than ``since``."""
        return self.is_valid() and self._expires_at >= since + LEASE_S

    def renew_soon(self) -> None:
        self._renew_at = 0.0
        self.reschedule()

    def request_grant_reports(self) -> None:
        """Ask the peers for their unexpired grants. ``may_be_held_by`` evaluates the replies."""
        for node in self._peers:
            self._send_frame(node, FrameType.BARRIER, 0, self._applied)

    def may_be_held_by(self, node: int) -> bool:
        """Return whether ``node`` has an unexpired grant from this node, or from a peer that has reported it."""
        now = self._clock()
        reported = [expiries.get(node, -inf) for _, expiries in self._reports.values()]
        return node in self._outstanding_grants(now) or max(reported, default=-inf) > now

    def activate(self) -> None:
        """Start to hold and grant leases. Call this once a metadata command of this process has been applied.

        Before that, the applied index may still be lower than an index that the node's previous process reported to
        its peers.
        """
        self._is_active = True
        self.renew_soon()
        self.tick()
        # The peers learn from these grants that this node can serve.
        renewals, self._unanswered_renewals = self._unanswered_renewals, {}
        for node, frame in renewals.items():
            self.receive(node, frame)

    def release(self) -> None:
        """Give up the lease permanently, so that peers need not wait for it to expire."""
        self._is_active = False
        self._expires_at = self._read_lease_expires_at = -inf
        self.reschedule()
        for node in self._peers:
            self._send_frame(node, FrameType.RELEASE, 0, 0)

    def _update_expiry(self, now: float) -> None:
        if not self._is_active or not self.voters:
            return
        read_expiries = sorted(
            now + LEASE_S if v == self._me else max(self._grants.get(v, -inf), self._read_grants.get(v, -inf))
            for v in self.voters
        )
        self._read_lease_expires_at = max(self._read_lease_expires_at, read_expiries[-self._quorum_size])
        # An entry that was undecided during the lapse may still commit. Clients must not see the state before it.
        if self._expires_at <= now and self._decided_at < self._expires_at:
            return
        own_expiry = self._decided_at + MAX_UNDECIDED_S
        expiries = sorted(own_expiry if v == self._me else self._grants.get(v, -inf) for v in self.voters)
        self._expires_at = max(self._expires_at, expiries[-self._quorum_size])

    @property
    def _quorum_size(self) -> int:
        return len(self.voters) // 2 + 1

    # -- Events ---------------------------------------------------------------------------------------

    def due_in(self) -> float:
        """Return the seconds until ``tick`` must run. It is 0 during a barrier and without a lease."""
        now = self._clock()
        if self._barrier is not None or now >= self._expires_at:
            return 0.0
        renewed_at = self._renew_at - RENEW_INTERVAL_S
        can_wait = self._expires_at - renewed_at > MIN_REMAINING_S
        renew_at = self._renew_at + (RENEW_INTERVAL_S / 2 if can_wait else 0.0)
        return min(renew_at, self._expires_at) - now

    def tick(self) -> None:
        """Renew the lease when due, and complete topology changes that waited for a peer's lease to expire.

        Call this with each heartbeat, and after ``due_in``.
        """
        now = self._clock()
        is_due = now >= self._renew_at
        if is_due or now >= self._expires_at:
            self._check_log(now)
        if is_due:
            self._renew_at = now + RENEW_INTERVAL_S
            for node in self._peers:
                self._renew(node, now)
            if (
                self._is_active
                and self._barrier is None
                and self._last_route_addition_index > self._completed_index
            ):
                self._start_barrier(
                    []
                )  # In the background, so that ``await_route_additions`` rarely has to wait.
        self._update_expiry(now)
        # A peer that has skipped the command with a snapshot reports only when asked.
        if self._barrier is not None and not self._barrier.is_requested:
            self._request_reports(self._barrier)
        self._complete_barrier(now)

    def _check_log(self, now: float) -> None:
        status = self._log_status()
        if status.voters != self.voters:
            if self.voters:
                # A majority of the new voters need not include anyone who knows of the old voters' grants.
                self._unknown_grants_expire_at = now + LEASE_S * DRIFT_FACTOR
            self.voters = status.voters
            self._grants.clear()
            self._read_grants.clear()
            self._early_grants.clear()
        if not status.term:
            self._checkpoint = None
        elif self._applied >= status.last:
            self._decided_at = now
            self._checkpoint = None
        elif self._checkpoint is None or self._checkpoint[1].term != status.term:
            self._checkpoint = now, status
        elif self._applied >= self._checkpoint[1].last:
            self._decided_at = self._checkpoint[0]
            self._checkpoint = (now, status)

    def _renew(self, node: int, now: float) -> None:
        # Without voters, the peer only notes the clock. A grant to a starting node would delay all barriers.
        voters = b"".join(map(_VOTER.pack, self.voters)) if self._is_active else b""
        self._send_frame(node, FrameType.RENEW, int(now * _MICROSECONDS), self._applied, voters)

    @property
    def applied_index(self) -> int:
        """The index of the metadata entry that is being applied, or else of the last one."""
        return self._applied

    def applying(self, index: int) -> None:
        """Record that the metadata entry at ``index`` is being applied. Call ``applied`` after the last entry."""
        self._applied = index

    def record_submitter(self, node: int) -> None:
        """Record that ``node`` submitted the entry being applied, and must be notified once it is applied."""
        self._submitters.add(node)

    def applied(self) -> None:
        """Report the entries just applied to the peers that wait for them, and accept early lease grants."""
        now = self._clock()
        submitters, self._submitters = self._submitters, set()
        for node in submitters:
            if node in self._peers:
                self._on_barrier(node, 0, self._applied, now)
        waiting, self._peer_barriers = self._peer_barriers, []
        for node, number, index in waiting:
            self._on_barrier(node, number, index, now)
        early, self._early_grants = self._early_grants, {}
        for node, (kind, index, expiry) in early.items():
            self._on_grant(node, kind, index, expiry, now)

    def peer_up(self, node: int) -> None:
        self._peers[node] = None
        self.released.discard(node)
        self._renew(node, self._clock())
        if self._barrier is not None:
            self._send_frame(node, FrameType.BARRIER, self._barrier.number, self._barrier.index)

    def peer_down(self, node: int) -> None:
        """Forget a peer connection.

        Lease grants in both directions stay in force: the peer may not have noticed the loss.
        """
        self._peers.pop(node, None)
        self._active_peers.discard(node)
        self._unanswered_renewals.pop(node, None)
        self._peer_clocks.pop(node, None)
        self._reports.pop(node, None)
        self._peer_barriers = [barrier for barrier in self._peer_barriers if barrier[0] != node]

    def receive(self, node: int, frame: bytes) -> None:
        """Handle a lease message from a peer. Raise ``ValueError`` if it is malformed."""
        now = self._clock()
        trailer = frame[_HEADER.size :]
        try:
            code, number, index = _HEADER.unpack_from(frame)
            kind = FrameType(code)
            fields = list((_OUTSTANDING if kind is FrameType.APPLIED else _VOTER).iter_unpack(trailer))
        except error as problem:
            raise ValueError(
                f"malformed metadata lease message from a peer: unexpected size or type ({len(frame)} bytes)"
            ) from problem
        if kind is FrameType.BARRIER:
            self._on_barrier(node, number, index, now)
        elif kind is FrameType.APPLIED:
            self._on_report(node, index, {holder: now + left * DRIFT_FACTOR for holder, left in fields}, now)
        elif kind is FrameType.RENEW:
            if fields and not self._is_active:
                self._unanswered_renewals[node] = frame
            self._on_renew(node, number, index, tuple(voter for (voter,) in fields), now)
        elif kind in (FrameType.GRANT, FrameType.READ_GRANT):
            self._active_peers.add(node)
            self._on_grant(node, kind, index, number / _MICROSECONDS + LEASE_S, now)
        else:
            self._issued_grants.pop(node, None)
            self._active_peers.discard(node)
            self.released.add(node)

    def _send_frame(self, node: int, kind: FrameType, number: int, index: int, trailer: bytes = b"") -> None:
        self._send(node, _HEADER.pack(kind, number, index) + trailer)

    # -- Grants ---------------------------------------------------------------------------------------

    def _on_renew(self, node: int, sent_at: int, applied: int, voters: tuple[int, ...], now: float) -> None:
        self._peer_clocks[node] = sent_at
        if not self._is_active or voters != self.voters:
            return
        is_decided = now < self._decided_at + MAX_UNDECIDED_S
        # A peer that has not applied the previous grant's index cannot use another one, which would delay barriers.
        previous_index, _ = self._issued_grants.get(node, (0, -inf))
        if applied >= previous_index:
            self._issued_grants[node] = self._applied, now + LEASE_S * DRIFT_FACTOR
            kind = FrameType.GRANT if is_decided else FrameType.READ_GRANT
            self._send_frame(node, kind, sent_at, self._applied)

    def _on_grant(self, node: int, kind: FrameType, index: int, expiry: float, now: float) -> None:
        if index > self._applied:
            self._early_grants[node] = kind, index, expiry
        else:
            grants = self._grants if kind is FrameType.GRANT else self._read_grants
            grants[node] = max(expiry, grants.get(node, -inf))
            self._update_expiry(now)

    def _outstanding_grants(self, now: float) -> dict[int, float]:
        """Return the expiry times of the unexpired leases that this node has granted, by node ID."""
        expiries = {
            node: max(self._issued_grants.get(node, (0, -inf))[1], self._unknown_grants_expire_at)
            for node in self._members()
        }
        return {node: expiry for node, expiry in expiries.items() if expiry > now}

    # -- Barriers -------------------------------------------------------------------------------------

    def record_route_addition(self, subject: tuple[str, str] | None = None) -> None:
        """Record that the entry being applied may add a routing destination, such as a queue or a binding.

        ``subject`` is the vhost and name of the only queue or exchange concerned (see ``metadata.redeclarations``).
        """
        self._last_route_addition_index = self._applied
        if subject is not None and len(self._addition_indexes) < MAX_TRACKED_SUBJECTS:
            self._addition_indexes[subject] = self._applied
        else:
            self._untracked_addition_index = self._applied
            self._addition_indexes.clear()

    def await_barrier(self, done: Callable[[], None], *, is_own_command: bool = False) -> None:
        """Call ``done``, possibly at once, when all nodes with a lease have caught up with this node's metadata.

        Without a majority, ``done`` is not called. ``is_own_command`` states that the entry being applied is a
        command of this node, so the peers report it unasked.
        """
        self._await_index(self._applied, done, expects_reports=is_own_command)

    def await_route_additions(self, done: Callable[[], None], subject: tuple[str, str] | None = None) -> None:
        """Call ``done`` when every node with a lease knows all added routes, or only those of ``subject``.

        Use this before reporting that a queue or binding already exists: its creator may still be waiting.
        """
        if subject is None:
            self._await_index(self._last_route_addition_index, done)
        else:
            self._await_index(self._addition_indexes.get(subject, self._untracked_addition_index), done)

    def _await_index(self, index: int, done: Callable[[], None], *, expects_reports: bool = False) -> None:
        if index <= self._completed_index:
            done()
        elif self._barrier is None:
            self._start_barrier([done], expects_reports=expects_reports)
        elif index <= self._barrier.index:
            self._barrier.waiters.append(done)
        else:
            self._next_barrier_waiters.append(done)

    def _start_barrier(self, waiters: list[Callable[[], None]], *, expects_reports: bool = False) -> None:
        now = self._clock()
        self.reschedule()
        self._barrier_count += 1
        self._barrier = barrier = _Barrier(self._barrier_count, self._applied, waiters)
        barrier.expiries[self._me] = self._outstanding_grants(now)
        for node, (index, expiries) in self._reports.items():
            if index >= barrier.index:
                barrier.expiries[node] = expiries
        if not expects_reports:
            self._request_reports(barrier)
        self._complete_barrier(now)

    def _request_reports(self, barrier: _Barrier) -> None:
        barrier.is_requested = True
        for node in self._peers:
            if node not in barrier.expiries:
                self._send_frame(node, FrameType.BARRIER, barrier.number, barrier.index)

    def _on_report(self, node: int, index: int, expiries: dict[int, float], now: float) -> None:
        # A report serves every barrier up to its index, whenever it was made: the sender's later grants count only
        # once their holder has applied that index.
        if node not in self._reports or index >= self._reports[node][0]:
            self._reports[node] = index, expiries
        if self._barrier is not None and index >= self._barrier.index:
            self._barrier.expiries.setdefault(node, expiries)
            self._complete_barrier(now)

    def _on_barrier(self, node: int, number: int, index: int, now: float) -> None:
        if index > self._applied:
            self._peer_barriers.append((node, number, index))
            return
        grants = self._outstanding_grants(now)
        trailer = b"".join(_OUTSTANDING.pack(holder, expiry - now) for holder, expiry in grants.items())
        self._send_frame(node, FrameType.APPLIED, number, index, trailer)

    def _complete_barrier(self, now: float) -> None:
        barrier = self._barrier
        if barrier is None or not self._is_barrier_complete(barrier, now):
            return
        self._barrier = None
        self._completed_index = barrier.index
        if self._next_barrier_waiters:
            waiters, self._next_barrier_waiters = self._next_barrier_waiters, []
            self._start_barrier(waiters)
        for done in barrier.waiters:
            done()

    def _is_barrier_complete(self, barrier: _Barrier, now: float) -> bool:
        members = self._members()
        if self._me not in members:
            return True  # This node has been removed, and its peers no longer answer.
        reports = [barrier.expiries[voter] for voter in self.voters if voter in barrier.expiries]
        return all(
            sum(report.get(node, -inf) <= now for report in reports) >= self._quorum_size
            for node in members
            if node not in barrier.expiries
        )

    # -- Freshness of requests ------------------------------------------------------------------------

    def peer_clock(self, node: int) -> int | None:
        """Return the latest clock reading received from a peer, to be echoed in a request to it."""
        return self._peer_clocks.get(node)

    def age_of(self, echoed_clock: int) -> float:
        """Return an upper bound, in seconds, for the age of a request that echoes this node's clock."""
        return self._clock() - echoed_clock / _MICROSECONDS
