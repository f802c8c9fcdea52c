"""Collects a node's own statistics, which it reports to its peers and the console twice a second."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from heapq import nlargest
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from brokers.embedded.engine import __version__
from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.control import rows
from brokers.embedded.engine.control.join_secret import JoinSecret
from brokers.embedded.engine.control.rows import BucketCounts, NodeState
from brokers.embedded.engine.core.accounting import Owner, ResourceAccount
from brokers.embedded.engine.core.catch_up import CatchUp
from brokers.embedded.engine.core.metadata.authorization import DEFAULT_EXCHANGE_NAME
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import Component
from brokers.embedded.engine.node.alarms import resident_bytes
from brokers.embedded.engine.node.cluster.admissions import replaced_nodes
from brokers.embedded.engine.node.cluster.draining import Draining
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.addresses import client_address
from brokers.embedded.engine.node.queues.replicas import TransientReplica
from brokers.system.hardware import machine_boot_id

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.placement import SlowDiskDetector
    from brokers.embedded.engine.node.cluster.isolation import Isolation
    from brokers.embedded.engine.node.disk_scan import DiskScan
    from brokers.embedded.engine.node.queues.repairs import Repairs

MAX_LISTED_OWNERS = 5
MAX_LISTED_RESTRICTIONS = 20
OWNERS_PER_REPORT = 1000
"""With N times this many owners of memory and disk space, only every Nth report searches for the largest."""
FILE_COUNT_INTERVAL_S = 10.0
"""Interval between counts of the open files, which are slow with many clients."""


class ProcessUsage(NamedTuple):
    files: int
    files_limit: int
    cpu: float
    """Recent CPU usage, where 1.0 is one full core."""


class UsageMeter(Component):
    """Measures the resource usage of this process, and keeps the samples needed for CPU usage."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._files = 0
        self._files_counted_at = -FILE_COUNT_INTERVAL_S
        self._cpu = 0.0
        self._cpu_time = time.process_time()
        self._sampled_at = self._scheduler.now()

    def measure_process(self) -> ProcessUsage:
        now = self._scheduler.now()
        cpu_time = time.process_time()
        if now - self._sampled_at >= FILE_COUNT_INTERVAL_S / 10:
            self._cpu += 0.5 * ((cpu_time - self._cpu_time) / (now - self._sampled_at) - self._cpu)
            self._sampled_at = now
            self._cpu_time = cpu_time
        if now - self._files_counted_at >= FILE_COUNT_INTERVAL_S:
            self._files_counted_at = now
            # Since Linux 6.2, the size of this directory is the number of its entries.
            self._files = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
        return ProcessUsage(self._files, resource.getrlimit(resource.RLIMIT_NOFILE)[0], round(self._cpu, 2))

    def report(self) -> rows.NodeUsage:
        """Return the node's detailed resource usage, and reset the longest event loop stall."""
        log = self._replication.log
        stats = log.stats()
        memory = resident_bytes()
        replicas = list(self._queues.replicas.values())
        parts = {
            "log": stats.cached_bytes + stats.queued_bytes,
            "publishes": self._queues.publish_backlog.size,
            "unfinished": sum(connection.memory for connection in self._broker.connections),
            "outgoing": sum(socket.unsent_bytes for socket in self._sockets.by_connection.values()),
            "transient": sum(
                replica.state.bytes for replica in replicas if isinstance(replica, TransientReplica)
            ),
        }
        parts["other"] = max(0, memory - sum(parts.values()))
        now = self._scheduler.now()
        longest, self._scheduler.longest_turn = self._scheduler.longest_turn, 0.0
        process = self.measure_process()
        return rows.NodeUsage(
            memory_limit=self._alarms.memory_limit,
            disk_limit=self._alarms.disk_limit,
            files=process.files,
            files_limit=process.files_limit,
            cpu=process.cpu,
            elections=self._replication.elections,
            node=self._local.me.name,
            memory=memory,
            memory_parts=dict(sorted(parts.items(), key=lambda part: -part[1])),
            disk_used=stats.bytes,
            disk_free=log.free_bytes(),
            log_segments=stats.segments,
            connections=len(self._sockets.by_connection) - self._broker.console_connections,
            connections_limit=self._listener_config.max_connections,
            loop_delay_ms=round(self._alarms.delay * 1000, 2),
            longest_turn_ms=round(longest * 1000, 1),
            fsync_ms=round(stats.average_sync * 1000, 2),
            syncs=stats.syncs,
            leaders=sum(replica.leader is not None for replica in replicas),
            replicas=len(replicas),
            uncommitted=self._queues.publish_backlog.size,
            peers={
                other.name: round(now - self._directory.last_contact(other.id), 2)
                if other.id in self._peers.connections
                else None
                for other in self._metadata.state.nodes.values()
                if other.id != self._local.me.id
            },
        )


