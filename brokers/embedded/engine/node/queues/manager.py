"""The queues as seen from this node: its local replicas, and a *proxy* for each queue that its clients use.

A proxy (``QueueProxy``) and the queue's leader exchange *queue protocol messages*, such as
publishes, deliveries and acks, which stay within the node if it leads the queue itself. A new leader announces
itself to every node with a ``Hello`` message.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from heapq import heappop, heappush
from time import monotonic
from typing import TYPE_CHECKING, Final, Protocol

from brokers.embedded.engine.control.rows import LeaderChange
from brokers.embedded.engine.core.accounting import NO_DELIVERIES, UNLIMITED
from brokers.embedded.engine.core.amqp.limits import LARGE_BYTES
from brokers.embedded.engine.core.client import ClientConsumer
from brokers.embedded.engine.core.formats import check_format
from brokers.embedded.engine.core.histograms import Measurements
from brokers.embedded.engine.core.memory import MemoryBudget
from brokers.embedded.engine.core.metadata.events import Reason
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.pacing import STEP_S, WorkList
from brokers.embedded.engine.core.peer_stream import Loopback
from brokers.embedded.engine.core.queue.deduplication import DeduplicationRule
from brokers.embedded.engine.core.queue.entries import EntryLost
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.codec import decode, encode
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import PublishBacklog, VhostBacklog
from brokers.embedded.engine.core.queue_protocol.recorder import encode_consumer_identity
from brokers.embedded.engine.core.raft.records import KIND_NOOP, Entry, Snapshot, UnreadableRecord
from brokers.embedded.engine.core.raft.types import Role, RoleChange
from brokers.embedded.engine.node.cluster.peers import DELIVERY, QUEUE
from brokers.embedded.engine.node.queues.fences import Fences, QueueFaultGuard, report_queue_fault
from brokers.embedded.engine.node.queues.leadership_checks import LeadershipChecks
from brokers.embedded.engine.node.queues.record import PolicyNames, QueueRecord
from brokers.embedded.engine.node.queues.replicas import (
    ENTRY_POOL_BYTES,
    RELOCATE_ABOVE_BYTES,
    TRANSIENT_TERM,
    DurableReplica,
    QueueReplica,
    TransientReplica,
)
from brokers.embedded.engine.node.queues.taps import ExchangeTaps
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.core.extensions import LeaderFactory, QueueExtension
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.listeners.revocation import Revocation


DELIVERY_SLICE_S: Final = 0.02
"""Deliveries that arrive later in an event loop iteration wait for the next one."""
GROWTH_CHECK_BYTES: Final = 1 << 20

_LEADER_MESSAGES: Final = frozenset(QueueLeader.handlers)
_log = logging.getLogger(__name__)


class QueueObserver(Protocol):
    """Handles the events of a queue that affect other queues, the metadata or the clients."""

    def on_dead_letters(self, leader: QueueLeader) -> None: ...

    def on_last_consumer_gone(self, group: int) -> None: ...

    def on_closed(self, group: int, reason: Reason) -> None: ...

    def on_proxy_lost(self, group: int) -> None: ...


class Queues:
    """Holds this node's queue replicas, and routes messages between clients and queue leaders."""

    observer: QueueObserver
    prepare_leader: LeaderFactory
    """Selects a new leader's class. This and the next attribute are set before the first queue is added."""

    def __init__(
        self,
        cluster: ClusterComponents,
        revocation: Revocation,
        memory: MemoryBudget,
        *,
        is_congested: Callable[[ClientConsumer], bool],
        unreachable_nodes: Callable[[], set[int]],
    ) -> None:
        self._metadata = cluster.metadata
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._clock = cluster.clock
        self._directory = cluster.directory
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._lease = cluster.lease
        self._guard = cluster.guard
        self._revocation = revocation
        self._origin = self._local.boot
        """The sender ID of new proxies."""
        self.clock = self._clock.now
        self.memory = memory
        self.entry_pool = memory.add_pool(ENTRY_POOL_BYTES)
        self.publish_backlog = PublishBacklog()
        self.restrictions: dict[int, str] = {}
        """Why the publishes to a queue must wait, by Raft group ID. See ``restrict``."""
        self.unmeasured: dict[int, None] = {}
        """The replicas whose size may have changed. ``Shares`` clears it."""
        self.traffic: defaultdict[tuple[int, int], int] = defaultdict(int)
        """The messages that the local leaders have accepted from each node. ``Balancer`` clears it."""
        self.hello_count = 0
        """Increases whenever a queue may have a new leader."""
        self.on_growth: Callable[[], object] = bool
        """Called whenever this node's leaders have proposed ``GROWTH_CHECK_BYTES``."""
        self.extensions: list[QueueExtension] = []
        self._proposed_bytes = 0
        self._delivery_deadline = 0.0
        """0 until the first delivery of an event loop iteration."""
        self.measurements = Measurements(time.monotonic)
        self.fences = Fences(self._local.me.id, self._on_fault)
        self.replicas: dict[int, QueueReplica] = {}
        self.exchange_taps = ExchangeTaps()
        self.proxies: dict[int, QueueProxy] = {}
        self._copying_proxies: dict[int, QueueProxy] = {}
        """The proxies that can hold publishes outside of batches."""
        self._records: defaultdict[int, QueueRecord] = defaultdict(QueueRecord)
        """By Raft group ID. Read it with ``get`` if the queue may be deleted, so that no record is left behind."""
        self.on_hello: dict[int, Callable[[int, int], object]] = {}
        """Callbacks that wait for the (node, term) of a group's next leader."""
        self._me = self._local.me.id
        self._wake = self._scheduler.wake
        self._is_congested = is_congested
        self._unreachable_nodes = unreachable_nodes
        self.stale_stats: set[int] = set()
        """Queues, led by this node now or until recently, whose statistics may have changed.

        ``QueueRows`` clears it.
        """
        self.changed_groups: set[int] = set()
        """Queues whose existence, settings, local replica or leader has changed. ``ClusterRows`` clears it."""
        self.unsnapshotted: OrderedDict[int, float] = OrderedDict()
        """The replicas that have applied entries since their last snapshot, with the loop time of the first,
        oldest first.

        Taking a snapshot removes the group.
        """
        self._timers: list[tuple[int, int]] = []
        """A heap of (due time in ``clock`` milliseconds, group)."""
        self._suspicion_count = 0
        """The value of ``MultiRaft.suspicion_count`` in this event loop iteration."""
        self._leadership_checks = LeadershipChecks(self.schedule_group)
        self._slice_deadline = 0.0
        """The end of the time slice of the leader that is running (``monotonic``)."""
        self._inbox: WorkList[tuple[QueueProxy | None, m.Message]] = WorkList(
            monotonic, lambda item: self._vhost_of(item[1].group)
        )
        """The messages that this node has sent to itself, each with the proxy that has counted it as pending."""
        self._loopback = Loopback()
        """Large publish batches for local leaders, and the messages that must follow them."""
        self._is_loopback_busy = False
        # The rest are work lists, so that no turn or tick has to scan all queues.
        self._dirty_proxies: WorkList[QueueProxy] = WorkList(
            monotonic, lambda proxy: self._vhost_of(proxy.group)
        )
        self._proxies_with_delayed_acks: list[QueueProxy] = []
        self._proxies_with_held_deliveries: WorkList[QueueProxy] = WorkList(
            monotonic, lambda proxy: self._vhost_of(proxy.group)
        )
        self.has_held_deliveries = False
        """True if ``_proxies_with_held_deliveries`` is not empty. It saves a call in every turn."""
        self._proxies_awaiting_admission: list[QueueProxy] = []
        self._dirty_replicas: WorkList[QueueReplica] = WorkList(
            monotonic, lambda replica: self._vhost_of(replica.group)
        )
        self._deferred_hellos: dict[int, set[int]] = {}
        """New exclusive queues on this node that are not announced to all peers yet, with the peers that asked."""
        self._due_hellos: list[int] = []
        """The keys of ``_deferred_hellos`` at the previous tick."""
        self._awaiting_metadata: set[int] = set()
        """Queues whose leader waits for current settings, or for current bindings to route its dead letters."""
        self._held: set[int] = set()
        """Queues whose leader must run again once this site is sure that the standby has not taken over."""
        self._suspended: set[int] = set()
        """Groups whose leader was stopped, but which this node may still lead, as after a failed leadership
        transfer.
        """
        self._awaiting_resume: set[int] = set()
        """Groups whose local leader waits for nodes to report the unacked messages of their consumers."""
        self._throttled_by_peer: dict[int, set[int]] = {}
        """The local groups that have more to deliver, by backlogged peer."""
        self.max_delivery_bytes: dict[tuple[int, str], int] = {}
        """The peers' values of ``VhostUsage.max_delivery_bytes``, by node and virtual host."""
        cluster.scheduler.add_work_source(self.has_work)
        cluster.scheduler.on_tick(
            Phase.QUEUES,
            self.send_deferred_hellos,
            self.resume_suspended,
            self.resume_throttled,
            self.stop_awaiting_unreachable_nodes,
            self.release_acks,
            self.fire_timers,
            self.retry_admission,
            lambda: self._leadership_checks.tick(self._suspicion_count),
        )

    def leader_of(self, group: int) -> int:
        """Return the node of the queue's latest leader that announced itself, or 0. It may be unreachable."""
        record = self._records.get(group)
        return 0 if record is None else record.leader

    def term_of(self, group: int) -> int:
        """Return the term of the queue's latest leader that announced itself, or 0."""
        record = self._records.get(group)
        return 0 if record is None else record.term

    def _vhost_of(self, group: int) -> str:
        record = self._records.get(group)
        return "" if record is None else record.vhost

    def policies_of(self, group: int) -> PolicyNames:
        record = self._records.get(group)
        return (None, None) if record is None else record.policies

    # -- proxies ----------------------------------------------------------------------------------------

    def proxy(self, info: QueueInfo) -> QueueProxy:
        """Return this node's proxy of a queue, creating it if necessary."""
        proxy = self.proxies.get(info.group)
        if proxy is None:
            proxy = QueueProxy(
                info.group,
                info.name,
                self._origin,
                self.get_backlog(info.vhost),
                send=self.send,
                mark=self.schedule_flush,
                congested=self._is_congested,
                identify=encode_consumer_identity,
                admit=self._admit_delivery,
                is_out_of_time=self._is_delivery_time_over,
                schedule_acks=self._proxies_with_delayed_acks.append,
                measurements=self.measurements,
            )
            self.proxies[info.group] = proxy
            proxy.publishes.is_durable = info.home is None
            proxy.publishes.restriction = self.restrictions.get(info.group, "")
            for extension in self.extensions:
                extension.on_proxy_created(info, proxy)
            if proxy.publishes.copier is not None:
                self._copying_proxies[info.group] = proxy
            if (settings := self.settings(info.group)) is not None:
                proxy.configure(settings)
            leader = self.leader_of(info.group)
            if leader == self._me or leader in self._peers.connections:
                proxy.leader, proxy.term = leader, self.term_of(info.group)
        return proxy

    def get_backlog(self, vhost: str) -> VhostBacklog:
        return self.publish_backlog.get_vhost(self.memory.account.get_usage(vhost))

    def restrict(self, restrictions: dict[int, str]) -> None:
        """Hold back this node's publishes to the queues in ``restrictions``, and resume all others."""
        previous, self.restrictions = self.restrictions, restrictions
        for group in previous | restrictions:
            proxy = self.proxies.get(group)
            if proxy is not None and proxy.publishes.restriction != restrictions.get(group, ""):
                proxy.publishes.restriction = restrictions.get(group, "")
                proxy.schedule_flush()

    def _admit_delivery(self, consumer: ClientConsumer) -> bool:
        if not self._guard.is_active() and consumer.channel.connection.vhost not in LOCAL_VHOSTS:
            return False
        # Without a lease, this node may have missed a revocation that was reported as done.
        return self._lease.is_current() and self._revocation.admit_delivery(consumer)

    def restart_delivery_slice(self) -> None:
        self._delivery_deadline = 0.0

    def _is_delivery_time_over(self) -> bool:
        now = monotonic()
        if not self._delivery_deadline:
            self._delivery_deadline = now + DELIVERY_SLICE_S
        return now >= self._delivery_deadline

    def resume_deliveries(self) -> None:
        """Send the deliveries that were held back. Call it in a turn if ``has_held_deliveries``.

        They have their own slice, because publishes would otherwise outrun them on an overloaded node.
        """
        waiting = self._proxies_with_held_deliveries
        self.restart_delivery_slice()
        while waiting:
            for proxy in waiting.take():
                is_admitted = False
                with QueueFaultGuard(proxy.group, self._on_proxy_fault):
                    is_admitted = proxy.resume_deliveries()
                if proxy.held_messages:
                    (waiting.items if is_admitted else self._proxies_awaiting_admission).append(proxy)
            if self._is_delivery_time_over():
                break
        self.has_held_deliveries = bool(waiting)

    @property
    def has_waiting_proxies(self) -> bool:
        """True if a proxy holds deliveries back, for lack of time or for a permission check."""
        return self.has_held_deliveries or bool(self._proxies_awaiting_admission)

    def retry_admission(self) -> None:
        """Let the next turn retry the deliveries that wait for a permission check. Called on every tick."""
        if self._proxies_awaiting_admission:
            self._proxies_with_held_deliveries.items.extend(self._proxies_awaiting_admission)
            self._proxies_awaiting_admission.clear()
            self.has_held_deliveries = True

    def release_acks(self) -> None:
        """Send the acks that the proxies have delayed. Called on every tick."""
        for proxy in self._proxies_with_delayed_acks:
            proxy.settlements.release_acks()
        self._proxies_with_delayed_acks.clear()

    def schedule_flush(self, proxy: QueueProxy) -> None:
        """Send the proxy's pending client requests to the queue's leader in the next event loop iteration."""
        self._dirty_proxies.items.append(proxy)
        self._wake()

    def send(self, node: int, message: m.Message) -> None:
        """Send a queue protocol message (publish, delivery, ack, ...) to ``node``, which may be this node.

        Order is preserved per queue.
        """
        if node != self._me:
            if self._peers.is_upgrading:
                check_format(message, self._peers.format)
            channel = QUEUE if type(message) in _LEADER_MESSAGES else DELIVERY
            self._peers.send(node, channel, encode(message), message.group)
            return
        if (isinstance(message, m.Publish) and message.rest) or (
            self._is_loopback_busy
            and type(message) in _LEADER_MESSAGES
            and self._loopback.is_lane_blocked(message.group)
        ):
            self._loopback.put(encode(message), message.group)
            self._is_loopback_busy = True
        else:
            proxy = None if type(message) in _LEADER_MESSAGES else self.proxies.get(message.group)
            if proxy is not None:
                proxy.count_pending(message, 1)
            self._inbox.items.append((proxy, message))
        self._wake()

    def receive(self, node: int, frame: bytes, rest: bytes) -> None:
        """Handle a peer's frame of queue protocol messages (publish, delivery, ack, ...).

        Raise ``ValueError`` if it is malformed.
        """
        for message in decode(frame, rest):
            self._dispatch(node, message)

    def _dispatch(self, node: int, message: m.Message) -> None:
        group = message.group
        if type(message) in _LEADER_MESSAGES:
            replica = self.replicas.get(group)
            if replica is not None and (leader := replica.leader) is not None:
                announced_to = self._deferred_hellos.get(group)
                if announced_to is not None and node != self._me and node not in announced_to:
                    announced_to.add(node)
                    self._send_hellos(group, [node])  # The peer resends this message after the handshake.
                if self.has_outdated_settings(group):
                    leader.defer(node, message)
                    self.schedule_leader(replica)
                    return
                try:
                    leader.receive(node, message)
                except Exception as error:
                    report_queue_fault(group, error, self._on_fault)
                self.schedule_leader(replica, needs_pump=leader.needs_pump_after(message))
            return
        if isinstance(message, m.Hello):
            announced = self._records[group]
            if message.term < announced.term:
                return  # The sender does not know yet that it was deposed.
            # Drop the frames queued for the previous leader. The proxy resends them to the new one.
            if announced.leader:
                self._peers.drop(announced.leader, QUEUE, group)
            announced.leader, announced.term = node, message.term
            self.hello_count += 1
            self.fences.on_leader_hello(node, group)
            self.changed_groups.add(group)
            self._replication.multi.deprioritize(group)
            if group in self.on_hello:
                self.on_hello[group](node, message.term)
            announced.is_unannounced = False
        elif (record := self._records.get(group)) is None or record.is_unannounced or record.leader != node:
            # Until it announces itself, a leader may still be answering this node's previous process.
            return
        proxy = self.proxies.get(group)
        if proxy is not None:
            was_holding = bool(proxy.held_messages)
            try:
                proxy.receive(node, message)
            except Exception as error:
                report_queue_fault(group, error, self._on_proxy_fault)
            if proxy.held_messages and not was_holding:
                self._proxies_with_held_deliveries.items.append(proxy)
                self.has_held_deliveries = True
                self._wake()
        elif isinstance(message, m.Hello):
            self.send(node, m.Resuming(group, message.number))
            self.send(node, m.Resumed(group, message.term))

    # -- replicas ----------------------------------------------------------------------------------------

    def add_replica(self, group: int, state: QueueState) -> None:
        """Add a durable replica of ``group`` whose log continues from ``state``."""
        self.replicas[group] = DurableReplica(
            group, state, self.clock, self._replication.log, self._replication, self.entry_pool
        )
        self._track_message_groups(self.replicas[group])
        self.changed_groups.add(group)
        self.unmeasured[group] = None

    def _track_message_groups(self, replica: QueueReplica) -> None:
        """Make a replica index its messages by the queue's group header. Followers do too, for a fast failover."""
        settings = self.settings(replica.group)
        replica.state.group_by(None if settings is None else settings.group_header)
        if replica.state.groups is not None:
            self.schedule_leader(replica)

    def add_transient(self, info: QueueInfo) -> None:
        """Add a transient queue and start its leader."""
        replica = TransientReplica(
            info.group,
            info.arguments,
            self.clock,
            self.entry_pool,
            self.memory.scale_buffer(RELOCATE_ABOVE_BYTES),
        )
        self.replicas[info.group] = replica
        if info.exclusive is not None:
            # No peer can have a consumer to report, so the declaration need not pay for the handshakes.
            self._deferred_hellos[info.group] = set()
        with self.fences.guard(info.group):
            self._start_leader(replica)

    def send_deferred_hellos(self) -> None:
        """Announce the new exclusive queues that have existed for a whole tick. Called on every tick."""
        for group in self._due_hellos:
            announced_to = self._deferred_hellos.pop(group)
            self._send_hellos(group, [node for node in self._peers.connections if node not in announced_to])
        self._due_hellos = list(self._deferred_hellos)

    def _send_hellos(self, group: int, nodes: list[int]) -> None:
        replica = self.replicas.get(group)
        if replica is not None and replica.leader is not None:
            with self.fences.guard(group):
                for node in nodes:
                    replica.leader.start_handshake(node)
            self.schedule_leader(replica)

    def announce(self, info: QueueInfo) -> None:
        """Register a new queue. The leader of a transient queue is known at once: it is the node that stores it."""
        self.changed_groups.add(info.group)
        record = self._records[info.group]
        record.vhost = info.vhost
        if info.home is not None and info.home != self._me:
            if not record.leader:
                record.is_unannounced = True
            record.leader, record.term = info.home, TRANSIENT_TERM

    def schedule_group(self, group: int) -> None:
        """Run the leader of the queue ``group`` in the next event loop iteration, if it is on this node."""
        replica = self.replicas.get(group)
        if replica is not None and replica.leader is not None:
            self.schedule_leader(replica)

    def invalidate_settings(self, group: int) -> None:
        """Mark a queue's settings as outdated until the next ``configure``."""
        self._records[group].is_outdated = True

    def configure(self, group: int, settings: QueueSettings, policies: PolicyNames) -> None:
        """Apply the settings that this node's metadata gives a queue."""
        record = self._records[group]
        previous = record.settings or settings
        record.settings, record.policies, record.is_outdated = settings, policies, False
        self.changed_groups.add(group)  # A queue without a leader shows its policy too.
        proxy = self.proxies.get(group)
        if proxy is not None:
            proxy.configure(settings)
        replica = self.replicas.get(group)
        if replica is not None:
            self._track_message_groups(replica)
        retains_less = (
            settings.retention_bytes < previous.retention_bytes or settings.retention < previous.retention
        )
        if retains_less and isinstance(replica, DurableReplica):
            # Only a snapshot releases history, and an idle queue has no other reason for one.
            replica.has_expired_history = True
            self.unsnapshotted.setdefault(group, self._scheduler.now())
        if replica is not None and replica.leader is not None:
            with self.fences.guard(group):
                replica.leader.limits.configure(settings)
            self.schedule_leader(replica)

    def settings(self, group: int) -> QueueSettings | None:
        """Return a queue's last known settings, or None. Only report them: they may be outdated."""
        record = self._records.get(group)
        return None if record is None else record.settings

    def current_settings(self, group: int) -> QueueSettings | None:
        """Return a queue's settings if they reflect every acknowledged metadata change, or else None.

        While this returns None, the queue's leader is not started, receives nothing and does not run, and no
        history or replica of the queue is removed. See docs/decisions/0107-current-settings.md.
        """
        return None if self.has_outdated_settings(group) else self.settings(group)

    def has_outdated_settings(self, group: int) -> bool:
        """Return whether an acknowledged metadata change may be missing from a queue's settings."""
        record = self._records.get(group)
        return (record is not None and record.is_outdated) or not self._lease.is_current()

    def close(self, group: int, reason: Reason) -> None:
        """Close a queue that this node leads, so that it accepts nothing more and is deleted."""
        replica = self.replicas.get(group)
        if replica is not None and replica.leader is not None:
            replica.leader.commands.close(reason)
            self.schedule_leader(replica)

    def drop_replica(self, group: int) -> None:
        """Remove this node's replica of a queue. Local clients continue to use the other replicas."""
        self._mark_changed(group)
        self.fences.unfence(group)
        if (record := self._records.get(group)) is not None:
            record.is_awaiting_start = False
        replica = self.replicas.pop(group, None)
        if replica is not None:
            replica.retire()

    def remove(self, info: QueueInfo, reason: Reason) -> list[ClientConsumer]:
        """Remove a deleted queue. Return its local consumers, which must be canceled."""
        group = info.group
        self.drop_replica(group)
        self._records.pop(group, None)
        self._suspended.discard(group)
        self._copying_proxies.pop(group, None)
        proxy = self.proxies.pop(group, None)
        # A message for a queue that ended with its consumers counts as delivered, unless the queue's node was lost.
        lost = reason is Reason.NODE_GONE or (not info.auto_delete and info.exclusive is None)
        return proxy.on_queue_closed(lost) if proxy is not None else []

    def restart(self, groups: Iterable[int]) -> list[ClientConsumer]:
        """Restart the leaders and end the proxies of queues that have become read-only or writable.

        Return the local consumers, which must be canceled.
        """
        # A queue ignores batch numbers that it has seen, also if it learned them from the other site.
        self._origin = secrets.randbits(63)
        consumers = []
        for group in groups:
            if (replica := self.replicas.get(group)) is not None and replica.leader is not None:
                self.suspend(replica)
            if (proxy := self.proxies.pop(group, None)) is not None:
                consumers += proxy.on_queue_closed()
        return consumers

    def _mark_changed(self, group: int) -> None:
        """Mark a queue's statistics as outdated, because this node may no longer lead it."""
        self.changed_groups.add(group)
        self.stale_stats.add(group)
        self.unmeasured[group] = None

    def confirm_leadership(self, replica: QueueReplica) -> bool:
        """Return whether this node's leadership is confirmed. If it is not, start a confirmation."""
        if replica.leader is None or replica.leader.confirm_leadership(self._replication.suspicion_count()):
            return replica.leader is not None
        self.schedule_leader(replica)
        return False

    def can_route(self) -> bool:
        """Return whether this node may forward stored messages. Its bindings must be known to be current.

        A node that is shutting down could not remove them afterward. Such nodes can pass a leadership back and
        forth, and each new leader would forward the same messages again. The same holds for a site in a switchover.
        """
        is_stopping = self._local.draining or self._guard.site.role == "draining"
        return self._lease.is_valid() and not is_stopping and not self._guard.is_lag_exceeded()

    def is_held(self, group: int) -> bool:
        """Return whether a leader must wait because the standby may have taken over. It then runs later."""
        if not self._guard.is_held() or self._vhost_of(group) in LOCAL_VHOSTS:
            return False
        leader = replica.leader if (replica := self.replicas.get(group)) else None
        if leader is not None and not self._guard.is_lag_exceeded() and leader.is_in_use():
            self._held.discard(group)
            return False
        self._held.add(group)
        return True

    def schedule_leader(self, replica: QueueReplica, *, needs_pump: bool = True) -> None:
        """Run the replica's leader in the next event loop iteration. Without ``needs_pump``, it only proposes."""
        replica.needs_pump |= needs_pump
        self.stale_stats.add(replica.group)
        if not replica.dirty:
            replica.dirty = True
            self._dirty_replicas.items.append(replica)
            self._wake()

    def _start_leader(self, replica: QueueReplica) -> None:
        if replica.group in self.fences.local:
            return
        settings = self.current_settings(replica.group)
        self._records[replica.group].is_awaiting_start = settings is None
        if settings is None:
            self._awaiting_metadata.add(replica.group)
            return
        info = self._metadata.state.by_group.get(replica.group)
        leader_type, payloads = self.prepare_leader(info, replica.state)
        for payload in payloads:
            replica.propose(payload)
        if payloads:
            self._suspended.add(replica.group)  # The leader starts when those entries are applied.
            return
        announced_to = self._deferred_hellos.get(replica.group)
        peers = [node for node in self._peers.connections if announced_to is None or node in announced_to]
        leader = replica.become_leader(leader_type, replica.term, [self._me, *peers], settings)
        leader.publishes.exchange_deduplication = partial(self._deduplication_rules, replica.group)
        leader.publishes.traffic = self.traffic
        leader.publishes.is_held = partial(self.is_held, replica.group)
        leader.attachments.unreported_nodes = self._unreachable_nodes()
        leader.compactor.try_reserve = self.publish_backlog.try_reserve
        leader.dispatcher.consumers.can_send_to = partial(
            self._can_deliver_to, replica, info.vhost if info else ""
        )
        leader.dispatcher.is_out_of_time = self._is_slice_over
        if info is not None:
            for extension in self.extensions:
                extension.on_leader_started(info, leader)
        self._awaiting_resume.add(replica.group)
        self.changed_groups.add(replica.group)
        self.unmeasured[replica.group] = None
        self.schedule_leader(replica)

    def _deduplication_rules(self, group: int) -> Mapping[str, DeduplicationRule]:
        return self._metadata.state.deduplication_rules(group)

    def _is_slice_over(self) -> bool:
        return monotonic() >= self._slice_deadline

    def _can_deliver_to(self, replica: QueueReplica, vhost: str, node: int) -> bool:
        """Return whether ``node`` can accept more deliveries. If not, the queue resumes delivering when it can."""
        state = replica.state
        # A consumer's window admits one message of any size, so many consumers could exhaust the memory.
        is_large = state.bytes > LARGE_BYTES * state.messages
        max_bytes = UNLIMITED
        if node == self._me:
            usage = self.memory.account.get_usage(vhost)
            if is_large or usage.has_too_many_pending_deliveries:
                max_bytes = usage.max_delivery_bytes
        elif self.max_delivery_bytes:
            max_bytes = self.max_delivery_bytes.get((node, vhost), UNLIMITED)
        is_full = max_bytes == NO_DELIVERIES or (is_large and state.bytes > state.messages * max_bytes)
        if not is_full and (node == self._me or not self._peers.is_backlogged(node, DELIVERY)):
            return True
        self._throttled_by_peer.setdefault(node, set()).add(replica.group)
        return False

    def resume_throttled(self) -> None:
        """Resume deliveries to the peers whose backlog has drained."""
        for node in [
            node for node in self._throttled_by_peer if not self._peers.is_backlogged(node, DELIVERY)
        ]:
            for group in self._throttled_by_peer.pop(node):
                replica = self.replicas.get(group)
                if replica is not None and replica.leader is not None:
                    replica.leader.dispatcher.consumers.resume()
                    self.schedule_leader(replica)

    # -- consensus ------------------------------------------------------------------------------------

    def on_role(self, change: RoleChange, now: float) -> None:
        """Handle a change of this node's Raft role in a group."""
        replica = self.replicas.get(change.group)
        if replica is None:
            return
        if change.role is Role.LEADER:
            replica.term, replica.suspicion_count = change.term, self._replication.suspicion_count()
            return
        self._suspended.discard(change.group)
        record = self._records[change.group]
        record.is_awaiting_start = False
        self._mark_changed(change.group)
        if replica.leader is not None:
            replica.retire()
            proxy = self.proxies.get(change.group)
            if proxy is not None:
                proxy.leader_lost(self._me)
        if change.leader:
            record.has_followed_leader, record.election_started_at = True, None
            return
        proxy = self.proxies.get(change.group)
        if proxy is not None and proxy.in_use:
            self._replication.multi.prioritize(change.group)
        if record.has_followed_leader and record.election_started_at is None:
            record.election_started_at = now

    def on_entries(
        self, group: int, entries: list[Entry], now: float, last_contact: Callable[[int], float]
    ) -> None:
        """Apply committed entries, and start the leader once the no-op of its term is applied."""
        replica = self.replicas.get(group)
        if not isinstance(replica, DurableReplica):
            return
        multi = self._replication.multi
        self.unmeasured[group] = None
        if group not in self.unsnapshotted:
            self.unsnapshotted[group] = now
        for entry in entries:
            if group in self.fences.local and not self.fences.can_apply(group):
                return
            try:
                replica.apply_entry(entry)
                if entry.kind == KIND_NOOP and entry.term == replica.term and multi.is_leader(group):
                    self._record_failover(replica, now, last_contact)
                    self._start_leader(replica)
            except Exception as error:
                report_queue_fault(group, error, self._on_fault)
        if replica.leader is not None:
            try:
                replica.leader.publishes.send_confirms()
                for node, message in replica.leader.outbox.take():
                    self.send(node, message)
            except Exception as error:
                report_queue_fault(group, error, self._on_fault)
            self.schedule_leader(replica)

    def _record_failover(
        self, replica: QueueReplica, now: float, last_contact: Callable[[int], float]
    ) -> None:
        record = self._records[replica.group]
        node = record.leader
        if node in (0, self._me):
            return
        since, reason = last_contact(node), "crash"
        if node in self._peers.connections:
            since = now if record.election_started_at is None else record.election_started_at
            reason = "transfer"
        replica.failover = LeaderChange(
            self.clock() / 1000,
            self._directory.node_name(node),
            self._directory.node_name(self._me),
            round(max(0.0, now - since) * 1000, 1),
            reason,
        )

    def on_installed(self, snapshot: Snapshot) -> None:
        """Replace a replica's state with a snapshot."""
        replica = self.replicas.get(snapshot.group)
        if isinstance(replica, DurableReplica):
            self.fences.unfence(snapshot.group)
            with self.fences.guard(snapshot.group):
                replica.restore(snapshot)
                self.unmeasured[snapshot.group] = None
                self._track_message_groups(replica)

    # -- peers ----------------------------------------------------------------------------------------

    def peer_up(self, node: int) -> None:
        """Announce the leaders on this node to a newly connected peer."""
        for replica, leader in self.local_leaders():
            with self.fences.guard(replica.group):
                leader.start_handshake(node)
            self._awaiting_resume.add(replica.group)
            self.schedule_leader(replica)

    def peer_down(self, node: int, *, is_rerouted: bool = False) -> None:
        """Handle a peer's disconnect.

        If ``is_rerouted`` (already reconnected), its consumers keep their messages.
        """
        for replica, leader in () if is_rerouted else self.local_leaders():
            with self.fences.guard(replica.group):
                leader.node_down(node)
            self.schedule_leader(replica)
        for proxy in self.proxies.values():
            proxy.leader_lost(node)

    def peer_lost(self, node: int) -> None:
        """Stop waiting for the consumers of a node that has been unreachable for too long."""
        for replica, leader in self.local_leaders():
            with self.fences.guard(replica.group):
                leader.node_lost(node)
            self.schedule_leader(replica)

    def local_leaders(self) -> Iterator[tuple[QueueReplica, QueueLeader]]:
        """Yield each replica that this node leads, with its leader."""
        for replica in list(self.replicas.values()):
            if replica.leader:
                yield replica, replica.leader

    # -- processing -----------------------------------------------------------------------------------

    def flush_proxies(self) -> None:
        """Send the clients' pending publishes and acks to the queue leaders, for one time slice per loop iteration.

        A message from ``basic.get`` with no-ack is removed from its queue in the next iteration, so the client
        receives it before Raft starts working on the removal.
        """
        for proxy in self._dirty_proxies.take():
            try:
                proxy.flush()
            except Exception as error:
                report_queue_fault(proxy.group, error, self._on_proxy_fault)
            if proxy.leader is None and proxy.in_use:
                self._replication.multi.prioritize(proxy.group)

    def allow(self, allowance: float, max_allowance: float) -> None:
        """Set how many bytes clients may publish given the free disk space, and retry waiting publishes.

        See ``PublishBacklog.allow``.
        """
        self.publish_backlog.allow(allowance, max_allowance)
        self.retry_publishes()

    def retry_publishes(self) -> None:
        for proxy in (*self.publish_backlog.proxies, *self._copying_proxies.values()):
            if proxy.publishes.has_unsent_batches and self.proxies.get(proxy.group) is proxy:
                self.schedule_flush(proxy)

    def has_work(self) -> bool:
        """Return whether ``turn``, ``flush_proxies`` or ``resume_deliveries`` has something to do."""
        has_messages = self._inbox or self._is_loopback_busy or self.has_held_deliveries
        return bool(has_messages or self._dirty_replicas or self._dirty_proxies)

    def dispatch_local(self) -> None:
        """Pass on the messages between this node's proxies and its own leaders, for one time slice."""
        if self._inbox:
            for proxy, message in self._inbox.take():
                if proxy is not None:
                    proxy.count_pending(message, -1)
                self._dispatch(self._me, message)

    def turn(self) -> bool:
        """Deliver the queue messages sent within this node, and run the scheduled leaders.

        Return whether there was work.
        """
        if not (self._inbox or self._dirty_replicas or self._is_loopback_busy):
            return False
        self.dispatch_local()
        # A large batch must not overtake the messages that were sent before it.
        if self._is_loopback_busy and not self._inbox:
            for frame, rest in self._loopback.pump():
                self.receive(self._me, frame, rest)
            self._is_loopback_busy = bool(self._loopback)
        if self._dirty_replicas:
            self._run_leaders()
            if self._proposed_bytes >= GROWTH_CHECK_BYTES:
                self._proposed_bytes = 0
                self.on_growth()
        return True

    def _run_leaders(self) -> None:
        self._suspicion_count = self._replication.suspicion_count()
        now = self.clock()
        for replica in self._dirty_replicas.take():
            replica.dirty = False
            self._slice_deadline = monotonic() + STEP_S
            try:
                self._run_leader(replica, now)
                if (
                    replica.state.groups is not None
                    and self.replicas.get(replica.group) is replica
                    and replica.group not in self.fences.local
                    and replica.index_groups(self._is_slice_over)
                ):
                    self.schedule_leader(replica)
            except Exception as error:
                report_queue_fault(replica.group, error, self._on_fault)
            if monotonic() > self._slice_deadline:
                self._scheduler.slice.record(
                    self._slice_deadline - STEP_S, "a queue", self._vhost_of(replica.group)
                )

    def _pump(self, replica: QueueReplica, leader: QueueLeader, now: int) -> bool:
        """Let a leader deliver messages and publish dead letters. Return whether work remains."""
        has_more = leader.pump(now, self._suspicion_count)
        if leader.limits.has_dead_letters and not self.is_held(replica.group):
            if not self.can_route():
                self._awaiting_metadata.add(replica.group)
            elif leader.leadership.is_confirmed:
                self.observer.on_dead_letters(leader)
                has_more |= leader.limits.has_dead_letters
        return has_more

    def _run_leader(self, replica: QueueReplica, now: int) -> None:
        leader = replica.leader
        if leader is None:
            record = self._records.get(replica.group)
            if (
                record is not None
                and record.is_awaiting_start
                and self.replicas.get(replica.group) is replica
            ):
                record.is_awaiting_start = False
                self._suspended.add(replica.group)
                self._resume(replica)
            return
        if self.has_outdated_settings(replica.group):
            self._awaiting_metadata.add(replica.group)
            return
        needs_pump, replica.needs_pump = replica.needs_pump, False
        leader.leadership.suspicion_count = self._suspicion_count
        has_more = needs_pump and self._pump(replica, leader, now)
        if leader.leadership.is_requested and isinstance(replica, DurableReplica):
            self._leadership_checks.admit(leader.leadership, replica.group, self._vhost_of(replica.group))
        for payload, answers in leader.take_proposals(now):
            index = replica.propose(payload)
            if index is None:
                self.suspend(replica)
                return
            leader.proposed(index, answers)
            self._proposed_bytes += len(payload)
        if isinstance(replica, TransientReplica) and replica.commit():
            self.unmeasured[replica.group] = None
            has_more = True
        for node, message in leader.outbox.take():
            self.send(node, message)
        if leader.attachments.last_consumer_left:
            leader.attachments.last_consumer_left = False
            self.observer.on_last_consumer_gone(replica.group)
        if leader.delete_reason and (reason := leader.take_delete_reason(now)) is not None:
            self.observer.on_closed(replica.group, reason)
        if (due := leader.due) < NEVER and due < self._records[replica.group].next_due:
            self._records[replica.group].next_due = due
            heappush(self._timers, (due, replica.group))
        if has_more:
            self.schedule_leader(replica)

    def _on_fault(self, group: int, error: Exception) -> None:
        """Handle an exception in a queue: restart its leader, or take the replica out of service.

        See ``fences``.
        """
        replica = self.replicas.get(group)
        applying = replica is not None and replica.is_applying
        if replica is not None and isinstance(error, UnreadableRecord):
            self.suspend(replica)  # ``repairs`` repairs the record or fences the replica.
            return
        if applying and isinstance(error, EntryLost):
            _log.warning("the replica of %s needs a snapshot: %s", self._directory.queue_name(group), error)
            self.fence(group, error, is_replaceable=True)
            return
        if applying or not self.fences.record_leader_fault(group):
            consequence = (
                "is fenced on this node until the node restarts (its replica only stores entries and votes)"
            )
            self.fence(group, error)
        else:
            consequence = "is restarting its leader"
            if replica is not None:
                self.suspend(replica)
        _log.error(
            "%s %s, because its code raised an unexpected exception: %r",
            self._directory.queue_name(group),
            consequence,
            error,
            exc_info=error,
        )

    def fence(self, group: int, error: Exception, *, is_replaceable: bool = False) -> None:
        """Fence this node's replica because of ``error``. It continues only to store entries and vote."""
        self.fences.fence(group, f"{type(error).__name__}: {error}", is_replaceable=is_replaceable)
        replica = self.replicas.get(group)
        if replica is not None:
            self.suspend(replica)

    def fence_for_damage(self, group: int, description: str, *, is_replaceable: bool) -> None:
        """Fence this node's replica until ``lift_damage_fence``, unless it is fenced for another reason."""
        if self.fences.can_apply(group) and self.fences.local.get(group) != description:
            self.fences.fence(group, description, is_damage=True, is_replaceable=is_replaceable)
            self.suspend(self.replicas[group])

    def lift_damage_fence(self, group: int) -> None:
        if group in self.fences.damaged:
            self.fences.unfence(group)
            self.suspend(self.replicas[group])  # The leader starts again if this node leads the group.

    def resume_after_repair(self, group: int) -> None:
        """Continue the deliveries and the indexing that a damaged record has interrupted."""
        if group in self.replicas:
            self.schedule_leader(self.replicas[group])

    def _on_proxy_fault(self, group: int, error: Exception) -> None:
        """Disconnect clients after an exception in a ``QueueProxy``, whose consumer state may be corrupt."""
        _log.error(
            "disconnecting the clients of %s, because an unexpected exception may have corrupted their "
            "consumer state: %r",
            self._directory.queue_name(group),
            error,
            exc_info=error,
        )
        self.observer.on_proxy_lost(group)

    def suspend(self, replica: QueueReplica) -> None:
        """Stop a leader whose leadership is being transferred or is lost.

        The proxies resend their state to the next leader, which may be on this node again (``resume_suspended``).
        """
        self._suspended.add(replica.group)
        self._mark_changed(replica.group)
        replica.retire()
        proxy = self.proxies.get(replica.group)
        if proxy is not None:
            proxy.leader_lost(self._me)

    def fire_timers(self) -> None:
        """Schedule the leaders whose timers have expired. Called on every tick."""
        if self._awaiting_metadata and self._lease.is_current():
            while self._awaiting_metadata:
                if (replica := self.replicas.get(self._awaiting_metadata.pop())) is not None:
                    self.schedule_leader(replica)
        while self._held and not self._guard.is_held():
            self.schedule_group(self._held.pop())
        timers = self._timers
        now = self.clock()
        while timers and timers[0][0] <= now:
            due, group = heappop(timers)
            if (record := self._records.get(group)) is not None and record.next_due == due:
                record.next_due = NEVER
                if group not in self._held:
                    self.schedule_group(group)

    def resume_suspended(self) -> None:
        """Restart leaders after an aborted leadership transfer or a fault."""
        for group in list(self._suspended):
            replica = self.replicas.get(group)
            if replica is None or group in self.fences.local:
                self._suspended.discard(group)
                continue
            with self.fences.guard(group):
                self._resume(replica)

    def _resume(self, replica: QueueReplica) -> None:
        if self._may_resume(replica):
            self._suspended.discard(replica.group)
            self._start_leader(replica)

    def _may_resume(self, replica: QueueReplica) -> bool:
        # Earlier proposals must be applied first, so that the new leader's state includes them.
        if isinstance(replica, TransientReplica):
            replica.commit()
            return True
        multi = self._replication.multi
        if not multi.is_leader(replica.group):
            self._suspended.discard(replica.group)
            return False
        status = multi.status(replica.group)
        return not status.transferring and replica.state.applied >= status.last

    def stop_awaiting_unreachable_nodes(self) -> None:
        """Stop leaders from waiting for the consumer state of nodes that have gone silent."""
        for group in list(self._awaiting_resume):
            replica = self.replicas.get(group)
            leader = replica.leader if replica is not None else None
            if replica is None or leader is None or not leader.attachments.awaited_nodes:
                self._awaiting_resume.discard(group)
                continue
            for node in tuple(leader.attachments.awaited_nodes):
                if node != self._me and not self._replication.multi.is_peer_alive(node):
                    leader.attachments.stop_waiting_for(node)
                    self.schedule_leader(replica)
