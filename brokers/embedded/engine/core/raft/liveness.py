"""Failure detection per node: one heartbeat stream between two nodes covers all groups that they share.

A follower has no election timer while its leader's node is alive. To detect a leadership change that it has
missed, each heartbeat carries a digest of the groups that its sender leads. A receiver whose own digest
differs twice in a row requests the full list.

A silent peer has failed after the election timeout, or later if this node is overloaded. A shorter timeout
applies only by agreement: the peer allows it in its heartbeats, because its ticks and our responses have been
punctual, and our own ticks have been punctual too. The peer shortens its lease to match. See
docs/decisions/0106-failover-and-topology-latency.md.
"""

from __future__ import annotations

from typing import Final

from brokers.embedded.engine.core.raft.group import Group
from brokers.embedded.engine.core.raft.messages import (
    SHORT_TIMEOUT_FLAG,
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
_TICK_DELAY_FACTOR: Final = 6.0
"""The failure timeout grows by this many election timeouts per second that this node's own ticks are late."""
_LEASE_FRACTION: Final = 0.8
"""Fraction of the peer's timeout for which its heartbeat response guarantees that it votes for no other node."""
_DELAY_DECAY: Final = 0.9998
"""Decay of the remembered delays per tick: a half-life of about a minute, because load returns abruptly."""
_MAX_TICK_DELAY_FRACTION = 0.1
"""A node uses the short timeout only while its remembered tick delay is below this fraction of that timeout."""
_MAX_ACK_INTERVAL_FRACTION = 0.5
"""Like ``_MAX_TICK_DELAY_FRACTION``, for ``Peer.ack_interval``. It must be below ``_LEASE_FRACTION``."""


class Liveness:
    """Sends and receives a node's heartbeats, and detects failed peers."""

    def __init__(self, context: NodeContext, groups: dict[int, Group]) -> None:
        self._context = context
        self._groups = groups
        self._next_heartbeat_at = 0.0
        self._next_retry_at = 0.0
        self._last_tick = 0.0
        self._tick_delay = 0.0
        """The worst recent tick delay in seconds. On an overloaded machine, peers respond late too."""
        self._has_timely_ticks = True
        self._new_groups: list[Group] = []
        self._suspicion_count = 0

    def on_group_added(self, group: Group) -> None:
        """Start the group's election timer on the next tick, unless its leader is known by then."""
        self._new_groups.append(group)

    def tick(self) -> None:
        """Send due heartbeats, detect silent peers, and retry unanswered appends."""
        context = self._context
        now, settings = context.now, context.settings
        gap = now - self._last_tick if self._last_tick else 0.0
        self._last_tick = now
        # This node was paused, so its peers only appear silent. Read their messages before timing them out.
        if gap > settings.election_timeout / 2:
            context.grace_until = now + 2 * settings.heartbeat_interval
        delay = min(gap - settings.heartbeat_interval, settings.election_timeout)
        self._tick_delay = max(delay, self._tick_delay * _DELAY_DECAY)
        self._has_timely_ticks = self._tick_delay < _MAX_TICK_DELAY_FRACTION * settings.short_timeout
        context.peer_timeout = settings.election_timeout * (1 + _TICK_DELAY_FACTOR * self._tick_delay)
        if self._new_groups:
            self._start_new_groups()
        if now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + settings.heartbeat_interval
            for peer in context.peers.values():
                if peer.shared_group_count:
                    self._send_heartbeat(peer)
        for peer in list(context.peers.values()):
            peer.ack_interval *= _DELAY_DECAY
            self._check_timeouts(peer)
        if now >= self._next_retry_at:
            self._next_retry_at = now + settings.retry_interval / 4
            self._retry()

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
        is_peer_punctual = peer.ack_interval < _MAX_ACK_INTERVAL_FRACTION * context.settings.short_timeout
        seq = peer.record_heartbeat(
            context.now, commits, allows_short_timeout=self._has_timely_ticks and is_peer_punctual
        )
        context.send(peer.node, Heartbeat(context.boot, seq, peer.led_by_us.digest, commits))

    def _check_timeouts(self, peer: Peer) -> None:
        context = self._context
        now, timeout = context.now, context.peer_timeout
        is_short = self._has_timely_ticks and peer.allows_short_timeout and now >= peer.full_timeout_until
        max_silence = context.settings.short_timeout if is_short else timeout
        if peer.is_alive and now - peer.last_heard_at > max_silence and now >= context.grace_until:
            peer.is_alive = False
            # Under load, the long random wait gives a slow leader more time to return.
            self._drop_leader(peer, fast_election=is_short)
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
        peer.lease_until = self._context.now + _LEASE_FRACTION * self._context.settings.short_timeout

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
        peer.last_heard_at, peer.is_alive = context.now, True
        for group_id, term, commit in message.commits:
            group = self._groups.get(group_id)
            if group is not None and group.leader == node and group.term == term:
                group.advance_commit_index(commit)
        peer.allows_short_timeout = bool(message.seq & SHORT_TIMEOUT_FLAG)
        if not peer.allows_short_timeout:
            peer.full_timeout_until = context.now + context.settings.election_timeout
        context.send(node, HeartbeatResponse(context.boot, message.boot, message.seq))
        if message.digest == peer.led_by_peer.digest:
            peer.claim_mismatches = 0
            peer.claims_backoff = 0.0
            return
        peer.claim_mismatches += 1
        # A single mismatch is normal while a leadership change is in transit.
        if peer.claim_mismatches >= 2 and context.now >= peer.next_claims_request_at:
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
        if peer.last_acked_at >= 0:
            interval = min(context.now - peer.last_acked_at, settings.election_timeout)
            peer.ack_interval = max(peer.ack_interval, interval)
        timeout = settings.short_timeout if message.seq & SHORT_TIMEOUT_FLAG else settings.election_timeout
        for group_id, term, commit in peer.on_heartbeat_acked(message.seq, _LEASE_FRACTION * timeout):
            group = self._groups.get(group_id)
            progress = group.progress.get(node) if group is not None and group.term == term else None
            if progress is not None:
                progress.commit_index = max(progress.commit_index, commit)
        if context.now - peer.last_acked_at <= context.peer_timeout:
            peer.is_responding = True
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
        peer.last_heard_at, peer.is_alive = context.now, True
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