class Statistics(Component):
    """Collects the statistics of this node for the node listing."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        isolation: Isolation,
        disks: SlowDiskDetector,
        draining: Draining,
        usage: UsageMeter,
        repairs: Repairs,
        disk_scan: DiskScan,
        join_secret: JoinSecret,
    ) -> None:
        super().__init__(cluster, messaging)
        self._isolation = isolation
        self._disks = disks
        self._draining = draining
        self._catch_up = CatchUp()
        self.usage = usage
        self._repairs = repairs
        self._disk_scan = disk_scan
        self._join_secret = join_secret
        self._boot_id = str(machine_boot_id() or "")
        self._disk = self._replication.log.disk_name()
        self._replicated_groups: set[int] = set()
        """The applications' replicated queues that have a replica on this node. It leads the ``_led_groups``."""
        self._led_groups: set[int] = set()
        self._largest_owners: list[tuple[rows.ResourceOwner, ...]] = []
        self._skipped_searches = 0

    def count_replicas(self, groups: Iterable[int]) -> None:
        """Update the numbers of replicas and leaders after the queues ``groups`` have changed."""
        for group in groups:
            replica = self._queues.replicas.get(group)
            info = self._metadata.state.by_group.get(group)
            self._replicated_groups.discard(group)
            self._led_groups.discard(group)
            if replica is None or info is None or not info.replicas:
                continue
            if info.type != DELAY_QUEUE and info.vhost != CONSOLE_VHOST:
                self._replicated_groups.add(group)
                if replica.leader is not None:
                    self._led_groups.add(group)

    def node_row(self, histograms: Mapping[str, BucketCounts]) -> rows.Node:
        """Return this node's statistics, plus its clock and disk latency for comparison with its peers."""
        log = self._replication.log
        stats = log.stats()
        by_group = self._metadata.state.by_group
        transient_count = self._metadata.state.count_transient_queues(self._local.me.id)
        if (internal := self._metadata.state.vhosts.get(CONSOLE_VHOST)) is not None:
            transient_count -= sum(info.home == self._local.me.id for info in internal.queues.values())
        clients = self._broker.counters.open_totals()
        console = self._broker.registry.by_vhost.get(CONSOLE_VHOST, ())
        shares = self._broker.shares
        memory_owners, disk_owners = self._find_largest_owners(shares.memory, shares.disk)
        certificate_days = (
            None
            if self._listener_config.tls is None
            else round((self._listener_config.tls.valid_until - time.time()) / 86_400, 2)
        )
        guest_check = self._broker.logins.check_remote_guest(self._local.config.host)
        process = self.usage.measure_process()
        return rows.Node(
            id=self._local.me.id,
            name=self._local.me.name,
            amqp=client_address(self._local.config, self._local.me),
            state=self._state(),
            is_drain_pending=self._is_drain_pending(),
            announced_shutdown=self._local.is_stopping,
            shutdown_phase=int(self._local.shutdown_phase),
            stop_requested_at=self._draining.stop_requested_at,
            pid=os.getpid(),
            boot_id=self._boot_id,
            disk=self._disk,
            uptime=round(self._scheduler.now() - self._local.started),
            leaders=len(self._led_groups) + transient_count,
            replicas=len(self._replicated_groups) + transient_count,
            connections=len(self._sockets.by_connection) - self._broker.console_connections,
            memory=resident_bytes(),
            disk_used=stats.bytes,
            disk_free=log.free_bytes(),
            fsync_ms=round(stats.average_sync * 1000, 2),
            loop_delay_ms=round(self._alarms.delay * 1000, 2),
            clock_skew=0.0,
            certificate_days=certificate_days,
            allows_remote_guest=guest_check is not None and guest_check.done() and guest_check.result(),
            has_weak_cookie=self._join_secret.is_weak,
            awaits_standby=self._guard.is_hold_reported,
            waiting_leaders=self._queues.leaders.report_waits(),
            version=__version__,
            build=BUILD,
            alarms=tuple(sorted(self._alarms.active)),
            fenced=self._queues.fences.report(),
            learning=sum(group in by_group for group in self._replication.multi.learner_groups),
            repairing=self._replication.multi.damaged_count,
            scan_progress=self._disk_scan.progress,
            scan_finished_at=self._disk_scan.finished_at,
            damaged_records=log.fault_count,
            damage_totals={**asdict(log.damage_totals), "scanned_bytes": self._disk_scan.scanned_bytes},
            data_loss=self._repairs.data_loss,
            catching_up=self._is_catching_up(),
            isolated=self._isolation.is_isolated,
            relayed={
                self._directory.node_name(peer): self._directory.node_name(connection.via)
                for peer, connection in self._peers.connections.items()
                if connection.via
            },
            channels=clients["open_channels"] - sum(len(connection.channels) for connection in console),
            consumers=clients["consumers"],
            publishers=clients["publishers"],
            unroutable_rate=self._broker.traffic.unroutable_rate,
            unroutable_exchanges=tuple(
                _exchange_label(*key) for key in self._broker.traffic.unroutable_exchanges
            ),
            expired_queues=self._broker.counters.expired_queues.report(self._scheduler.now()),
            session_takeovers=self._broker.counters.session_takeovers.report(self._scheduler.now()),
            refusals=self._broker.refusals.report(),
            totals=self._totals(stats.syncs),
            queue_totals=self._broker.counters.queue_totals(),
            memory_owners=memory_owners,
            disk_owners=disk_owners,
            memory_by_vhost={
                name: usage.size
                for name, usage in shares.memory.vhosts.items()
                if usage.size and name != CONSOLE_VHOST
            },
            stored_by_vhost={
                name: size for name, size in shares.stored.items() if size and name != CONSOLE_VHOST
            },
            restrictions=tuple(shares.list_restrictions(MAX_LISTED_RESTRICTIONS)),
            memory_limit=self._alarms.memory_limit,
            disk_limit=self._alarms.disk_limit,
            files=process.files,
            files_limit=process.files_limit,
            cpu=process.cpu,
            elections=self._replication.elections,
            histograms=histograms,
            clock=time.time(),
            disk_waits=self._disks.local_latency,
        )

    def _find_largest_owners(self, *accounts: ResourceAccount) -> list[tuple[rows.ResourceOwner, ...]]:
        self._skipped_searches += 1
        owner_count = sum(usage.count_owners() for account in accounts for usage in account.vhosts.values())
        if self._skipped_searches * OWNERS_PER_REPORT >= owner_count or not self._largest_owners:
            by_group = self._metadata.state.by_group
            self._skipped_searches = 0
            self._largest_owners = [_list_largest_owners(account, by_group) for account in accounts]
        return self._largest_owners

    def _totals(self, syncs: int) -> dict[str, int]:
        broker = self._broker
        return {
            **broker.counters.connection_totals(),
            "logins": broker.logins.succeeded + (broker.token_logins.succeeded if broker.token_logins else 0),
            "logins_failed": broker.logins.failed
            + (broker.token_logins.failed if broker.token_logins else 0),
            "syncs": syncs,
            "refusals": broker.refusals.total,
            "evictions": broker.memory.eviction_count,
            "replies_dropped": broker.replies.dropped_count,
        }

    def on_peer_report(self, node: rows.Node) -> rows.Node:
        """Record the clock and disk latency in a peer's report. Return its row with the clock skew instead."""
        if node.disk_waits is not None:
            self._disks.record_peer(node.id, node.disk_waits)
        skew = node.clock_skew
        if node.clock is not None:
            skew = self._clock.peer_clocks.skew(node.id, node.clock, time.time())
        return replace(node, clock=None, disk_waits=None, clock_skew=skew)

    def _state(self) -> NodeState:
        if self._local.is_stopping or self._local.me.id in self._metadata.state.draining:
            return "draining"
        return "running" if self._local.ready.is_set() else "starting"

    def _is_catching_up(self) -> bool:
        if self._catch_up.is_done:
            return False
        state = self._metadata.state
        multi = self._replication.multi
        me = self._local.me
        # The replicas of a predecessor are still being assigned to this node.
        is_replacing = bool(me.certificate) and me.host in replaced_nodes(state)
        if self._local.ready.is_set() and not is_replacing:
            leaders = [
                multi.leader_of(group)
                for group in multi.non_voting_groups
                if group == METADATA_GROUP
                or (group in state.by_group and me.id in state.by_group[group].replicas)
            ]
            filling = sum(leader in self._peers.connections for leader in leaders)
            self._catch_up.observe(self._scheduler.now(), filling=filling, leaderless=len(leaders) - filling)
        return not self._catch_up.is_done

    def _is_drain_pending(self) -> bool:
        return self._draining.is_requested and not self._draining.progress(self._local.me.id, 0).done


def _list_largest_owners(
    account: ResourceAccount, queues: Mapping[int, QueueInfo]
) -> tuple[rows.ResourceOwner, ...]:
    def get_connection_id(owner: Owner) -> str:
        if isinstance(owner.id, str):
            return owner.id
        return (queues[owner.id].exclusive or "") if owner.id in queues else ""

    usages = nlargest(MAX_LISTED_OWNERS, account.vhosts.values(), key=attrgetter("size"))
    owners = (owner for usage in usages if usage.name != CONSOLE_VHOST for owner in usage.list_owners())
    return tuple(
        rows.ResourceOwner(
            kind=owner.kind,
            vhost=owner.usage.name,
            name=owner.name,
            bytes=owner.size,
            connection_id=get_connection_id(owner),
        )
        for owner in nlargest(MAX_LISTED_OWNERS, owners, key=attrgetter("size"))
    )


def _exchange_label(vhost: str, name: str) -> str:
    name = name or DEFAULT_EXCHANGE_NAME
    return name if vhost == "/" else f"{name} ({vhost})"
