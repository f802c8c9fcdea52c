"""Builds the lowest layer of a node: its membership in the cluster."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

from brokers.embedded.engine.core.lease import TopologyLease
from brokers.embedded.engine.core.memory import MemoryBudget
from brokers.embedded.engine.core.metadata.events import Event
from brokers.embedded.engine.core.metadata.placement import SlowDiskDetector
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.clocks import SteadyClock, monotonic_s
from brokers.embedded.engine.node.cluster.directory import ClusterDirectory
from brokers.embedded.engine.node.cluster.locator import PeerLocator
from brokers.embedded.engine.node.cluster.metadata_forwarder import MetadataForwarder, metadata_log_status
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.cluster.peers import LEASE, Peers
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.cluster.rpc import RpcDispatcher
from brokers.embedded.engine.node.layers import ClusterComponents
from brokers.embedded.engine.node.local_node import Credentials, LocalNode
from brokers.embedded.engine.node.scheduler import Phase, Scheduler
from brokers.embedded.engine.node.site_guard import SiteGuard
from brokers.embedded.engine.storage.errors import LogFull
from brokers.embedded.engine.storage.sync_marker import SyncMarker

_log = logging.getLogger(__name__)


class ClusterAssembly:
    """The log, the metadata, the peer connections and the topology lease. The callbacks lead to higher layers."""

    def __init__(
        self,
        local: LocalNode,
        scheduler: Scheduler,
        memory: MemoryBudget,
        *,
        on_event: Callable[[Event], None],
        on_own_change: Callable[..., None],
        run_with_token: Callable[..., Awaitable[object]],
    ) -> None:
        me = local.me
        self.credentials = credentials = Credentials(local.config)
        data_dir = local.config.data_dir(me.name)
        self.sync_marker = SyncMarker(data_dir.with_name(f"{me.name}.synced"))
        clock = SteadyClock(self.sync_marker)
        metadata = Metadata()
        replication = Replication(
            me.id,
            local.boot,
            data_dir / "log",
            scheduler.loop,
            self.sync_marker,
            wake=scheduler.wake,
            reschedule=self._reschedule_raft,
            on_failure=partial(_on_log_failure, scheduler),
            format_=lambda: peers.format,
            peer_ids=[node.id for node in local.config.nodes if node.id != me.id],
            scale_buffer=memory.scale_buffer,
        )
        memory.add_cache(replication.log.resize_caches)
        scheduler.add_work_source(lambda: replication.has_work or replication.has_unwritten_records)
        peers: Peers = Peers(
            me,
            local.boot,
            local.config.cluster_id,
            credentials.secrets,
            self.sync_marker,
            clock,
            replication.reportable_position,
            local.config.format,
            credentials.tls,
            record_format=local.config.record_format,
            on_peer_record=replication.check_peer_record,
            scale_buffer=memory.scale_buffer,
        )
        peers.trust(local.config.rotating_certificates())
        self._reschedule_timers = scheduler.on_deadline(
            Phase.RAFT,
            lambda: replication.tick(scheduler.now()),
            is_pending=replication.needs_tick,
            due_in=replication.due_in,
        )
        self._reschedule_spare_followers = scheduler.on_deadline(
            Phase.SPARE_FOLLOWERS,
            replication.multi.send_deferred_entries,
            is_pending=replication.multi.is_awaiting_quorum,
        )
        scheduler.on_deadline(
            Phase.RAFT,
            lambda: peers.tick(scheduler.now(), scheduler.tick_interval),
            is_pending=lambda: peers.has_silent_peer,
        )
        scheduler.on_tick(
            Phase.SLOW_CHECKS,
            lambda: clock.check(
                peers.connections, not metadata.state.by_group, metadata.state.site.clock_offset_ms
            ),
        )
        guard = SiteGuard(metadata)
        scheduler.on_tick(Phase.LEASE, guard.tick)
        lease = TopologyLease(
            me.id,
            send=lambda node, frame: peers.send(node, LEASE, [frame]),
            clock=monotonic_s,
            log_status=partial(metadata_log_status, replication),
            members=lambda: metadata.state.nodes.keys(),
        )
        lease.reschedule = scheduler.on_deadline(Phase.LEASE, lease.tick, due_in=lease.due_in)
        directory = ClusterDirectory(metadata, local, peers, lease)
        calls = RpcDispatcher(metadata, local, directory, peers, lease, scheduler, run_with_token)
        self.components = cluster = ClusterComponents(
            local, scheduler, clock, metadata, replication, peers, directory, lease, calls, guard
        )
        self.forwarder = MetadataForwarder(cluster)
        self.service = MetadataService(
            metadata,
            local.boot,
            forward=self.forwarder.forward,
            on_event=on_event,
            on_own_change=on_own_change,
        )
        self.service.reschedule = scheduler.on_deadline(
            Phase.REQUESTS, lambda: self.service.tick(scheduler.now()), is_pending=self.service.needs_tick
        )
        self.locator = PeerLocator(cluster, credentials)
        self.disks = disks = SlowDiskDetector()
        log = replication.log
        scheduler.on_tick(
            Phase.SLOW_CHECKS, lambda: disks.record_sample(me.id, log.stalled_for(scheduler.now()))
        )

    def _reschedule_raft(self) -> None:
        self._reschedule_timers()
        self._reschedule_spare_followers()


def _on_log_failure(scheduler: Scheduler, error: Exception) -> None:
    if isinstance(error, LogFull):
        _log.error("%s", error)
    else:
        scheduler.fail(error)
