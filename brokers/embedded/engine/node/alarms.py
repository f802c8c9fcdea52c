"""Resource alarms: all publishers are blocked while this node or a peer is low on memory or disk space.

They are the last resort. ``shares`` first restricts the largest owners.

Clients that only consume, acknowledge or delete are not blocked, so they can clear the alarm. See
``core/amqp/limits.py``.
"""

from __future__ import annotations

import gc
import logging
import os
from collections import deque
from typing import TYPE_CHECKING

from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.node.cluster.peers import REPLY
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.node.scheduler import Phase
from brokers.embedded.engine.node.site_guard import LAG_EXCEEDED
from brokers.system.allocator import trim_heap

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.limits import PublishFlowControl
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.listeners.direct_reply_to import DirectReplies
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.shares import Shares

DISK_RESERVE_FRACTION = 0.25
"""Fraction of the disk limit that even in-flight publishes and dead letters may not use."""
HYSTERESIS_FACTOR = 0.9
"""Hysteresis: an alarm clears only when the value is on the safe side of its limit by this factor."""
THROTTLE_ABOVE_BYTES = 16 << 20
"""Above this many uncommitted bytes, the virtual hosts with the most are throttled, without an alarm.

A larger backlog on a slow disk would add latency for all clients.
"""
RESUME_BELOW_BYTES = THROTTLE_ABOVE_BYTES // 2
COLLECT_INTERVAL_S = 10.0
"""Minimum time between full garbage collections while memory is over the limit. Each one stalls the event loop."""
RELEASE_DELAY_CHECKS = 10
"""The checks (about five seconds) that a virtual host's memory may take to be freed after its share has shrunk.

Closing connections, pending writes and a snapshot in progress still refer to a deleted virtual host's data.
"""
RESUME_BATCH_SIZE = 32
"""Maximum number of blocked connections to resume per tick. Each may have a full read (256 KiB) to process."""

NO_LEASE_ALARM_AFTER_S = 2.0
"""Publishers are blocked while the topology lease is expired, and get ``connection.blocked`` after this long."""

MEMORY = "memory"
DISK = "disk"
NO_LEASE = "this node cannot confirm its topology with a majority of the cluster"

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_log = logging.getLogger(__name__)


def resident_bytes() -> int:
    """Return the resident set size of this process."""
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * _PAGE_BYTES


