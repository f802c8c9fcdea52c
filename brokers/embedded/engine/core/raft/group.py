"""The Raft state machine for one member of one group.

Section numbers refer to "In Search of an Understandable Consensus Algorithm" (Ongaro and Ousterhout, 2014),
or to Ongaro's thesis where stated. The state in figure 2 of the paper has these names: ``term``
(currentTerm), ``voted_for`` (votedFor), ``log``, ``commit_index`` (commitIndex), ``last_applied``
(lastApplied), and for each follower ``Progress.next_index`` and ``Progress.match_index`` (nextIndex,
matchIndex). Node ID 0 means "none".

A node has thousands of groups that share one log on disk, so this implementation differs from the paper:

- Heartbeats are exchanged per pair of nodes, not per group (see ``peers`` and ``liveness``).
- No call blocks on the disk. A message that depends on persistent state is held until that state is durable
  (``NodeContext.send_durable``). A leader replicates entries while it writes them (thesis 10.2.1), and counts
  itself toward the quorum only once they are durable.
- A follower that the quorum does not need gets its entries in batches (``broadcast_append``).
- A member whose disk has lost data neither votes nor campaigns until a leader has repaired its log. An entry whose
  payload is damaged is not such a loss: its index and term are known, and the driver repairs it from any member.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from brokers.embedded.engine.core.raft.install import SnapshotReceiver, SnapshotSender
from brokers.embedded.engine.core.raft.log import LogIndex, clip, merge
from brokers.embedded.engine.core.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    CommitNotice,
    GroupMessage,
    InstallSnapshot,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    SnapshotChunk,
    SnapshotResponse,
    TimeoutNow,
)
from brokers.embedded.engine.core.raft.node_context import InstallDone, NodeContext, RepairDone, Timer
from brokers.embedded.engine.core.raft.peers import Peer, Progress, ProgressState
from brokers.embedded.engine.core.raft.records import (
    KIND_CONFIG,
    KIND_DATA,
    KIND_NOOP,
    Entry,
    GroupImage,
    HardState,
    Snapshot,
    UnreadableRecord,
)
from brokers.embedded.engine.core.raft.types import (
    ChangeRefused,
    FollowerStatus,
    Membership,
    Role,
    RoleChange,
    Status,
    decode_membership,
)

MAX_TIE_BREAK_ROUNDS: Final = 3
"""For this many rounds, competing pre-candidates yield to the better one. After that, any of them may proceed."""
REBUILD_TERM_GAP: Final = 1 << 24
"""The number of terms that a salvage skips when it rebuilds a log outside Raft. See ``Group.promotable``."""
CONFIG_SCAN_BYTES: Final = 4 << 20
"""Read size when scanning the log for configuration entries."""
MAX_DEFERRED_ENTRY_BYTES: Final = 16 << 10
"""A larger entry is sent to all followers at once, because batching would save little."""

_PROBE = ProgressState.PROBE
_REPLICATE = ProgressState.REPLICATE
_SNAPSHOT = ProgressState.SNAPSHOT
_LeaderMessage = AppendEntries | InstallSnapshot | SnapshotChunk | TimeoutNow


class Group:
    """This node's member of one Raft group. ``MultiRaft`` holds all groups of a node."""

    __slots__ = (
        "campaign_attempts",
        "commit_index",
        "configs",
        "context",
        "damaged",
        "durable_index",
        "fast_election",
        "id",
        "installing",
        "is_abstaining",
        "last_applied",
        "leader",
        "log",
        "membership",
        "needs_snapshot",
        "progress",
        "receiver",
        "repair_target",
        "required_index",
        "role",
        "term",
        "term_start_index",
        "transferee",
        "unwritten_entries",
        "verified_index",
        "voted_for",
        "votes",
        "write_token",
        "yield_count",
    )

    def __init__(self, group: int, context: NodeContext, membership: Membership) -> None:
        self.id = group
        self.context = context
        self.term = 0
        self.voted_for = 0
        self.role = Role.FOLLOWER
        self.leader = 0
        self.log = LogIndex()
        self.commit_index = 0
        self.last_applied = 0
        """The highest index that has been passed to the state machine in ``Ready.committed``."""
        self.required_index = 0
        """The highest commit index that a leader has reported.

        The member does not campaign with a shorter log, and does not vote for one. It is persisted whenever it is
        beyond the end of the log.
        """
        self.verified_index = 0
        """The log is known to match that of the current term's leader up to this index."""
        self.write_token = 0
        """The number of the disk write batch that contains this group's latest record. See ``NodeContext``."""
        self.configs: list[tuple[int, Membership]] = [(0, membership)]
        """``(index, membership)`` of the last snapshot and of every configuration entry after it."""
        self.membership = Membership((), ())

        # Leader state.
        self.progress: dict[int, Progress] = {}
        self.durable_index = 0
        """The leader's own matchIndex: the last entry of this term that is durable on its disk."""
        self.term_start_index = 0
        """Index of the no-op entry that started this term."""
        self.transferee = 0
        """Target of the leadership transfer in progress, or 0. Proposals are rejected during a transfer."""
        self.unwritten_entries: list[Entry] = []
        """Entries appended since the last ``Ready``, which the log reader cannot see yet."""

        # Election state.
        self.votes: dict[int, bool] = {}
        self.campaign_attempts = 0
        """Number of campaigns since a leader was last known."""
        self.fast_election = False
        """True if the leader is probably gone, so that a short election timeout applies."""
        self.is_abstaining = False
        """True while this member must not campaign, because it could not send its log to the others."""
        self.yield_count = 0
        """Number of times this member has yielded to another pre-candidate since a leader was last known."""

        # Snapshot installation and log repair.
        self.receiver: SnapshotReceiver | None = None
        self.installing = False
        self.damaged = False
        self.repair_target = (-1, 0)
        """The ``(term, commit index)`` that a damaged log must reach to count as repaired.

        They come from the leader's first message in that term that names this process's boot ID.
        """
        self.needs_snapshot = False
        """True if the group's initial state is lost. Entries cannot be applied until a snapshot is installed."""

    # -- Terms and roles (Raft, 5.1) -----------------------------------------------------------------

    def enter_term(self, term: int, vote: int = 0) -> None:
        """Adopt a higher ``term``."""
        self.term = term
        self.voted_for = vote
        self.verified_index = 0  # Nothing is known yet about the new leader's log.
        self._save_hard_state()

    def record_vote(self, node: int) -> None:
        """Record and persist this term's vote for ``node``."""
        # A member that forgot its vote in a restart could vote twice, and a term could have two leaders
        # (5.2).
        self.voted_for = node
        self._save_hard_state()

    def _save_hard_state(self) -> None:
        self.context.record(self, HardState(self.id, self.term, self.voted_for, self.required_index))

    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower of ``leader`` (0 if unknown). ``term`` must not be below the current term."""
        before = (self.role, self.term, self.leader)
        self.leave_role()
        if term > self.term:
            self.enter_term(term)
        self.role = self.passive_role
        self.context.maybe_non_voting.add(self.id)
        self.leader = leader
        if leader:
            self.campaign_attempts = self.yield_count = 0
            self.fast_election = False
            self.context.timers.clear(self.id, Timer.ELECTION)
            self.context.peer(leader).led_by_peer.add(self.id, self.term)
        else:
            self.reset_election_timer()
        if before != (self.role, self.term, leader):
            self.report_role()

    def leave_role(self) -> None:
        """Clear the timers and peer state that belong to the current role."""
        context = self.context
        if self.role is Role.LEADER:
            for node in self.progress:
                self.remove_follower(node)
            self.progress = {}
            self.transferee = 0
            context.deferring_groups.pop(self.id, None)
            context.timers.clear(self.id, Timer.QUORUM)
            context.timers.clear(self.id, Timer.TRANSFER)
        elif self.leader:
            context.peer(self.leader).led_by_peer.discard(self.id)
        self.leader = 0
        self.votes = {}

    def remove_follower(self, node: int) -> None:
        """Stop replicating to ``node``."""
        peer = self.context.peer(node)
        peer.led_by_us.discard(self.id)
        peer.commit_updates.pop(self.id, None)
        peer.blocked_groups.pop(self.id, None)
        peer.deferred_groups.pop(self.id, None)
        self.progress[node].reset_inflight()
        self.context.awaiting_response.pop((self.id, node), None)

    def report_role(self) -> None:
        """Report the current role, term and leader in the next ``Ready``."""
        self.context.ready.role_changes.append(RoleChange(self.id, self.role, self.term, self.leader))
        self.context.reschedule()  # The peers learn of a new leader through heartbeats.

    @property
    def passive_role(self) -> Role:
        """``FOLLOWER`` if this member is a voter, and ``LEARNER`` otherwise."""
        return Role.FOLLOWER if self.context.me in self.membership.voters else Role.LEARNER

    @property
    def promotable(self) -> bool:
        """True if this member may campaign.

        It may not while it lacks entries that it knows are committed. Other members would normally reject it
        anyway. But a member that is catching up from the start of the log uses an outdated membership, and
        could be elected by a former member that uses the same one. For the same reason, it may not once it has
        seen the term of a rebuilt log that it does not have yet.
        """
        if self.term - self.log.last_term > REBUILD_TERM_GAP // 2:
            return False
        is_complete = not self.damaged and not self.installing and self.log.last >= self.required_index
        return is_complete and not self.is_abstaining and self.context.me in self.membership.voters

    @property
    def has_live_leader(self) -> bool:
        """True if this member is the leader, or has recently heard from the leader's node."""
        if self.role is Role.LEADER:
            return True
        return self.leader != 0 and self.context.peer(self.leader).is_alive

    # -- Elections (5.2 and 5.4.1; pre-vote: thesis 9.6) ---------------------------------------------

    def reset_election_timer(self) -> None:
        """Start the election timer, or clear it if this member may not campaign."""
        if self.promotable:
            self.context.timers.set(
                self.id, Timer.ELECTION, self.context.now + self._randomized_election_timeout()
            )
        else:
            self.context.timers.clear(self.id, Timer.ELECTION)

    def on_leader_lost(self, fast_election: bool) -> None:
        """Forget a leader whose node has timed out or, with ``fast_election``, has probably failed."""
        self.fast_election = fast_election
        self.campaign_attempts = 0
        self.become_follower(self.term, 0)
        # One election timeout has already passed in silence, so only the random part remains.
        if not fast_election and self.promotable:
            context = self.context
            context.timers.set(
                self.id,
                Timer.ELECTION,
                context.now + context.random_between(0, context.settings.election_timeout),
            )

    def _randomized_election_timeout(self) -> float:
        context = self.context
        timeout = self.context.settings.election_timeout
        if self.membership.voters == (context.me,):
            return 0.0
        # Start with a short timeout and back off exponentially. Randomization avoids split votes (5.2).
        if self.fast_election:
            low, high = context.settings.fast_election_timeout
            scale = 1 << min(self.campaign_attempts, 10)
            return min(
                context.random_between(low, high) * scale, context.random_between(timeout / 2, timeout)
            )
        return context.random_between(timeout, 2 * timeout)

    def campaign(self) -> None:
        """Start a pre-vote, which leads to an election if a majority grants it (thesis 9.6).

        Without it, a partitioned member would return with a higher term and depose a healthy leader.
        """
        if self.role is Role.LEADER:
            return
        context = self.context
        if not self.promotable:
            context.timers.clear(self.id, Timer.ELECTION)
            return
        if self.role is Role.CANDIDATE and self.write_token > context.durable_token:
            # Our own vote is not durable yet, so no request has been sent. A new term would only add another
            # write.
            context.timers.set(self.id, Timer.ELECTION, context.now + context.settings.election_timeout)
            return
        if not self._is_quorum_reachable():
            if not self.leader:
                self.fast_election = True
                self.campaign_attempts += 1
                self.reset_election_timer()
            return
        self.leave_role()
        self.role = Role.PRE_CANDIDATE
        self.votes = {context.me: True}
        self.report_role()
        if self._has_won():
            self.become_candidate(force=False)
            return
        self.fast_election = True
        context.timers.set(
            self.id,
            Timer.ELECTION,
            context.now + max(self._randomized_election_timeout(), 2 * context.election_duration),
        )
        self.campaign_attempts += 1
        request = PreVote(self.id, self.term + 1, self.log.last, self.log.last_term)
        for node in self.membership.voters:
            if node != context.me:
                context.send(node, request)

    def _is_quorum_reachable(self) -> bool:
        """Return whether a majority is reachable, so that an isolated node does not campaign for every group."""
        context = self.context
        reachable = [node == context.me or context.peer(node).reachable for node in self.membership.voters]
        return sum(reachable) >= self.membership.quorum

    def on_pre_vote(self, node: int, message: PreVote) -> None:
        """Respond whether ``node`` would get this member's vote. The term and the vote do not change.

        The request is ignored while a leader is alive: the sender has only lost contact with it (thesis
        4.2.3).
        """
        context = self.context
        if self.role is Role.LEADER:
            # A follower that campaigns has lost track of us. An append restores its view of the leader.
            if node in self.progress and message.term > self.term:
                self.progress[node].become_probe()
                context.mark_dirty(self)
            return
        if self.damaged or (self.has_live_leader and node != self.leader):
            return
        granted = (
            message.term > self.term and self._is_log_up_to_date(message) and self._yields_to(node, message)
        )
        term = message.term if granted else self.term
        context.send_durable(self, node, PreVoteResponse(self.id, term, granted))

    def should_campaign_instead(self, message: PreVote) -> bool:
        """Return whether this member should campaign now, because the pre-candidate's log is too short to win.

        That is usual for a spare follower, and waiting for the election timer would only prolong the outage.
        """
        if self.role is not Role.FOLLOWER or self.leader or self.campaign_attempts:
            return False
        return (message.last_term, message.last_index) < (self.log.last_term, self.log.last)

    def _yields_to(self, node: int, message: PreVote) -> bool:
        """Break a tie between pre-candidates: the more up-to-date log wins, then the higher node ID."""
        if self.role is not Role.PRE_CANDIDATE or self.campaign_attempts > MAX_TIE_BREAK_ROUNDS:
            return True
        context = self.context
        own_rank = (self.log.last_term, self.log.last, context.me)
        if (message.last_term, message.last_index, node) < own_rank:
            return False
        if self.yield_count < MAX_TIE_BREAK_ROUNDS:
            self.yield_count += 1
            timeout = context.settings.election_timeout
            context.timers.set(
                self.id, Timer.ELECTION, context.now + context.random_between(timeout / 2, timeout)
            )
        return True

    def on_pre_vote_response(self, node: int, message: PreVoteResponse) -> None:
        """Count a pre-vote. A granted response carries the requested term, not the responder's."""
        if self.role is not Role.PRE_CANDIDATE:
            return
        # A grant for any other term belongs to an earlier campaign.
        if message.granted and message.term != self.term + 1:
            return
        self.votes[node] = message.granted
        if self._has_won():
            self.become_candidate(force=False)

    def become_candidate(self, force: bool) -> None:
        """Start an election in a new term. Vote requests are sent only after our own vote is durable."""
        context = self.context
        self.leave_role()
        self.enter_term(self.term + 1, vote=context.me)
        self.role = Role.CANDIDATE
        # Rounds that were shorter than the round trip must not use up the tie-break after a split vote.
        self.campaign_attempts = min(self.campaign_attempts, 1)
        self.report_role()
        # Rivals measure the same duration. Unless the random range grows with it, they split every vote (5.2).
        min_wait = max(context.settings.election_timeout / 2, 2 * context.election_duration)
        context.timers.set(
            self.id, Timer.ELECTION, context.now + context.random_between(min_wait, 2 * min_wait)
        )
        request = RequestVote(self.id, self.term, self.log.last, self.log.last_term, force)
        for node in self.membership.voters:
            if node != context.me:
                context.send_durable(self, node, request)
        context.notify_when_durable(self, RequestVoteResponse(self.id, self.term, True))

    def on_vote(self, node: int, message: RequestVote) -> None:
        """Handle RequestVote (5.2). The response is sent only after the vote is durable."""
        if self.damaged:
            return  # We may have lost a vote in this term, or entries that the candidate lacks.
        granted = self.voted_for in (0, node) and self._is_log_up_to_date(message)
        if granted:
            if not self.voted_for:
                self.record_vote(node)
            if self.role is Role.PRE_CANDIDATE:
                self.become_follower(self.term, 0)
            elif not self.leader:
                self.reset_election_timer()
        self.context.send_durable(self, node, RequestVoteResponse(self.id, self.term, granted))

    def _is_log_up_to_date(self, message: PreVote | RequestVote) -> bool:
        """Return whether the candidate's log is at least as up-to-date as ours (5.4.1).

        A leader must have every committed entry. Each is stored on a majority, so every majority includes a
        voter that rejects a candidate without it.

        A joining node may have been a member before, and have deleted the log that this check relies on. A
        member that has been offline since then still regards it as a voter. It therefore grants no vote until
        a leader has replicated to it, and after that none to a candidate whose log ends before
        ``required_index``.
        """
        if not (self.log.last or self.membership.voters) or message.last_index < self.required_index:
            return False
        return (message.last_term, message.last_index) >= (self.log.last_term, self.log.last)

    def on_vote_response(self, node: int, message: RequestVoteResponse) -> None:
        if self.role is not Role.CANDIDATE or message.term != self.term:
            return
        self.votes[node] = message.granted
        if self._has_won():
            self.become_leader()
        elif self._has_lost():
            self.become_follower(self.term, 0)

    def _has_won(self) -> bool:
        votes = self.votes
        return sum([votes.get(node, False) for node in self.membership.voters]) >= self.membership.quorum

    def _has_lost(self) -> bool:
        votes = self.votes
        rejections = sum([not votes.get(node, True) for node in self.membership.voters])
        return rejections > len(self.membership.voters) - self.membership.quorum

    def become_leader(self) -> None:
        """Become the leader and append the term's no-op entry."""
        context = self.context
        votes, self.votes = self.votes, {}
        self.role = Role.LEADER
        self.leader = context.me
        self.campaign_attempts = self.yield_count = 0
        self.fast_election = False
        self.durable_index = 0
        self.receiver = None
        context.timers.clear(self.id, Timer.ELECTION)
        for node in self.membership.members:
            if node != context.me:
                self._add_follower(node)
                self.progress[node].has_voted = votes.get(node, False)
        self.report_role()
        # Entries of earlier terms commit only together with one of this term (5.4.2). See ``maybe_commit``.
        self.term_start_index = self.append(KIND_NOOP, b"")
        for node in self.membership.learners:
            # A learner takes its ``required_index`` from our commit index, which may be too low until then (8).
            self.progress[node].paused_until_commit = self.term_start_index
        context.timers.set(self.id, Timer.QUORUM, context.now + context.settings.election_timeout)

    # -- Replication: the leader (5.3) ---------------------------------------------------------------

    def append(self, kind: int, payload: bytes) -> int:
        """Append an entry to the leader's log and return its index."""
        entry = Entry(self.id, self.log.append(self.term), self.term, kind, payload)
        self.unwritten_entries.append(entry)
        self.context.record_leader_entry(self, entry)
        self.context.mark_dirty(self)
        return entry.index

    def broadcast_append(self) -> None:
        """Send every follower the entries that flow control allows, now or in a later batch.

        A small append costs a follower as much CPU time and as many syncs as a batch of them. A *spare* follower,
        without which the group has a quorum, therefore waits for ``MultiRaft.send_deferred_entries``. This affects
        only when entries are sent, so safety does not depend on it. During a *race*, all followers get each entry
        at once, and a spare follower that is faster than the others takes their place (see ``on_append_response``).
        """
        context = self.context
        is_deferring = False
        for progress in self.progress.values():
            if progress.next_index <= self.log.last and self._can_defer(progress):
                progress.peer.deferred_groups[self.id] = None
                is_deferring = True
            else:
                self.replicate_to(progress)
        # If the quorum is slow to commit, the spare follower must not wait long.
        if is_deferring and self.commit_index < self.log.last:
            if not context.deferring_groups:
                context.reschedule()
            context.deferring_groups[self.id] = None
        elif self.id in context.deferring_groups:
            del context.deferring_groups[self.id]
            if not context.deferring_groups:
                context.reschedule()

    def _can_defer(self, progress: Progress) -> bool:
        settings = self.context.settings
        if not progress.was_caught_up or self.log.last - progress.next_index >= settings.max_deferred_entries:
            return False
        if progress.peer.is_racing or self.transferee or self.id in settings.low_latency_groups:
            return False
        if not self._has_quorum_without(progress):
            return False
        for entry in self.unwritten_entries:
            if entry.kind != KIND_DATA or len(entry.payload) > MAX_DEFERRED_ENTRY_BYTES:
                return False
        return True

    def _has_quorum_without(self, progress: Progress) -> bool:
        """Return whether a quorum exists without this follower, from this node and healthy, higher-ranked ones."""
        voters = self.membership.voters
        rank = progress.peer.rank
        count = int(self.context.me in voters)
        for other in self.progress.values():
            peer = other.peer
            count += (
                peer.rank > rank and peer.reachable and other.state is _REPLICATE and other.node in voters
            )
        return 2 * count > len(voters)

    def replicate_to(self, progress: Progress, has_priority: bool = False) -> None:
        """Send entries or snapshot chunks to one follower, and notify it of the commit index.

        With ``has_priority``, the group has reached the front of the peer's send queue, and may send one
        message even though other groups are waiting.
        """
        if not progress.peer.reachable or self.commit_index < progress.paused_until_commit:
            return
        if progress.state is not _REPLICATE or progress.next_index <= self.log.last:
            self._send_missing_entries(progress, has_priority)
        if progress.sent_commit_index < self.commit_index:
            if self.id in self.context.settings.low_latency_groups and progress.state is _REPLICATE:
                self._send_commit_notice(progress)
            self.schedule_commit_update(progress)

    def _send_missing_entries(self, progress: Progress, has_priority: bool) -> None:
        try:  # noqa: SIM105  # ``suppress`` is too slow for the per-message path
            self._send_within_limits(progress, has_priority)
        except UnreadableRecord:
            pass  # The driver repairs the record, and then calls ``MultiRaft.resume_replication``.
        context = self.context
        key = (self.id, progress.node)
        if key not in context.awaiting_response and progress.is_awaiting_response:
            context.awaiting_response[key] = progress
            progress.last_active_at = context.now

    def _send_within_limits(self, progress: Progress, has_priority: bool) -> None:
        settings = self.context.settings
        if progress.state is _SNAPSHOT:
            self._send_snapshot(progress, has_priority)
        while progress.state is not _SNAPSHOT:
            if progress.state is _REPLICATE and progress.next_index > self.log.last:
                break
            if progress.is_paused(settings):
                break
            if progress.state is _REPLICATE:
                if not (
                    has_priority
                    or self._has_inflight_capacity(progress.peer)
                    or self._small_new_entries(progress)
                ):
                    progress.peer.blocked_groups[self.id] = None
                    break
                has_priority = False
            # The entries that the follower needs have been compacted away (7).
            if not self._maybe_send_append(progress):
                self._offer_snapshot(progress)

    def _send_commit_notice(self, progress: Progress) -> None:
        """Announce the commit index without asking for a response. The next heartbeat makes up for a loss."""
        self.context.send(progress.node, CommitNotice(self.id, self.term, self.commit_index))
        progress.sent_commit_index = self.commit_index

    def _add_follower(self, node: int) -> None:
        self.progress[node] = Progress(self.context.peer(node), self.log.last + 1, self.context.now)
        self.context.peer(node).led_by_us.add(self.id, self.term)

    def _has_inflight_capacity(self, peer: Peer) -> bool:
        return not peer.blocked_groups and peer.inflight_bytes < self.context.settings.max_inflight_bytes

    def _small_new_entries(self, progress: Progress) -> list[Entry]:
        """Return the follower's missing entries if all are new and small enough to skip flow control."""
        tail = self.unwritten_entries
        if not tail or progress.next_index < tail[0].index:
            return []
        entries = tail[progress.next_index - tail[0].index :]
        size = progress.inflight_bytes + sum([len(entry[4]) for entry in entries])
        return entries if size <= self.context.settings.small_append_bytes else []

    def _maybe_send_append(self, progress: Progress) -> bool:
        """Send one AppendEntries. Return False if the follower needs a snapshot instead."""
        log = self.log
        prev = progress.next_index - 1
        prev_term = log.term(prev)
        if prev < log.first - 1 or (prev_term is None and prev > progress.commit_index):
            return False
        progress.last_term = prev_term or 0
        if progress.state is _PROBE:
            entries = self._small_new_entries(progress)  # A larger probe would be wasted if the logs differ.
            progress.probe_sent = True
        else:
            try:
                entries = self._read_entries(progress.next_index)
            except LookupError:
                return False
        self._send_append_entries(progress, entries)
        size = 0
        for entry in entries:
            size += len(entry.payload)
        progress.on_sent(prev + len(entries), size)
        # Pipelining: advance nextIndex without waiting for the response (thesis 10.2.2).
        if entries and progress.state is _REPLICATE:
            progress.next_index = entries[-1].index + 1
            progress.last_term = entries[-1].term
            progress.was_caught_up = progress.next_index > log.last
        return True

    def _send_append_entries(self, progress: Progress, entries: Sequence[Entry]) -> None:
        peer = progress.peer
        place = progress.next_index - 1, progress.last_term
        can_repair = progress.has_reported_damage and self.commit_index >= progress.paused_until_commit
        boot = peer.boot if can_repair else 0
        self.context.send(
            peer.node, AppendEntries(self.id, self.term, *place, self.commit_index, boot, entries)
        )
        progress.sent_commit_index = self.commit_index

    def _read_entries(self, low: int) -> list[Entry]:
        """Return as many entries from index ``low`` on as fit into one message."""
        last = self.log.last
        if low > last:
            return []
        limit = self.context.settings.max_append_bytes
        tail = self.unwritten_entries
        start = tail[0].index if tail else last + 1
        if low < start:
            return self.context.reader.read(self.id, low, start - 1, limit)
        entries: list[Entry] = []
        size = 0
        for entry in tail[low - start :] if low > start else tail:
            size += len(entry[4])
            if size > limit and entries:
                break
            entries.append(entry)
        return entries

    def schedule_commit_update(self, progress: Progress) -> None:
        """Send the commit index with the next heartbeat, unless an append delivers it first."""
        # A heartbeat has no consistency check, so it may not advance a follower beyond its matchIndex.
        if progress.commit_index < min(self.commit_index, progress.match_index):
            progress.peer.commit_updates[self.id] = None

    def on_append_response(self, node: int, message: AppendEntriesResponse) -> None:
        """Update a follower's progress from its response to AppendEntries (5.3)."""
        progress = self._current_progress(node, message.boot)
        if progress is None:
            return
        progress.last_active_at = self.context.now
        if message.is_damaged:
            if not progress.has_reported_damage:
                self._prepare_repair(progress)
                return
            if self.commit_index < progress.paused_until_commit:
                return
        if message.commit > progress.commit_index:
            progress.commit_index = message.commit
        if not message.success:
            self._on_reject(progress, message)
            return
        if message.match_index > self.log.last:
            return
        advanced = message.match_index > progress.match_index
        if progress.state is _REPLICATE:
            progress.on_acknowledged(message.match_index)
        elif progress.state is _PROBE:
            progress.match_index = max(progress.match_index, message.match_index)
            if progress.probe_sent:
                progress.become_replicate()
            else:  # A stale response. Probe again, because only an append can repair a damaged member.
                progress.become_probe()
        elif advanced or (progress.sender and message.match_index >= progress.sender.snapshot.index):
            progress.match_index = max(progress.match_index, message.match_index)
            progress.become_probe()
        if progress.state is not _REPLICATE or progress.next_index <= self.log.last:
            self.context.mark_dirty(self)
        if advanced:
            if message.match_index > self.commit_index:
                is_spare = node in self.membership.voters and self._has_quorum_without(progress)
                self.maybe_commit()
                if is_spare:
                    self.context.prefer(progress.peer)
                elif message.match_index <= min(self.commit_index, self.durable_index):
                    # This node and the preferred followers were the quorum, so the others have lost the race.
                    for other in self.progress.values():
                        other.peer.is_racing = False
                # The commit may have removed this leader from the group.
                if self.role is not Role.LEADER:
                    return
            if self.transferee == node:
                self._try_transfer()
        if progress.commit_index < self.commit_index:
            self.schedule_commit_update(progress)

    def _current_progress(self, node: int, boot: int) -> Progress | None:
        """Return the follower's progress, or None if we do not lead it or ``boot`` is not its current process."""
        progress = self.progress.get(node) if self.role is Role.LEADER else None
        if progress is None:
            return None
        known_boot = progress.peer.boot
        # The disk may since have lost entries that an earlier process acknowledged.
        return progress if known_boot in (0, boot) else None

    def _on_reject(self, progress: Progress, message: AppendEntriesResponse) -> None:
        if progress.state is _SNAPSHOT:
            return
        if not message.match_index:  # The follower is empty, and our log alone cannot rebuild it.
            with suppress(UnreadableRecord):  # Each probe retries until our snapshot is repaired.
                self._offer_snapshot(progress)
            return
        # Ignore stale rejections: of an index that is known to match, or of anything but the current probe.
        if message.match_index <= progress.match_index:
            return
        if progress.state is _PROBE and message.match_index != progress.next_index - 1:
            return
        # Use the hint to skip whole conflicting terms, instead of one entry per round trip (5.3).
        index = self.log.possible_match(message.hint_index, message.hint_term)[0]
        progress.become_probe(min(max(index, message.commit) + 1, message.match_index))
        if not message.hint_index and not progress.has_voted and progress.node in self.membership.voters:
            self._confirm_leadership_without(progress)
        self.context.mark_dirty(self)

    def _prepare_repair(self, progress: Progress) -> None:
        """Confirm our leadership before a damaged follower counts or is repaired: it may have lost a later term."""
        progress.has_reported_damage = True
        progress.become_probe(progress.next_index)
        self._confirm_leadership_without(progress)
        voters = self.membership.voters
        waiting = [
            other
            for other in self.progress.values()
            if other.has_reported_damage
            and other.node in voters
            and self.commit_index < other.paused_until_commit
        ]
        # Too few intact voters remain to confirm this leader or to elect another, so waiting would never end.
        if len(voters) - len(waiting) < self.membership.quorum:
            for other in waiting:
                other.paused_until_commit = 0

    def _confirm_leadership_without(self, progress: Progress) -> None:
        """Commit an entry with the other voters before replicating to a voter whose log is empty or damaged.

        A later leader may have removed this voter and added it again. It has then forgotten that leader's term, and
        would help a deposed leader to commit. If the other voters are unreachable, we step down. The empty replica
        votes in the next election only if it has never left the group.
        """
        context = self.context
        # The entry repeats the membership. A no-op would not do: state machines take it for the start of a term.
        progress.paused_until_commit = self.append(KIND_CONFIG, self.membership.encode())
        self.configs.append((progress.paused_until_commit, self.membership))
        context.timers.set(self.id, Timer.QUORUM, context.now + context.settings.election_timeout)

    def retry(self, progress: Progress) -> None:
        """Query the progress of a follower whose response is overdue.

        Entries are resent only once the follower reports them missing. A connection loses no data without
        breaking, and the follower may just be slow.
        """
        progress.last_active_at = self.context.now
        if progress.sender is None:
            self._send_append_entries(progress, ())
        else:
            progress.sender.query_progress()
            self.context.mark_dirty(self)

    def on_peer_reconnected(self, node: int, restarted: bool) -> None:
        """Resume replication over a new connection to ``node``. All messages in flight are lost.

        ``restarted`` is true if the node runs a new process.
        """
        progress = self.progress[node]
        if restarted:
            if progress.has_reported_damage and node in self.membership.voters:
                progress.paused_until_commit = 0  # The new process can report its damage only if probed.
            progress.reset_after_restart(self.log.last + 1)
        elif progress.sender is not None:
            progress.sender.rewind()
        elif (
            progress.is_awaiting_response
            or progress.match_index < self.log.last
            or progress.commit_index < self.commit_index
        ):
            progress.become_probe(progress.next_index if progress.state is _PROBE else None)
        else:
            return
        self.context.mark_dirty(self)

    # -- Commitment (5.4.2) --------------------------------------------------------------------------

    def on_entries_durable(self, term: int, index: int) -> None:
        """Count the leader's own entries up to ``index``, appended in ``term``, as durable."""
        if self.role is Role.LEADER and term == self.term and index > self.durable_index:
            self.durable_index = index
            self.maybe_commit()

    def maybe_commit(self) -> None:
        """Advance the commit index to the highest entry of this term that is durable on a majority (5.4.2).

        An entry of an earlier term can be on a majority and still be overwritten, by a leader whose last
        entry has a later term (figure 8). An entry of this term on a majority prevents the election of such a
        leader, and so commits all entries before it.
        """
        voters = self.membership.voters
        me = self.context.me
        progress = self.progress
        match_indexes = [self.durable_index if node == me else progress[node].match_index for node in voters]
        match_indexes.sort()
        index = match_indexes[-self.membership.quorum]
        if index <= self.commit_index or index < self.term_start_index:
            return
        config_index = self.configs[-1][0]
        commits_config = self.commit_index < config_index <= index
        self.commit_index = index
        self.context.mark_dirty(self)
        # A removed leader keeps leading until its removal is committed (thesis 4.2.2).
        if commits_config and me not in voters:
            self._step_down_after_removal()

    def check_quorum(self) -> None:
        """Step down if no majority has responded to heartbeats within the timeout (thesis 6.2).

        Another leader may already exist, and clients of this one would wait forever.
        """
        context = self.context
        # This node was paused. Give it time to read the responses that are already waiting.
        if context.now < context.grace_until:
            context.timers.set(self.id, Timer.QUORUM, context.grace_until)
            return
        since = context.now - context.peer_timeout
        live = 0
        for node in self.membership.voters:
            if node == context.me or (
                context.peer(node).last_acked_at >= since
                and self.commit_index >= self.progress[node].paused_until_commit
            ):
                live += 1
        if live < self.membership.quorum:
            self.become_follower(self.term, 0)

    # -- Replication: the follower (5.3) -------------------------------------------------------------

    def on_append(self, node: int, message: AppendEntries) -> None:
        """Handle AppendEntries, and acknowledge the entries once they are durable.

        Reject the request if our entry at ``prev_index`` has a different term. Accepting it would break the
        Log Matching Property: logs that share an entry are identical up to that entry (5.3).
        """
        prev = message.prev_index
        entries = message.entries
        log = self.log
        if message.commit > self.required_index:
            self.required_index = message.commit
            if message.commit > log.last:
                # Written before the entries: after a restart, a partial log must not be taken for a complete
                # one.
                self._save_hard_state()
        end = prev + len(entries)
        # Committed entries always match the leader's, even if they have been compacted away.
        if self.needs_snapshot or (prev > self.commit_index and log.term(prev) != message.prev_term):
            self._reject(node, message)
            return
        if entries:
            self._append_from_leader(entries)
        if end > self.verified_index:
            self.verified_index = end
        self.advance_commit_index(message.commit)
        index = max(end, self.commit_index)
        self._acknowledge(node, index)
        if self.damaged:
            if message.boot == self.context.boot and self.repair_target[0] != self.term:
                self.repair_target = (self.term, message.commit)
            self._check_repair()

    def _append_from_leader(self, entries: Sequence[Entry]) -> None:
        """Append the missing entries, truncating the log only at a conflicting term (5.3).

        A short message must never truncate the log. It may have been delayed, and we may have acknowledged
        later entries since.
        """
        log = self.log
        context = self.context
        for start, entry in enumerate(entries):
            index = entry.index
            if index <= self.commit_index:
                continue
            if index <= log.last:
                if log.term(index) == entry.term:
                    continue
                log.truncate(index)
                self.truncate_configs(index)
            self.receiver = None
            new_entries = entries[start:] if start else entries
            for new in new_entries:
                log.append(new[2])
                if new[3] == KIND_CONFIG:
                    self._append_config(new)
            context.ready.records.extend(new_entries)
            self.write_token = context.token
            return

    def _append_config(self, entry: Entry) -> None:
        self.configs.append((entry.index, Membership.decode(entry.payload)))
        self.adopt_membership()

    def on_commit_notice(self, node: int, message: CommitNotice) -> None:
        if node == self.leader:
            self.advance_commit_index(message.commit)

    def advance_commit_index(self, commit: int) -> None:
        """Advance the commit index to the leader's, but only as far as the logs are known to match.

        Entries beyond that point may come from a former leader, and may still be overwritten.
        """
        commit = min(commit, self.verified_index)
        if commit > self.commit_index:
            self.commit_index = commit
            self.context.mark_dirty(self)
            if self.damaged:
                self._check_repair()

    def _acknowledge(self, node: int, index: int) -> None:
        boot = self.context.boot
        message = AppendEntriesResponse(
            self.id, self.term, True, index, 0, 0, self.commit_index, boot, self.damaged
        )
        self.context.acknowledge(self, node, message)

    def _reject(self, node: int, message: AppendEntries) -> None:
        index, term = self.log.possible_match(message.prev_index, message.prev_term)
        if index < self.commit_index:
            index = self.commit_index
            term = self.log.term(self.commit_index) or 0
        self.context.send_durable(
            self,
            node,
            AppendEntriesResponse(
                self.id,
                self.term,
                False,
                message.prev_index,
                index,
                term,
                self.commit_index,
                self.context.boot,
                self.damaged,
            ),
        )

    def reject_stale_leader(self, node: int) -> None:
        """Send the current term to a leader of an earlier term, so that it steps down (5.1)."""
        response = AppendEntriesResponse(self.id, self.term, False, 0, 0, 0, 0, self.context.boot)
        self.context.send_durable(self, node, response)

    def on_leader_claim(self, node: int, term: int, commit: int) -> None:
        """Handle the claim of ``node``, made outside AppendEntries, that it leads this group in ``term``."""
        if term < self.term:
            self.reject_stale_leader(node)
        elif self.role is not Role.LEADER or term > self.term:
            if term > self.term or self.leader != node:
                self.become_follower(term, node)
            self.advance_commit_index(commit)

    # -- Snapshots (7) -------------------------------------------------------------------------------

    def create_snapshot(self, index: int, state: bytes, keep_from: int) -> Snapshot | None:
        """Return a snapshot of ``state`` at ``index`` that retains the entries from ``keep_from`` on.

        Return None if a newer snapshot from the leader is already in the log and about to replace ``state``.
        Writing an older one after it would make recovery start from the older one.

        A leader first sends its deferred entries. A spare follower would otherwise need the snapshot instead.

        Raises:
            ValueError: If ``index`` is not applied, or ``keep_from`` is outside the log.
        """
        if index < self.log.snapshot_index:
            return None
        if index > self.last_applied:
            raise ValueError(
                f"cannot snapshot Raft group {self.id}: snapshot index {index} is beyond the last applied "
                f"index {self.last_applied}"
            )
        if not self.log.first <= keep_from <= index + 1:
            raise ValueError(
                f"cannot snapshot Raft group {self.id}: the first log index to keep (keep_from "
                f"{keep_from}) is not in [{self.log.first}, {index + 1}]"
            )
        term = self.log.term(index)
        base = self.log.term(keep_from - 1)
        if term is None or base is None:
            raise ValueError(
                f"cannot snapshot Raft group {self.id}: the term of log entry {index} or {keep_from - 1} "
                "is not known"
            )
        for progress in self.progress.values():
            if progress.state is _REPLICATE and self.log.first <= progress.next_index < keep_from:
                self.replicate_to(progress)
        return Snapshot(self.id, index, term, self.membership_at(index).encode(base), state, keep_from)

    def compact(self, snapshot: Snapshot) -> None:
        """Drop the entries below ``snapshot.keep_from``.

        Raises:
            ValueError: If the snapshot is not from ``create_snapshot``, or does not match the committed log.
        """
        membership, base = decode_membership(snapshot.membership)
        if base is None:
            raise ValueError(
                f"cannot compact the log of Raft group {self.id}: the snapshot was not made with "
                "create_snapshot()"
            )
        if snapshot.index > self.commit_index or self.log.term(snapshot.index) != snapshot.term:
            raise ValueError(
                f"cannot compact the log of Raft group {self.id}: the snapshot at index {snapshot.index} "
                "does not match a committed entry"
            )
        if snapshot.index < self.log.snapshot_index:
            return
        self.needs_snapshot = False
        self.log.compact(snapshot.index, snapshot.term, snapshot.keep_from)
        newer = [config for config in self.configs if config[0] > snapshot.index]
        self.configs = [(snapshot.index, membership), *newer]

    def _offer_snapshot(self, progress: Progress) -> None:
        context = self.context
        snapshot = context.reader.snapshot(self.id)
        progress.become_probe(progress.next_index)
        progress.state = _SNAPSHOT
        context.transfer_count += 1
        progress.sender = SnapshotSender(snapshot, context.transfer_count, context.now)
        self._send_snapshot(progress)

    def _send_snapshot(self, progress: Progress, has_priority: bool = False) -> None:
        context = self.context
        sender = progress.sender
        if sender is None:
            raise AssertionError(
                f"group {self.id} is sending node {progress.node} a snapshot that was never offered"
            )
        if not sender.offered:
            sender.offered = True
            context.send(progress.node, self._build_offer(sender))
        settings = context.settings
        try:
            while has_priority or self._has_inflight_capacity(progress.peer):
                has_priority = False
                chunk = sender.next_chunk(
                    context.reader, self.id, self.term, settings.chunk_window, settings.chunk_bytes
                )
                if chunk is None:
                    return
                context.send(progress.node, chunk)
                progress.set_inflight_bytes(sender.inflight_bytes)
            progress.peer.blocked_groups[self.id] = None
        # The snapshot's entries were compacted during the transfer. Start again with the newest snapshot.
        except LookupError:
            self._offer_snapshot(progress)

    def _build_offer(self, sender: SnapshotSender) -> InstallSnapshot:
        snapshot = sender.snapshot
        base = decode_membership(snapshot.membership)[1]
        if base is None:
            raise ValueError(
                f"snapshot {snapshot.index} of group {self.id} was not made with create_snapshot()"
            )
        keep_from = snapshot.keep_from
        runs = merge([(keep_from - 1, base), *self.log.runs(keep_from, snapshot.index)])
        return InstallSnapshot(
            self.id,
            self.term,
            sender.transfer,
            snapshot.index,
            snapshot.term,
            snapshot.keep_from,
            tuple(runs),
            snapshot.membership,
        )

    def on_snapshot_response(self, node: int, message: SnapshotResponse) -> None:
        """Record the chunks that a follower has stored, and send more."""
        progress = self._current_progress(node, message.boot)
        if progress is None or progress.sender is None or progress.sender.transfer != message.transfer:
            return
        progress.last_active_at = self.context.now
        if message.next_seq > progress.sender.highest_acked_seq:
            progress.sender.highest_acked_seq = message.next_seq
            progress.sender.last_progress_at = self.context.now
        can_send_more = progress.sender.acknowledged(message.next_seq)
        progress.set_inflight_bytes(progress.sender.inflight_bytes)
        if can_send_more:
            self.context.mark_dirty(self)

    def on_install(self, node: int, offer: InstallSnapshot) -> None:
        """Handle InstallSnapshot: decline it if our log can be continued, or else prepare to receive it."""
        if offer.snapshot_index <= self.commit_index and not self.needs_snapshot:
            self._acknowledge(node, self.commit_index)
            return
        common_index = None if self.needs_snapshot else self._find_common_index(offer)
        if common_index is not None:
            self.verified_index = max(self.verified_index, common_index)
            self._acknowledge(node, common_index)
            return
        if self.receiver is None or self.receiver.offer != offer:
            decode_membership(offer.membership)
            self.receiver = SnapshotReceiver(offer)
            base_index = offer.keep_from - 1
            if self.log.last >= base_index >= self.log.first:
                self._truncate_durably(base_index)
        self._request_chunks(node, self.receiver)

    def _truncate_durably(self, base_index: int) -> None:
        """Durably truncate a conflicting log at ``base_index`` before snapshot entries are written.

        Otherwise, a crash during the transfer would leave our stale entries followed by the leader's, as if
        they were one log. An entry with term 0 marks the end of the log for ``restore``.
        """
        self.log.truncate(base_index)
        self.truncate_configs(base_index)
        self.context.record(self, Entry(self.id, base_index, 0, KIND_NOOP, b""))

    def _find_common_index(self, offer: InstallSnapshot) -> int | None:
        """Return the highest index covered by ``offer`` at which our log matches the leader's, or None."""
        log = self.log
        high = min(log.last, offer.snapshot_index)
        if self.commit_index >= offer.keep_from - 1:
            return self.commit_index
        for start, term in reversed(offer.terms):
            index = high
            while index >= start:
                own_term = log.term(index)
                if own_term == term:
                    return index
                if own_term is None or own_term < term:
                    break
                index = log.run_start(index) - 1
            high = min(high, start - 1)
        return None

    def _request_chunks(self, node: int, receiver: SnapshotReceiver) -> None:
        offer = receiver.offer
        boot = self.context.boot
        response = SnapshotResponse(self.id, self.term, offer.transfer, receiver.next_seq, boot)
        self.context.send_durable(self, node, response)

    def on_chunk(self, node: int, chunk: SnapshotChunk) -> None:
        """Store a snapshot chunk, and install the snapshot after the last one."""
        receiver = self.receiver
        if receiver is None or receiver.offer.transfer != chunk.transfer or receiver.offer.term != chunk.term:
            if chunk.done and self.commit_index and not receiver:
                self._acknowledge(node, self.commit_index)
            return
        if receiver.accept(chunk):
            for entry in chunk.entries:
                self.context.record(self, entry)
            if chunk.done:
                self._install(node, receiver)
                return
        self._request_chunks(node, receiver)

    def _install(self, node: int, receiver: SnapshotReceiver) -> None:
        snapshot = receiver.snapshot()
        offer = receiver.offer
        self.receiver = None
        self.needs_snapshot = False
        membership, base = decode_membership(snapshot.membership)
        runs = clip(list(offer.terms), offer.keep_from)
        self.log = LogIndex()
        self.log.reset(
            snapshot.index,
            snapshot.term,
            base,
            runs if offer.keep_from <= offer.snapshot_index else [],
            offer.keep_from,
            offer.snapshot_index,
        )
        self.commit_index = self.last_applied = self.verified_index = snapshot.index
        self.configs = [(snapshot.index, membership)]
        self.adopt_membership()
        self.installing = True
        self.context.record(self, snapshot)
        self.context.notify_when_durable(self, InstallDone(self.id, snapshot))
        self._acknowledge(node, snapshot.index)

    def on_installed(self, done: InstallDone) -> None:
        """Pass a snapshot that is now durable to the state machine."""
        context = self.context
        context.ready.installed.append(done.snapshot)
        self.installing = False
        context.mark_dirty(self)
        if not self.leader:
            self.reset_election_timer()

    # -- Membership: one voter at a time (thesis, 4.1) -----------------------------------------------

    def change_membership(self, target: Membership) -> tuple[int, int]:
        """Append a configuration entry and return its ``(index, term)``.

        If two memberships differ by one voter, any majority of one overlaps any majority of the other, so
        there can never be two leaders. This holds only relative to the last committed membership, so changes
        are made one at a time. A leader must also commit an entry in its own term first, because an earlier
        leader's change could still take effect (the 2015 correction to the thesis).

        Raises:
            ChangeRefused: If these rules do not allow the change now.
        """
        old = self.configs[-1]
        if self.commit_index < self.term_start_index:
            raise ChangeRefused(
                f"cannot change the membership: the leader of Raft group {self.id} has not committed in "
                f"term {self.term} yet; try again shortly"
            )
        if old[0] > self.commit_index:
            raise ChangeRefused(
                f"the membership of Raft group {self.id} is still changing to {old[1]}; try again when "
                "that is committed"
            )
        voters = set(target.voters)
        before = set(old[1].voters)
        if not voters:
            raise ChangeRefused(
                f"membership change refused: Raft group {self.id} would be left without a voter"
            )
        if len(voters ^ before) > 1:
            raise ChangeRefused(
                f"group {self.id}: only one voter at a time may be added or removed; "
                f"{sorted(voters ^ before)} would change"
            )
        if target != Membership.of(target.voters, target.learners):
            raise ChangeRefused(f"{target} is not in canonical form; create it with Membership.of()")
        if target == old[1]:
            raise ChangeRefused(
                f"membership change refused: Raft group {self.id} already has this membership"
            )
        index = self.append(KIND_CONFIG, target.encode())
        self.configs.append((index, target))
        self.adopt_membership()
        return index, self.term

    def force_single_voter(self, term: int, payload: bytes) -> None:
        """Make this member the only voter, with its current log.

        This is outside Raft, for a group that has permanently lost its majority. Entries that only the lost
        members had are lost, even if committed. ``term`` is the highest term that any surviving member has
        seen. The next term is used, so no survivor has an entry of it, and they accept this log like any
        leader's when they rejoin. A ``payload`` is logged first, so that the group never resumes without it.

        Raises:
            ChangeRefused: If the group has a live leader.
        """
        if self.has_live_leader:
            raise ChangeRefused(
                f"group {self.id} has a leader, node {self.leader}, and needs no forced recovery"
            )
        self.become_follower(max(term, self.term) + 1, 0)
        if payload:
            self.context.record(
                self, Entry(self.id, self.log.append(self.term), self.term, KIND_DATA, payload)
            )
        single_voter = Membership.of([self.context.me])
        entry = Entry(self.id, self.log.append(self.term), self.term, KIND_CONFIG, single_voter.encode())
        self.context.record(self, entry)
        self.configs.append((entry.index, single_voter))
        self.on_repaired()  # No member is left that could repair the log.
        self.accept_loss()
        self.adopt_membership()
        self.reset_election_timer()

    def accept_loss(self) -> None:
        """Stop waiting for committed entries that this log lacks, because no remaining member may have them."""
        if self.required_index:
            self.required_index = 0
            self._save_hard_state()
            if not self.leader:
                self.reset_election_timer()

    def adopt_membership(self) -> None:
        """Switch to the latest membership in the log, even if it is uncommitted (thesis 4.1)."""
        context = self.context
        old = self.membership
        new = self.configs[-1][1]
        if new == old:
            return
        self.membership = new
        for node in set(new.members) - set(old.members) - {context.me}:
            context.peer(node).shared_group_count += 1
        for node in set(old.members) - set(new.members) - {context.me}:
            context.peer(node).shared_group_count -= 1
        if self.role is Role.LEADER:
            self.members_changed(old)
        elif self.role in (Role.FOLLOWER, Role.LEARNER):
            self.role = self.passive_role
            self.context.maybe_non_voting.add(self.id)
            if not self.leader:
                self.reset_election_timer()

    def members_changed(self, old: Membership) -> None:
        """Start replicating to new members, and stop replicating to removed ones."""
        context = self.context
        members = set(self.membership.members)
        for node in set(self.progress) - members:
            self.remove_follower(node)
            del self.progress[node]
        for node in self.membership.members:
            if node != context.me and node not in self.progress:
                self._add_follower(node)
        if self.transferee and self.transferee not in self.membership.voters:
            self.end_transfer()
        context.timers.set(self.id, Timer.QUORUM, context.now + context.settings.election_timeout)
        context.mark_dirty(self)

    def truncate_configs(self, index: int) -> None:
        """Roll back the configuration entries from ``index`` on, after the log was truncated there."""
        if self.configs[-1][0] >= index:
            while self.configs[-1][0] >= index:
                self.configs.pop()
            self.adopt_membership()

    def membership_at(self, index: int) -> Membership:
        """Return the membership at ``index``, which must not be below the last snapshot."""
        for start, membership in reversed(self.configs):
            if start <= index:
                return membership
        raise LookupError(
            f"the membership of Raft group {self.id} at log index {index} is no longer known: the log was "
            "compacted past it"
        )

    def forget_members(self) -> None:
        """Release the references to peers when the group is removed from this node."""
        for node in set(self.membership.members) - {self.context.me}:
            self.context.peer(node).shared_group_count -= 1

    def _step_down_after_removal(self) -> None:
        """Send the commit index, ask the most up-to-date voter to campaign, and step down."""
        context = self.context
        self.broadcast_append()
        best = max(
            (progress for progress in self.progress.values() if progress.node in self.membership.voters),
            key=lambda progress: (progress.match_index, -progress.node),
            default=None,
        )
        if best is not None:
            context.send(best.node, TimeoutNow(self.id, self.term))
        self.become_follower(self.term, 0)

    # -- Leadership transfer (thesis 3.10) -----------------------------------------------------------

    def transfer(self, target: int) -> None:
        """Transfer leadership to ``target`` as soon as its log is complete.

        Raises:
            ChangeRefused: If ``target`` is this node or is not a voter.
        """
        context = self.context
        if target == context.me:
            raise ChangeRefused(f"node {target} already leads group {self.id}")
        if target not in self.membership.voters:
            raise ChangeRefused(
                f"node {target} is not a voter of group {self.id}; the voters are {self.membership.voters}"
            )
        self.transferee = target
        context.mark_dirty(self)  # The target may have deferred entries.
        # On an idle node, ``now`` is as old as the last heartbeat.
        timeout = context.settings.heartbeat_interval + context.settings.election_timeout
        context.timers.set(self.id, Timer.TRANSFER, context.now + timeout)
        self._try_transfer()

    def _try_transfer(self) -> None:
        if self.progress[self.transferee].match_index == self.log.last:
            self.context.send(self.transferee, TimeoutNow(self.id, self.term))

    def end_transfer(self) -> None:
        """Abort the leadership transfer and accept proposals again."""
        self.transferee = 0
        self.context.timers.clear(self.id, Timer.TRANSFER)

    def on_timeout_now(self, node: int, message: TimeoutNow) -> None:
        """Start an election at the leader's request."""
        # Skip the pre-vote. The other voters still see a live leader, and ``force`` makes them vote anyway.
        if self.promotable:
            self.become_candidate(force=True)

    # -- Repair of a log that has lost acknowledged data ---------------------------------------------

    def mark_damaged(self) -> None:
        """Stop voting and campaigning until repaired, because entries or votes may have been lost."""
        if self.damaged:
            return
        self.damaged = True
        self.context.maybe_non_voting.add(self.id)
        self.repair_target = (-1, 0)
        if self.role in (Role.LEADER, Role.CANDIDATE, Role.PRE_CANDIDATE):
            self.become_follower(self.term, 0)
        elif not self.leader:
            self.reset_election_timer()
        else:
            # The repair starts with an append, and an idle leader sends none. It answers a pre-vote with one.
            self.context.send(self.leader, PreVote(self.id, self.term + 1, self.log.last, self.log.last_term))

    def abstain(self, is_abstaining: bool) -> None:
        """Stop leading and campaigning, or allow it again. The member continues to vote."""
        if is_abstaining != self.is_abstaining:
            self.is_abstaining = is_abstaining
            if self.role is Role.LEADER or not self.leader:
                self.become_follower(self.term, 0)

    def _check_repair(self) -> None:
        """End the repair once the log again has every entry that it may have acknowledged.

        Two conditions must hold. We have everything that the leader had committed when it already knew our
        current boot, so no acknowledgment from before the damage still counts. And our last committed entry
        is from the leader's term, so nothing that earlier leaders committed is missing.
        """
        term, commit = self.repair_target
        if term != self.term or self.commit_index < commit or self.log.term(self.commit_index) != term:
            return
        if self.write_token > self.context.durable_token:
            self.context.notify_when_durable(self, RepairDone(self.id))
        else:
            self.on_repaired()

    def on_repaired(self) -> None:
        """Clear the damaged state. The repaired log must be durable."""
        if self.damaged:
            self.damaged = False
            self.context.ready.repaired.append(self.id)

    # -- Recovery ------------------------------------------------------------------------------------

    @classmethod
    def restore(
        cls, image: GroupImage, context: NodeContext, bootstrap: Membership
    ) -> tuple[Group, Snapshot | None]:
        """Rebuild a member from disk. Return it with the snapshot to start from (None: the empty state).

        ``bootstrap`` is the group's initial membership, which applies until the log changes it. Of a damaged
        log, only the part before the damage is used.

        Raises:
            ValueError: If no sequence of Raft records could have produced ``image``.
        """
        group = cls(image.group, context, bootstrap)
        _, group.term, group.voted_for, group.required_index = image.hard
        snapshot = image.snapshot
        damaged = image.damaged
        if snapshot is not None:
            group.configs = [(snapshot.index, Membership.decode(snapshot.membership))]
        if snapshot is not None and damaged is not None and damaged <= snapshot.index:
            group.configs = [(0, group.configs[0][1])]
            snapshot = None
            damaged = 1
        group.needs_snapshot = snapshot is None and damaged == 1
        group._restore_log(image, snapshot, damaged)
        if group.log.last_term > group.term:
            raise ValueError(
                f"cannot restore Raft group {image.group}: its log has an entry of term "
                f"{group.log.last_term}, later than its stored current term {group.term}"
            )
        group._restore_configs(image.configs)
        group.adopt_membership()
        group.role = group.passive_role
        return group, snapshot

    def _restore_log(self, image: GroupImage, snapshot: Snapshot | None, damaged: int | None) -> None:
        index = 0
        term = 0
        keep_from = 1
        base = 0
        if snapshot is not None:
            index = snapshot.index
            term = snapshot.term
            keep_from = snapshot.keep_from
            base = decode_membership(snapshot.membership)[1] or 0
        first, last = image.first, image.last
        if (
            first > index + 1 and last >= first
        ):  # The entries after the snapshot are missing, so later ones are unusable.
            damaged = index + 1
        if damaged is not None:
            self.damaged = True
            self.context.maybe_non_voting.add(self.id)
            last = min(last, damaged - 1)
        for start, run_term in image.terms:
            # A crash during a snapshot transfer; see ``_truncate_durably``.
            if run_term == 0 and start > index:
                last = min(last, start - 1)
        runs = [run for run in image.terms if run[0] <= last]
        while runs and runs[0][1] == 0:
            first = runs[1][0] if len(runs) > 1 else last + 1
            del runs[0]
        if last < index or first > last:
            first = index + 1
            last = index
            runs = []
            base_term: int | None = term
        elif first < keep_from:
            runs = clip(runs, keep_from)
            first = keep_from
            base_term = base
        else:
            base_term = base if first == keep_from else (term if first == index + 1 else None)
        if first > last:
            first = last + 1
            runs = []
            base_term = term
        self.log.reset(index, term, base_term, runs, first, last)
        self.commit_index = self.last_applied = index

    def _restore_configs(self, config_indexes: tuple[int, ...] | None) -> None:
        """Load the configuration entries after the snapshot, scanning the log if their indexes are unknown."""
        low = self.log.snapshot_index + 1
        last = self.log.last
        read = self.context.reader.read
        if config_indexes is not None:
            for index in config_indexes:
                if low <= index <= last:
                    payload = read(self.id, index, index, CONFIG_SCAN_BYTES)[0].payload
                    self.configs.append((index, Membership.decode(payload)))
            return
        while low <= last:
            for entry in read(self.id, low, last, CONFIG_SCAN_BYTES):
                if entry.kind == KIND_CONFIG:
                    self.configs.append((entry.index, Membership.decode(entry.payload)))
                low = entry.index + 1

    # -- Message dispatch and status -----------------------------------------------------------------

    def receive(self, node: int, message: GroupMessage) -> None:
        """Handle a message from ``node``."""
        kind = type(message)
        # A pre-vote carries a hypothetical term, which must not change ours.
        if type(message) is PreVote:
            self.on_pre_vote(node, message)
            return
        if message.term != self.term and not self._handle_term_mismatch(node, message):
            return
        if kind in _REPLICATION_MESSAGES:
            peer = self.context.peer(node)
            peer.last_heard_at = self.context.now
            if not peer.is_alive:
                self.context.revive(peer)
            if self.leader != node:
                # Election Safety: at most one leader can be elected in a term (5.2).
                if self.role is Role.LEADER:
                    raise AssertionError(
                        f"Raft safety violation in group {self.id}: both node {node} and this node lead "
                        f"term {self.term}"
                    )
                self.become_follower(self.term, node)
        _HANDLERS[kind](self, node, message)

    def _handle_term_mismatch(self, node: int, message: GroupMessage) -> bool:
        """Apply the term rules (5.1) to a message of another term. Return whether to process it further."""
        if message.term > self.term:
            if isinstance(message, PreVoteResponse) and message.granted:
                return True  # The response carries the term that we requested, not the sender's.
            if (
                isinstance(message, RequestVote)
                and not message.force
                and self.has_live_leader
                and node != self.leader
            ):
                return False  # The candidate has only lost contact with our leader (thesis 4.2.3).
            self.become_follower(message.term, node if isinstance(message, _LeaderMessage) else 0)
            return True
        if isinstance(message, AppendEntries | InstallSnapshot | SnapshotChunk):
            self.reject_stale_leader(node)
        elif isinstance(message, RequestVote):
            self.context.send_durable(self, node, RequestVoteResponse(self.id, self.term, False))
        return False

    def status(self) -> Status:
        """Return this member's current view of the group."""
        context = self.context
        last = self.log.last
        followers = tuple(
            FollowerStatus(
                node,
                progress.match_index,
                last - progress.match_index,
                progress.state.value,
                context.peer(node).reachable,
            )
            for node, progress in sorted(self.progress.items())
        )
        return Status(
            self.id,
            self.role,
            self.term,
            self.leader,
            self.commit_index,
            self.last_applied,
            self.log.first,
            last,
            self.membership,
            followers,
            self.transferee,
            self.installing or self.receiver is not None,
            self.damaged,
            self.configs[-1][0] > self.commit_index,
            self.log.last_term,
            self.required_index,
            self.log.snapshot_index,
        )

    def require_leader(self) -> None:
        """Raise ``ChangeRefused`` unless this member is the leader and no transfer is in progress."""
        if self.role is not Role.LEADER:
            raise ChangeRefused(
                f"this node is not the leader of group {self.id}; the leader is node "
                f"{self.leader or 'unknown'}"
            )
        if self.transferee:
            raise ChangeRefused(
                f"leadership of group {self.id} is being transferred to node {self.transferee}; retry there"
            )


_REPLICATION_MESSAGES: Final = frozenset({AppendEntries, InstallSnapshot, SnapshotChunk})

_HANDLERS: dict[type, Callable[..., None]] = {
    PreVoteResponse: Group.on_pre_vote_response,
    RequestVote: Group.on_vote,
    RequestVoteResponse: Group.on_vote_response,
    AppendEntries: Group.on_append,
    AppendEntriesResponse: Group.on_append_response,
    CommitNotice: Group.on_commit_notice,
    TimeoutNow: Group.on_timeout_now,
    InstallSnapshot: Group.on_install,
    SnapshotChunk: Group.on_chunk,
    SnapshotResponse: Group.on_snapshot_response,
}
