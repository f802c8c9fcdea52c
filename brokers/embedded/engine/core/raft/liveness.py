"""Failure detection per node: one heartbeat stream between two nodes covers all groups that they share.

A follower has no election timer while its leader's node is alive. To detect a leadership change that it has
missed, each heartbeat carries a digest of the groups that its sender leads. A receiver whose own digest
differs twice in a row requests the full list.

A silent peer has failed after ``Settings.failure_timeout``, or later if this node is overloaded. Its appends count
as heartbeats. See docs/design/scheduling.md#event-loop-scheduling.
"""

from __future__ import annotations

import math
from typing import Final

from brokers.embedded.engine.core.pacing import next_multiple
from brokers.embedded.engine.core.raft.group import Group
from brokers.embedded.engine.core.raft.messages import (
    Claims,
    ClaimsRequest,
    Heartbeat,
    HeartbeatResponse,
)
from brokers.embedded.engine.core.raft.node_context import NodeContext
from brokers.embedded.engine.core.raft.peers import Peer
from brokers.embedded.engine.core.raft.types import Role

_MAX_CLAIMS_BACKOFF_FACTOR: Final = 10
"""Maximum interval, in election timeouts, between repeated requests for the list of groups that a peer leads."""
_TICK_DELAY_FACTOR = 6.0
"""The failure timeout grows by this many election timeouts per second that this node's own ticks are late."""
_LEASE_FRACTION: Final = 0.8
"""Fraction of the peer's timeout for which its heartbeat response guarantees that it votes for no other node."""
_DELAY_HALF_LIFE_S: Final = 60.0
"""A tick delay is remembered for long, because load returns abruptly."""
_NORMAL_TICK_DELAY_S: Final = 0.03
_PROBE_COUNT: Final = 2
"""A peer requests our claims after this many heartbeats whose digest it does not expect."""