class Alarms:
    """Monitors memory, disk space, uncommitted publishes and event loop delay."""

    def __init__(
        self,
        cluster: ClusterComponents,
        queues: Queues,
        flow: PublishFlowControl,
        shares: Shares,
        replies: DirectReplies,
    ) -> None:
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._lease = cluster.lease
        self._guard = cluster.guard
        self._queues = queues
        self._flow = flow
        self._shares = shares
        self._replies = replies
        shares.idle_bytes = resident_bytes()
        nodes = sum(1 for other in self._local.config.nodes if other.host == self._local.me.host)
        self._nodes_per_disk = nodes
        """The number of replicas of one message that may be written to the same disk."""
        limits = ResourceLimits.from_environment(nodes, self._replication.log.segment_bytes)
        self.memory_limit = queues.memory.limit_bytes
        self.disk_limit = limits.disk_free_bytes
        self.throttle_bytes = queues.memory.scale_buffer(THROTTLE_ABOVE_BYTES)
        self._resume_bytes = queues.memory.scale_buffer(RESUME_BELOW_BYTES)
        self._max_excess_bytes = limits.max_excess_bytes
        self._largest_vhost_samples: deque[int] = deque(maxlen=RELEASE_DELAY_CHECKS)
        queues.publish_backlog.window_bytes = 2 * self.throttle_bytes
        queues.publish_backlog.on_full = lambda vhost: flow.vhosts.setdefault(vhost, "")
        queues.publish_backlog.resume_bytes = self._resume_bytes
        queues.publish_backlog.on_drained = self._on_backlog_drained
        self._next_gc_at = 0.0
        self.active: frozenset[str] = frozenset()
        """The alarms of this node."""
        self._peer_alarms: dict[int, frozenset[str]] = {}
        self._disk_headroom: dict[int, float] = {}
        """Disk bytes available for in-flight publishes, by node."""
        self._lease_valid_at = 0.0
        self.blocked = ""
        """The reason why publishers are blocked. Empty if they are not blocked or only throttled."""
        self.congested_vhosts: dict[str, str] = {}
        """The virtual hosts that ``backpressure`` blocks, each with the reason."""
        self._cluster_alarms: frozenset[str] = frozenset()
        """The alarms of all live nodes, as of the last tick."""
        self.delay = 0.0
        """Moving average of the event loop delay, in seconds."""
        cluster.scheduler.on_tick(
            Phase.THROTTLE, self._record_loop_delay, self.tick, is_pending=self._needs_tick
        )
        cluster.scheduler.on_tick(Phase.SLOW_CHECKS, self.check)

    def _needs_tick(self) -> bool:
        load = self._queues.publish_backlog
        if self._flow.is_active or (load.proxies and load.size > self._resume_bytes) or load.allowance <= 0:
            return True
        return bool(self._replies.sending_vhosts or self.congested_vhosts or self._shares.blocked_vhosts)

    def _on_backlog_drained(self, vhost: str) -> None:
        """Resume throttled publishers now. A fast disk would otherwise be idle until the next tick."""
        if vhost in self._flow.vhosts:
            # The caller is still handling the commit, and a resumed connection publishes at once.
            self._scheduler.slice.defer(self.tick)
            self._scheduler.wake()

    def _record_loop_delay(self) -> None:
        self.delay += 0.05 * (max(0.0, self._scheduler.tick_delay) - self.delay)

    def on_peer_report(self, node: int, status: Node) -> None:
        """Record a peer's alarms and free disk space. An alarm on any node blocks publishers on all nodes."""
        self._peer_alarms[node] = frozenset(status.alarms)
        if status.disk_free is not None and status.disk_limit is not None:
            self._disk_headroom[node] = status.disk_free - DISK_RESERVE_FRACTION * status.disk_limit
        self.tick()

    def tick(self) -> None:
        """Block or unblock publishers. Called on every tick, for every report from a peer, and after a backlog."""
        reason = self._blocked_reason()
        if reason != self.blocked:
            self.blocked = reason
            _log.warning("publishers %s", f"blocked: {reason}" if reason else "unblocked")
        load = self._queues.publish_backlog
        peers = self._peers
        load.blocked = DISK in self._cluster_alarms
        backlogged = (node for node in peers.connections if peers.is_backlogged(node, REPLY))
        if all(map(self._replies.is_silent, backlogged)):  # The replies for a silent node are held instead.
            self._replies.sending_vhosts.clear()
        throttled = dict.fromkeys([*self._find_throttled(), *self._replies.sending_vhosts], "")
        self._flow.hold_vhosts(throttled | self.congested_vhosts | self._shares.blocked_vhosts)
        if self.blocked or load.allowance <= 0 or not self._lease.is_valid():
            self._flow.hold(self.blocked)
        else:
            self._flow.release(RESUME_BATCH_SIZE)
        self._flow.admit_messages()

    def _find_throttled(self) -> list[str]:
        """Return the virtual hosts to throttle: those with more than an equal share of an oversized backlog."""
        backlogs = self._queues.publish_backlog.vhosts.items()
        sizes = {
            name: item.size - item.exempt_bytes for name, item in backlogs if item.size > item.exempt_bytes
        }
        total = sum(sizes.values())
        return [
            name
            for name, size in sizes.items()
            if min(total, size * len(sizes))
            > (self._resume_bytes if name in self._flow.vhosts else self.throttle_bytes)
        ]

    def check(self) -> None:
        """Raise and clear this node's alarms. Called about twice a second."""
        log = self._replication.log
        alarms = set()
        limit = self.memory_limit * (HYSTERESIS_FACTOR if MEMORY in self.active else 1)
        # ``shares`` keeps the largest virtual host from growing, so its memory is no reason to block the others.
        self._largest_vhost_samples.append(self._shares.largest_vhost_bytes)
        limit += min(self._max_excess_bytes, max(self._largest_vhost_samples))
        memory = self._reclaim_memory(limit)
        free = log.free_bytes()
        if memory > limit:
            alarms.add(MEMORY)
        limit = self.disk_limit / (HYSTERESIS_FACTOR if DISK in self.active else 1)
        if free < limit or log.stats().full:
            alarms.add(DISK)
        for alarm in alarms - self.active:
            _log.error(
                "%s alarm: %d bytes used (limit %d), %d bytes of disk free (limit %d)",
                alarm,
                memory,
                self.memory_limit,
                free,
                self.disk_limit,
            )
        for alarm in self.active - alarms:
            _log.warning("%s alarm cleared", alarm)
        self.active = frozenset(alarms)
        # A peer's alarm counts, because the peer may use the same disk.
        log.set_disk_headroom(0 if DISK in self._cluster_alarms else free - self.disk_limit)
        self._disk_headroom[self._local.me.id] = free - DISK_RESERVE_FRACTION * self.disk_limit
        self._allocate_disk_headroom()
        disk_room = None if DISK in self._cluster_alarms else (free - self.disk_limit) // self._nodes_per_disk
        self._shares.set_memory_capacity(memory, has_alarm=MEMORY in alarms)
        self._shares.set_disk_capacity(disk_room, self.disk_limit // self._nodes_per_disk)
        self._shares.check()
        self.tick()

    def _reclaim_memory(self, alarm_bytes: float) -> int:
        """Free memory if it is low, and return the resident size.

        A result above the memory limit is measured with empty caches, so that a cache cannot raise an alarm.
        """
        memory = resident_bytes()
        if not self._queues.memory.adjust(memory):
            return memory
        if memory > alarm_bytes and self._scheduler.running_time() >= self._next_gc_at:
            # Closed connections leave reference cycles, and a node without traffic never collects them.
            self._next_gc_at = self._scheduler.running_time() + COLLECT_INTERVAL_S
            gc.collect()
        trim_heap()
        return min(memory, resident_bytes())

    def _allocate_disk_headroom(self) -> None:
        """Limit the bytes that this node's clients may publish, so that no node's disk fills up.

        Only half of the headroom is allocated, because the peers' reports predate the latest publishes.
        """
        headroom = self._shared_headroom()
        self._queues.allow(headroom / 2 / len(self._directory.live_nodes()), headroom)

    def _shared_headroom(self) -> float:
        live = self._directory.live_nodes()
        smallest = min((self._disk_headroom[node] for node in live if node in self._disk_headroom), default=0)
        return max(0.0, smallest / self._nodes_per_disk)

    def headroom_in_alarm(self) -> float:
        """Return the bytes that may still be written while publishers are blocked. 0 except in a disk alarm."""
        return self._shared_headroom() if self._cluster_alarms == {DISK} else 0.0

    def _blocked_reason(self) -> str:
        live = self._directory.live_nodes()
        cluster_alarms = self.active.union(*(a for node, a in self._peer_alarms.items() if node in live))
        self._cluster_alarms = cluster_alarms
        if cluster_alarms:
            return f"low on {' & '.join(sorted(cluster_alarms))}"
        if self._guard.is_lag_exceeded():
            return LAG_EXCEEDED
        if self._lease.is_valid() or not self._local.ready.is_set():
            self._lease_valid_at = self._scheduler.running_time()
        return (
            NO_LEASE
            if self._scheduler.running_time() - self._lease_valid_at >= NO_LEASE_ALARM_AFTER_S
            else ""
        )
