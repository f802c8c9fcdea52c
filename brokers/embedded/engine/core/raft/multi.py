"""The Multi-Raft interface: the only part of this package that the node calls.

It does no I/O. The driver supplies the time, received messages and durability notifications, and executes the
result of ``take_ready``. Failure detection is per node (see ``liveness``), so idle groups cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from brokers.embedded.engine.core.raft.elections import ElectionScheduler
from brokers.embedded.engine.core.raft.group import Group
from brokers.embedded.engine.core.raft.liveness import Liveness
from brokers.embedded.engine.core.raft.messages import (
    ClaimsRequest,
    Heartbeat,
    HeartbeatResponse,
    Message,
    NodeMessage,
    PreVote,
)
from brokers.embedded.engine.core.raft.node_context import InstallDone, NodeContext, RepairDone, Timer
from brokers.embedded.engine.core.raft.peers import Peer
from brokers.embedded.engine.core.raft.records import (
    KIND_DATA,
    GroupImage,
    HardState,
    Removed,
    Snapshot,
    SnapshotReader,
)
from brokers.embedded.engine.core.raft.types import (
    Committed,
    Membership,
    Random,
    Ready,
    Role,
    Settings,
    Status,
)


class MultiRaft:
    """All Raft groups on node ``me``. ``boot`` identifies the node's current process.

    The driver passes in events (``receive``, ``propose``, ``persisted``, and ``tick`` at ``next_deadline``), and
    then calls ``take_ready`` until it returns None. ``Ready.records`` must be visible to ``reader`` before
    the next call. ``reschedule`` is called when an event may have changed ``next_deadline``,
    ``has_pending_elections`` or ``is_awaiting_quorum``.
    """

    def __init__(
        self,
        me: int,
        boot: int,
        reader: SnapshotReader,
        rng: Random,
        settings: Settings | None = None,
        reschedule: Callable[[], None] = lambda: None,
    ) -> None:
        self._context = NodeContext(me, boot, reader, rng, settings or Settings(), reschedule)
        self._next_race_at = 0.0
        self._groups: dict[int, Group] = {}
        self._liveness = Liveness(self._context, self._groups)
        self._elections = ElectionScheduler(self._context, self._role, self._start_campaign)

    # Groups.

    def add_group(self, image: GroupImage, bootstrap: Membership | None = None) -> Snapshot | None:
        """Add a group recovered from disk or, with ``empty_image``, create or join one.

        ``bootstrap`` is the initial membership of a new group, and must be the same on all members. A node
        that joins later lists only itself, as a learner. Return the snapshot from which the state machine
        starts, or None for the empty state.

        Raises:
            ValueError: If the group already exists on this node, or ``image`` is inconsistent.
        """
        if image.group in self._groups:
            raise ValueError(f"cannot add Raft group {image.group}: it is on this node already")
        group, snapshot = Group.restore(image, self._context, bootstrap or Membership(()))
        self._groups[image.group] = group
        self._liveness.on_group_added(group)
        return snapshot

    def remove_group(self, group: int) -> None:
        """Remove a group from this node permanently, so that storage may drop its records.

        Ignore an unknown one.
        """
        if group in self._groups:
            self._context.record(self._unload(group), Removed(group))

    def replace_group(self, image: GroupImage) -> None:
        """Restart a group from ``image``, after the driver has rewritten its log outside Raft."""
        self._unload(image.group)
        self.add_group(image)

    def _unload(self, group: int) -> Group:
        member = self._groups.pop(group)
        context = self._context
        member.leave_role()
        member.forget_members()
        for kind in Timer:
            context.timers.clear(group, kind)
        context.dirty_groups.pop(group, None)
        self._elections.forget(group)
        context.forget(group)
        return member

    @property
    def groups(self) -> tuple[int, ...]:
        """The IDs of the groups on this node."""
        return tuple(self._groups)

    @property
    def damaged_count(self) -> int:
        """The number of groups that do not vote because their logs may have lost acknowledged data."""
        return len(self.damaged_groups)

    @property
    def damaged_groups(self) -> list[int]:
        """The groups that do not vote because their logs may have lost acknowledged data."""
        return [group.id for group in self._find_non_voting() if group.damaged]

    @property
    def learner_groups(self) -> list[int]:
        """The groups in which this node is a learner with a known leader."""
        return [group.id for group in self._find_non_voting() if group.role is Role.LEARNER and group.leader]

    @property
    def non_voting_groups(self) -> list[int]:
        """The groups in which this node is a learner, or waits for the repair of its log."""
        return [group.id for group in self._find_non_voting()]

    def _find_non_voting(self) -> list[Group]:
        candidates = [self._groups[g] for g in sorted(self._context.maybe_non_voting) if g in self._groups]
        groups = [group for group in candidates if group.role is Role.LEARNER or group.damaged]
        self._context.maybe_non_voting = {group.id for group in groups}
        return groups

    def has(self, group: int) -> bool:
        """Return whether ``group`` is on this node."""
        return group in self._groups

    def is_leader(self, group: int) -> bool:
        """Return whether this node regards itself as the leader. It may have been deposed without knowing."""
        member = self._groups.get(group)
        return member is not None and member.role is Role.LEADER

    def terms(self) -> list[tuple[int, int]]:
        """Return the ID and the current term of every group on this node."""
        return [(group.id, group.term) for group in self._groups.values()]

    def has_applied_own_term(self, group: int) -> bool:
        """Return whether an entry of the current term is applied, and thus all entries of earlier terms."""
        member = self._groups[group]
        return member.log.term(member.last_applied) == member.term

    def leader_of(self, group: int) -> int | None:
        """Return the last known leader of ``group``, or None."""
        member = self._groups.get(group)
        return (member.leader or None) if member is not None else None

    def is_peer_alive(self, node: int) -> bool:
        """Return whether a message from ``node`` was received within the failure timeout."""
        peer = self._context.peers.get(node)
        return peer is not None and peer.is_alive

    def suspicion_count(self, now: float) -> int:
        """Return a counter of the events after which this node may have been deposed without knowing.

        It increases when this node was paused, or a peer was silent or disconnected. An entry that is
        proposed and committed after the last increase proves that this node is still the leader of its group.
        """
        return self._liveness.suspicion_count(now)

    def status(self, group: int) -> Status:
        """Return this node's view of ``group``. Raise ``KeyError`` if the group is not on this node."""
        return self._groups[group].status()

    # Requests from the state machines.

    def propose(self, group: int, payload: bytes) -> tuple[int, int] | None:
        """Append ``payload`` and return its ``(index, term)``, or None if not leading or during a transfer.

        The proposal has succeeded once ``Ready.committed`` covers the index and the entry there still has
        that term.
        """
        member = self._groups.get(group)
        if member is None or member.role is not Role.LEADER or member.transferee:
            return None
        return member.append(KIND_DATA, payload), member.term

    def change_membership(self, group: int, target: Membership) -> tuple[int, int]:
        """Propose a membership that differs by at most one voter, and return its ``(index, term)``.

        It takes effect immediately. A leader that removes itself steps down when the entry is committed.

        Raises:
            ChangeRefused: If this node is not the leader, has not committed an entry in its term yet, or
                another change is in progress.
        """
        member = self._groups[group]
        member.require_leader()
        return member.change_membership(target)

    def force_single_voter(self, group: int, term: int, now: float, payload: bytes = b"") -> None:
        """Make this node the only voter of a group that has permanently lost its majority."""
        self._context.now = now
        self._groups[group].force_single_voter(term, payload)

    def accept_loss(self, group: int, now: float) -> None:
        """Stop waiting for committed entries of ``group`` that no remaining member may have."""
        self._context.now = now
        self._groups[group].accept_loss()

    def transfer(self, group: int, target: int) -> None:
        """Transfer leadership of ``group`` to ``target``.

        Proposals are rejected until the transfer completes, or is aborted after about one election timeout.

        Raises:
            ChangeRefused: If this node is not the leader, or ``target`` is not a voter.
        """
        member = self._groups[group]
        member.require_leader()
        member.transfer(target)

    def campaign(self, group: int, now: float) -> None:
        """Start an election. It begins with a pre-vote, so it does not disrupt a live leader."""
        self._context.now = now
        member = self._groups[group]
        if member.role is not Role.LEADER and not member.has_live_leader:
            member.campaign_attempts = 0
            self._context.timers.clear(group, Timer.ELECTION)
            self._request_election(group)

    def _request_election(self, group: int) -> None:
        """Schedule a campaign.

        The metadata group (``low_latency_groups``) does not wait, because all others depend on it.
        """
        if group in self._context.settings.low_latency_groups:
            self._start_campaign(group)
        else:
            self._elections.request(group)

    def _start_campaign(self, group: int) -> None:
        """Campaign, unless a leader has appeared or the election timer was restarted in the meantime."""
        member = self._groups[group]
        if not member.has_live_leader and not self._context.timers.is_set(group, Timer.ELECTION):
            member.campaign()

    def _role(self, group: int) -> Role | None:
        member = self._groups.get(group)
        return member.role if member is not None else None

    def prioritize(self, group: int) -> None:
        """Give the election of ``group`` priority until ``deprioritize``, because clients are waiting."""
        if group in self._groups:
            self._elections.prioritize(group)

    def deprioritize(self, group: int) -> None:
        """Stop giving the election of ``group`` priority over those of other groups."""
        self._elections.deprioritize(group)

    def create_snapshot(self, group: int, index: int, state: bytes, keep_from: int) -> Snapshot | None:
        """Return a snapshot record of ``state`` at ``index`` that retains the entries from ``keep_from`` on.

        Return None if a newer snapshot from the leader is about to replace ``state``.

        Raises:
            ValueError: If ``index`` is not applied yet, or ``keep_from`` is not in the log.
        """
        return self._groups[group].create_snapshot(index, state, keep_from)

    def compact(self, snapshot: Snapshot) -> None:
        """Drop the entries below ``keep_from`` of a stored snapshot. See ``Group.compact``."""
        self._groups[snapshot.group].compact(snapshot)

    def pinned_index(self, group: int) -> int | None:
        """Return the lowest log index that a snapshot transfer still needs, or None.

        A transfer to an unreachable or stalled follower pins nothing. It restarts if the follower recovers.
        """
        context = self._context
        since = context.now - context.settings.snapshot_stall_timeout
        return min(
            (
                follower.sender.lowest_needed_index
                for follower in self._groups[group].progress.values()
                if follower.sender is not None
                and follower.sender.last_progress_at > since
                and context.peer(follower.node).reachable
            ),
            default=None,
        )

    # Events.

    def receive(self, peer: int, message: Message, now: float) -> None:
        """Handle a message from ``peer``. Messages for unknown groups are ignored."""
        context = self._context
        liveness = self._liveness
        context.now = now
        if not isinstance(message, NodeMessage):
            group = self._groups.get(message.group)
            if group is not None:
                group.receive(peer, message)
                if type(message) is PreVote and group.should_campaign_instead(message):
                    self.campaign(group.id, now)
        elif isinstance(message, Heartbeat):
            liveness.on_heartbeat(peer, message)
        elif isinstance(message, HeartbeatResponse):
            liveness.on_heartbeat_response(peer, message)
        elif isinstance(message, ClaimsRequest):
            liveness.on_claims_request(peer)
        else:
            liveness.on_claims(peer, message)

    def next_deadline(self) -> float:
        """Return the time at which ``tick`` must run next, unless ``has_pending_elections``."""
        return min(self._liveness.next_deadline(), self._context.timers.next_deadline())

    def has_pending_elections(self) -> bool:
        """Return whether ``tick`` must run in about 20 ms."""
        elections = self._elections
        return bool(elections.active or elections.urgent or elections.waiting)

    def tick(self, now: float, *, has_older_peers: bool = False) -> None:
        """Advance the clock and run due timers. See ``Liveness.has_older_peers``."""
        self._context.now = now
        self._liveness.has_older_peers = has_older_peers
        self._liveness.tick()
        self._run_timers()

    def is_awaiting_quorum(self) -> bool:
        """Return whether ``send_deferred_entries`` must run in about 20 ms, in case the quorum has stalled."""
        return bool(self._context.deferring_groups)

    def send_deferred_entries(self) -> None:
        """Catch up the spare followers (see ``Group.broadcast_append``). Call it at least with each heartbeat."""
        context = self._context
        if context.now >= self._next_race_at:
            self._next_race_at = context.now + context.settings.race_interval
            context.start_race()
        context.deferring_groups.clear()
        for peer in context.peers.values():
            deferred = peer.deferred_groups
            peer.deferred_groups = {}
            for group_id in deferred:
                group = self._groups[group_id]
                group.replicate_to(group.progress[peer.node])

    def _run_timers(self) -> None:
        context = self._context
        for group_id, kind in context.timers.pop_due(context.now):
            if kind is Timer.ELECTION:
                self._request_election(group_id)
            elif kind is Timer.QUORUM:
                self._groups[group_id].check_quorum()
            else:
                self._groups[group_id].end_transfer()
        self._elections.run()

    def connection_up(self, peer: int, boot: int, now: float) -> None:
        """Handle a new connection to ``peer``, whose current process is ``boot``."""
        self._context.now = now
        self._liveness.connection_up(peer, boot)

    def connection_down(self, peer: int, now: float) -> None:
        """Handle a closed connection. The peer has probably failed, so the groups that it led elect new leaders."""
        self._context.now = now
        self._liveness.connection_down(peer)

    def mark_damaged(self) -> None:
        """Stop all groups from voting and leading until repaired, because this node has lost acknowledged data."""
        for group in self._groups.values():
            group.mark_damaged()

    def abstain(self, group: int, is_abstaining: bool) -> None:
        """Stop this node from leading and campaigning in ``group``, or allow it again. It continues to vote."""
        self._groups[group].abstain(is_abstaining)

    def resume_replication(self, group: int) -> None:
        """Send the records of ``group`` that could not be read before their repair."""
        self._context.mark_dirty(self._groups[group])

    def persisted(self, token: int, now: float) -> None:
        """Record that the disk write batches up to number ``token`` are durable. Token 0 has no effect."""
        context = self._context
        context.now = now
        written, local_events = context.persisted(token)
        for group_id, (term, index) in written.items():
            group = self._groups.get(group_id)
            if group is not None:
                group.on_entries_durable(term, index)
        for message in local_events:
            group = self._groups.get(message.group)
            if group is None:
                continue
            if isinstance(message, InstallDone):
                group.on_installed(message)
            elif isinstance(message, RepairDone):
                group.on_repaired()
            else:
                group.on_vote_response(context.me, message)

    @property
    def has_work(self) -> bool:
        """True if a call since the last ``take_ready`` may have produced a ``Ready``."""
        return bool(self._context.dirty_groups or self._context.ready)

    def take_ready(self) -> Ready | None:
        """Return the records to write, messages to send and entries to apply now, or None if there is none."""
        context = self._context
        for peer in context.peers.values():
            if peer.blocked_groups:
                self._resume_blocked_groups(peer)
        while context.dirty_groups:
            touched, context.dirty_groups = context.dirty_groups, {}
            for group_id in touched:
                group = self._groups[group_id]
                if group.role is Role.LEADER:
                    group.broadcast_append()
                if group.commit_index > group.last_applied and not group.installing:
                    context.ready.committed.append(
                        Committed(group.id, group.last_applied + 1, group.commit_index)
                    )
                    group.last_applied = group.commit_index
                group.unwritten_entries.clear()
        if not context.ready:
            return None
        ready, context.ready = context.ready, Ready()
        if ready.records:
            ready.token = context.token
            context.token += 1
        return ready

    def _resume_blocked_groups(self, peer: Peer) -> None:
        """Let the groups that wait for a peer's in-flight capacity send, in round-robin order."""
        while peer.blocked_groups and peer.inflight_bytes < self._context.settings.max_inflight_bytes:
            group_id = next(iter(peer.blocked_groups))
            del peer.blocked_groups[group_id]
            group = self._groups[group_id]
            group.replicate_to(group.progress[peer.node], has_priority=True)


def empty_image(group: int) -> GroupImage:
    """Return the recovered disk state of a group that has never been on this node."""
    return GroupImage(group, HardState(group, 0, 0), None, 1, 0, [], None, ())


__all__ = ["Committed", "MultiRaft", "Ready", "empty_image"]