class Liveness:
    """Sends and receives a node's heartbeats, and detects failed peers."""

    def __init__(self, context: NodeContext, groups: dict[int, Group]) -> None:
        self._context = context
        self._groups = groups
        self.has_older_peers = False
        """True if a peer may run 1.0.0rc1 or older, whose failure timeout is only the election timeout."""
        self._next_heartbeat_at = self._next_probe_at = 0.0
        self._next_retry_at = 0.0
        self._last_tick = 0.0
        self._tick_delay = 0.0
        """The worst recent tick delay in seconds. On an overloaded machine, peers respond late too."""
        self._new_groups: list[Group] = []
        self._suspicion_count = 0

    def on_group_added(self, group: Group) -> None:
        """Start the group's election timer on the next tick, unless its leader is known by then."""
        self._new_groups.append(group)
        self._context.reschedule()

    def tick(self) -> None:
        """Send due heartbeats, detect silent peers, and retry unanswered appends."""
        context = self._context
        now = context.now
        settings = context.settings
        delay = now - self._next_heartbeat_at if self._last_tick else 0.0
        # This node was paused, so its peers only appear silent. Read their messages before timing them out.
        if delay > settings.election_timeout / 2:
            context.grace_until = now + 2 * settings.probe_interval
        self._tick_delay *= math.pow(0.5, (now - self._last_tick) / _DELAY_HALF_LIFE_S)
        self._tick_delay = max(self._tick_delay, min(delay - _NORMAL_TICK_DELAY_S, settings.election_timeout))
        self._last_tick = now
        context.peer_timeout = (
            settings.failure_timeout + settings.election_timeout * _TICK_DELAY_FACTOR * self._tick_delay
        )
        if self._new_groups:
            self._start_new_groups()
        is_heartbeat_due = now >= self._next_heartbeat_at
        is_probe_due = now >= self._next_probe_at
        self._next_heartbeat_at = next_multiple(now, settings.heartbeat_interval)
        for peer in list(context.peers.values()):
            if peer.shared_group_count and (is_heartbeat_due or (is_probe_due and self._needs_probe(peer))):
                self._next_probe_at = now + settings.probe_interval
                self._send_heartbeat(peer)
            self._check_timeouts(peer)
        if now >= self._next_retry_at:
            self._next_retry_at = now + settings.retry_interval / 4
            self._retry()

    def next_deadline(self) -> float:
        """Return the time at which ``tick`` must run next. Retries wait for a heartbeat."""
        context = self._context
        deadline = context.now if self._new_groups else self._next_heartbeat_at
        for peer in context.peers.values():
            if peer.shared_group_count and self._needs_probe(peer):
                deadline = min(deadline, self._next_probe_at)
            if peer.is_alive:
                deadline = min(deadline, peer.last_heard_at + context.peer_timeout)
            if peer.is_responding:
                deadline = min(deadline, peer.last_acked_at + context.peer_timeout)
        return deadline

    def _needs_probe(self, peer: Peer) -> bool:
        if self.has_older_peers or peer.pending_probes or peer.sent_digest != peer.led_by_us.digest:
            return True
        settings = self._context.settings
        is_overdue = self._last_tick - peer.last_acked_at > 1.5 * settings.heartbeat_interval
        return peer.is_alive and (is_overdue or len(peer.commit_updates) > settings.commits_per_heartbeat)

    def _start_new_groups(self) -> None:
        new, self._new_groups = self._new_groups, []
        for group in new:
            if group.id not in self._groups or group.leader or group.role is Role.LEADER:
                continue
            group.reset_election_timer()
            for peer in self._context.peers.values():
                if group.id in peer.unknown_groups:
                    peer.unknown_groups.discard(group.id)
                    term = peer.led_by_peer.term(group.id)
                    peer.led_by_peer.discard(group.id)
                    if term is not None and peer.is_alive:
                        group.on_leader_claim(peer.node, term, 0)

    def _send_heartbeat(self, peer: Peer) -> None:
        context = self._context
        commits: list[tuple[int, int, int]] = []
        for group_id in list(peer.commit_updates)[: context.settings.commits_per_heartbeat]:
            group = self._groups[group_id]
            progress = group.progress[peer.node]
            follower_commit = min(group.commit_index, progress.match_index)
            if progress.commit_index >= follower_commit:
                del peer.commit_updates[group_id]
            else:
                commits.append((group_id, group.term, follower_commit))
        if peer.sent_digest != peer.led_by_us.digest:
            peer.sent_digest = peer.led_by_us.digest
            peer.pending_probes = _PROBE_COUNT
        peer.pending_probes = max(0, peer.pending_probes - 1)
        seq = peer.record_heartbeat(context.now, commits)
        context.send(peer.node, Heartbeat(context.boot, seq, peer.led_by_us.digest, commits))

    def _check_timeouts(self, peer: Peer) -> None:
        context = self._context
        now = context.now
        timeout = context.peer_timeout
        if peer.is_alive and now - peer.last_heard_at > timeout and now >= context.grace_until:
            peer.is_alive = False
            # Under load, the long random wait gives a slow leader more time to return.
            self._drop_leader(peer, fast_election=self._tick_delay < _NORMAL_TICK_DELAY_S)
        is_silent = now - peer.last_acked_at > timeout
        if peer.is_responding and is_silent and now >= context.grace_until:
            peer.is_responding = False
            for group_id in list(peer.led_by_us):
                group = self._groups[group_id]
                if group.role is Role.LEADER:
                    group.check_quorum()
        if peer.reachable and is_silent and now - peer.reachable_since > timeout:
            peer.reachable = False

    def _drop_leader(self, peer: Peer, fast_election: bool) -> None:
        for group_id in list(peer.led_by_peer):
            group = self._groups.get(group_id)
            if group is None:
                peer.led_by_peer.discard(group_id)
                peer.unknown_groups.discard(group_id)
            else:
                group.on_leader_lost(fast_election)

    def _retry(self) -> None:
        context = self._context
        cutoff = context.now - context.settings.retry_interval
        for key, progress in list(context.awaiting_response.items()):
            if not progress.is_awaiting_response or not context.peer(progress.node).reachable:
                del context.awaiting_response[key]
            elif progress.last_active_at <= cutoff:
                self._groups[key[0]].retry(progress)

    def suspicion_count(self, now: float) -> int:
        """Return how often this node may have been deposed without knowing (see ``MultiRaft.suspicion_count``)."""
        for peer in self._context.peers.values():
            if peer.lease_until < now:
                self._expire_lease(peer)
        return self._suspicion_count

    def _expire_lease(self, peer: Peer) -> None:
        if peer.lease_until:
            peer.lease_until = 0.0
            self._suspicion_count += 1

    # Connections and restarts.

    def connection_up(self, node: int, boot: int) -> None:
        """Handle a new connection to ``node``."""
        peer = self._context.peer(node)
        if peer.boot == boot:
            for group_id in list(peer.led_by_us):
                self._groups[group_id].on_peer_reconnected(node, restarted=False)
        self._update_boot(peer, boot)
        self._mark_reachable(peer)
        self._request_claims(peer)
        peer.pending_probes = _PROBE_COUNT
        peer.lease_until = self._context.now + _LEASE_FRACTION * self._context.settings.election_timeout / 2

    def connection_down(self, node: int) -> None:
        """Handle a closed connection to ``node``."""
        peer = self._context.peer(node)
        peer.reachable = False
        peer.is_alive = False
        self._expire_lease(peer)
        self._drop_leader(peer, fast_election=True)

    def _update_boot(self, peer: Peer, boot: int) -> None:
        if peer.boot == boot:
            return
        previous_boot, peer.boot = peer.boot, boot
        # The peer has restarted, so it no longer leads any group.
        if previous_boot:
            peer.reset_heartbeats()
            self._expire_lease(peer)
            self._drop_leader(peer, fast_election=True)
        for group_id in list(peer.led_by_us):
            self._groups[group_id].on_peer_reconnected(peer.node, restarted=True)

    def _mark_reachable(self, peer: Peer) -> None:
        peer.reachable_since = self._context.now
        if peer.reachable:
            return
        peer.reachable = True
        for group_id in peer.led_by_us:
            self._context.mark_dirty(self._groups[group_id])

    # Heartbeats and claims.

    def on_heartbeat(self, node: int, message: Heartbeat) -> None:
        """Mark ``node`` as alive, apply its commit indexes, and compare its leadership digest with ours."""
        context = self._context
        peer = context.peer(node)
        self._update_boot(peer, message.boot)
        peer.last_heard_at = context.now
        if not peer.is_alive:
            context.revive(peer)
        for group_id, term, commit in message.commits:
            group = self._groups.get(group_id)
            if group is not None and group.leader == node and group.term == term:
                group.advance_commit_index(commit)
        context.send(node, HeartbeatResponse(context.boot, message.boot, message.seq))
        if message.digest == peer.led_by_peer.digest:
            peer.claim_mismatches = 0
            peer.claims_backoff = 0.0
            return
        peer.claim_mismatches += 1
        # A single mismatch is normal while a leadership change is in transit.
        if peer.claim_mismatches >= _PROBE_COUNT and context.now >= peer.next_claims_request_at:
            self._request_claims(peer)

    def _request_claims(self, peer: Peer) -> None:
        context = self._context
        timeout = context.settings.election_timeout
        peer.claim_mismatches = 0
        peer.next_claims_request_at = context.now + peer.claims_backoff
        peer.claims_backoff = min(
            max(2 * peer.claims_backoff, timeout / 4), _MAX_CLAIMS_BACKOFF_FACTOR * timeout
        )
        context.send(peer.node, ClaimsRequest(context.boot))

    def on_heartbeat_response(self, node: int, message: HeartbeatResponse) -> None:
        """Record that ``node`` has received one of our heartbeats."""
        context = self._context
        # The response is for a previous process of this node.
        if message.request_boot != context.boot:
            return
        peer = context.peer(node)
        self._update_boot(peer, message.boot)
        self.suspicion_count(context.now)  # Count an expired lease before this response renews it.
        settings = context.settings
        timeout = settings.election_timeout if self.has_older_peers else settings.failure_timeout
        for group_id, term, commit in peer.on_heartbeat_acked(message.seq, _LEASE_FRACTION * timeout):
            group = self._groups.get(group_id)
            progress = group.progress.get(node) if group is not None and group.term == term else None
            if progress is not None:
                progress.commit_index = max(progress.commit_index, commit)
        if context.now - peer.last_acked_at <= context.peer_timeout:
            if not peer.is_responding:
                peer.is_responding = True
                context.reschedule()
            self._mark_reachable(peer)

    def on_claims_request(self, node: int) -> None:
        """Send ``node`` the list of shared groups that this node leads."""
        context = self._context
        leads = context.peer(node).led_by_us
        claims = [(group, leads.term(group) or 0, self._groups[group].commit_index) for group in leads]
        context.send(node, Claims(context.boot, claims))

    def on_claims(self, node: int, message: Claims) -> None:
        """Follow ``node`` in exactly the groups that it claims, and start elections in those it no longer leads."""
        context = self._context
        peer = context.peer(node)
        self._update_boot(peer, message.boot)
        peer.last_heard_at = context.now
        if not peer.is_alive:
            context.revive(peer)
        claimed = {group: (term, commit) for group, term, commit in message.claims}
        for group_id in list(peer.led_by_peer):
            if group_id not in claimed:
                group = self._groups.get(group_id)
                if group is None:
                    peer.led_by_peer.discard(group_id)
                    peer.unknown_groups.discard(group_id)
                else:
                    group.on_leader_lost(fast_election=True)
        for group_id, (term, commit) in claimed.items():
            group = self._groups.get(group_id)
            if group is None:
                peer.led_by_peer.add(group_id, term)
                peer.unknown_groups.add(group_id)
            elif group.leader != node or group.term != term:
                group.on_leader_claim(node, term, commit)
            elif commit > group.commit_index:
                group.advance_commit_index(commit)
