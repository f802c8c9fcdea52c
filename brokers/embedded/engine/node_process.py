"""Assembles a broker node and runs its event loop.

An event (a socket read, a message from a peer, a completed fsync) only changes state and requests a *turn*: one
loop iteration that advances all components and writes to each socket once. This batches work automatically: the
busier the node, the more each turn handles.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial

from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.config import ClusterConfig, NodeConfig
from brokers.embedded.engine.control.server import ControlServer
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.limits import PublishFlowControl
from brokers.embedded.engine.core.lease import TopologyLease
from brokers.embedded.engine.core.memory import MemoryBudget
from brokers.embedded.engine.core.metadata.placement import SlowDiskDetector
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.links.api import RECONCILE_INTERVAL_S, LinksApi
from brokers.embedded.engine.management.admin import AdminApi
from brokers.embedded.engine.management.api import NodeApi
from brokers.embedded.engine.management.archive_lease import ArchiveLeaseApi
from brokers.embedded.engine.management.attachments import AttachmentsApi
from brokers.embedded.engine.management.authentication import AuthenticationApi
from brokers.embedded.engine.management.backup import BackupApi
from brokers.embedded.engine.management.browse import BrowseApi
from brokers.embedded.engine.management.client_details import ClientDetailsApi
from brokers.embedded.engine.management.clients import ClientRows, ClientsApi
from brokers.embedded.engine.management.cluster_view import ClusterRows
from brokers.embedded.engine.management.console_host import ConsoleHostApi, ConsoleTokens
from brokers.embedded.engine.management.dead_letter_summary import DeadLetterSummaryApi
from brokers.embedded.engine.management.delayed_messages import DelayedApi
from brokers.embedded.engine.management.exchange_traffic import TrafficApi
from brokers.embedded.engine.management.forced_recovery import ForcedRecoveryApi
from brokers.embedded.engine.management.history import HistoryApi
from brokers.embedded.engine.management.log_source import LogSource
from brokers.embedded.engine.management.message_groups import MessageGroupsApi
from brokers.embedded.engine.management.messages import MessagesApi
from brokers.embedded.engine.management.mqtt import MqttApi
from brokers.embedded.engine.management.node_logs import NodeLogsApi
from brokers.embedded.engine.management.node_stats import Statistics, UsageMeter
from brokers.embedded.engine.management.nodes import NodesApi
from brokers.embedded.engine.management.overview import OverviewApi
from brokers.embedded.engine.management.queue_stats import QueueRows
from brokers.embedded.engine.management.redrive import RedriveApi
from brokers.embedded.engine.management.replay import ReplayApi, RetentionLeaseApi
from brokers.embedded.engine.management.rotation import RotationApi
from brokers.embedded.engine.management.salvage import SalvageApi
from brokers.embedded.engine.management.tails import TailsApi
from brokers.embedded.engine.management.topology import TopologyApi
from brokers.embedded.engine.management.traffic_control import TrafficControlApi
from brokers.embedded.engine.node.alarms import DISK, Alarms
from brokers.embedded.engine.node.clocks import SteadyClock, boot_time_ns
from brokers.embedded.engine.node.cluster.applier import Applier
from brokers.embedded.engine.node.cluster.balancer import Balancer
from brokers.embedded.engine.node.cluster.directory import ClusterDirectory
from brokers.embedded.engine.node.cluster.discovery import DiscoveryApi
from brokers.embedded.engine.node.cluster.draining import Draining
from brokers.embedded.engine.node.cluster.isolation import Isolation
from brokers.embedded.engine.node.cluster.locator import PeerLocator
from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
from brokers.embedded.engine.node.cluster.machines import Machines
from brokers.embedded.engine.node.cluster.membership import Memberships
from brokers.embedded.engine.node.cluster.metadata_forwarder import MetadataForwarder, metadata_log_status
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.cluster.peer_dispatcher import PeerDispatcher
from brokers.embedded.engine.node.cluster.peers import LEASE, REPLY, Peers
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess, StartupDefinitions
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.cluster.rpc import Committer, RpcDispatcher
from brokers.embedded.engine.node.cluster.snapshots import Compaction, Snapshots
from brokers.embedded.engine.node.cluster.startup import Startup
from brokers.embedded.engine.node.disk_scan import DiskScan
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.amqp import (
    AmqpListener,
    AmqpSocket,
    ClientSockets,
    ListenerConfig,
)
from brokers.embedded.engine.node.listeners.backpressure import QueueBackpressure
from brokers.embedded.engine.node.listeners.broker import ClientControls, NodeBroker
from brokers.embedded.engine.node.listeners.consumer_timeouts import AckTimeouts
from brokers.embedded.engine.node.listeners.direct_reply_to import DirectReplies
from brokers.embedded.engine.node.listeners.revocation import Revocation
from brokers.embedded.engine.node.listeners.tunnel import TunnelHandshake
from brokers.embedded.engine.node.local_node import Credentials, LocalNode
from brokers.embedded.engine.node.mqtt.sessions import MqttSessions
from brokers.embedded.engine.node.queues.dead_letters import DeadLettering
from brokers.embedded.engine.node.queues.delays import Delays
from brokers.embedded.engine.node.queues.lifecycle import QueueLifecycle
from brokers.embedded.engine.node.queues.manager import Queues
from brokers.embedded.engine.node.queues.repairs import Repairs
from brokers.embedded.engine.node.queues.replica_store import ReplicaStore
from brokers.embedded.engine.node.queues.scrub import Scrub
from brokers.embedded.engine.node.queues.surplus_replicas import SurplusReplicas
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.node.scheduler import TICK_S, Phase, Scheduler
from brokers.embedded.engine.node.shares import Shares
from brokers.embedded.engine.node.site_guard import SiteGuard
from brokers.embedded.engine.standby.queues import StandbyQueues
from brokers.embedded.engine.standby.roles import SiteApi
from brokers.embedded.engine.standby.source import SourceApi
from brokers.embedded.engine.storage.errors import LogFull
from brokers.embedded.engine.storage.sync_marker import SyncMarker
from brokers.environment import env

SHUTDOWN_TIMEOUT_S = 3.0
"""Maximum time that a shutdown waits for leadership transfers and pending acknowledgements."""
SITE_PAUSE_S = 0.01
"""The pause after each step of the site's coordinator, which itself waits for work."""
MAX_TURN_S = 0.02
"""Maximum duration of one loop iteration, after which the sockets and the peers' heartbeats are read again."""

_log = logging.getLogger(__name__)


class Node:
    """Builds the components of a node, layer by layer from the bottom up, and runs its turns.

    A component receives its collaborators through its constructor, and registers its work with the scheduler. This
    class registers the work of the components that do not know the scheduler. A call into a higher layer goes
    through a callback or an observer.

    ``request_shutdown`` is called when the control API receives a ``shutdown`` call.
    """

    def __init__(
        self,
        config: ClusterConfig,
        me: NodeConfig,
        loop: asyncio.AbstractEventLoop,
        request_shutdown: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_closing = False
        self._tasks: list[asyncio.Task[None]] = []
        self.local = LocalNode(config, me, loop.time())
        self.scheduler = Scheduler(loop, self._turn)
        # Invalid settings must be reported before the log is opened.
        listener_config = ListenerConfig.from_environment(config, me)
        self._scan_interval_s = env.MQ_DISK_SCAN_INTERVAL
        local_nodes = sum(1 for node in config.nodes if node.host == me.host)
        self.memory = MemoryBudget(ResourceLimits.from_environment(local_nodes, 0).memory_bytes)
        self._default_access = DefaultAccess.from_environment()
        self._definitions = StartupDefinitions(self.local)
        self._credentials = Credentials(config)

        cluster = self._build_cluster()
        self._build_cluster_services(cluster)
        messaging = self._build_messaging(cluster, listener_config)
        self._build_listener(messaging)
        self._build_storage_maintenance(cluster)
        self._build_state_machines(cluster, messaging)
        self.startup.recover()
        self._build_statistics(cluster, messaging)
        self._build_control_api(cluster, messaging, request_shutdown)
        self.peers.handler = PeerDispatcher(
            cluster, self.queues, self.machines, self.replies, self.forwarder, on_json=self.api.on_json
        )

    # -- assembly -------------------------------------------------------------------------------------

    def _build_cluster(self) -> ClusterComponents:
        """Build the log, the metadata, the peer connections and the topology lease."""
        local, scheduler, me = self.local, self.scheduler, self.local.me
        data_dir = local.config.data_dir(me.name)
        self.sync_marker = SyncMarker(data_dir.with_name(f"{me.name}.synced"))
        self.clock = clock = SteadyClock(self.sync_marker)
        self.metadata = metadata = Metadata()
        self.replication = replication = Replication(
            me.id,
            local.boot,
            data_dir / "log",
            scheduler.loop,
            self.sync_marker,
            wake=scheduler.wake,
            on_failure=self._on_log_failure,
            format_=lambda: self.peers.format,
            peer_ids=[node.id for node in local.config.nodes if node.id != me.id],
            scale_buffer=self.memory.scale_buffer,
        )
        self.memory.add_cache(replication.log.resize_caches)
        scheduler.add_work_source(lambda: replication.has_work or replication.has_unwritten_records)
        self.peers: Peers = Peers(
            me,
            local.boot,
            local.config.cluster_id,
            self._credentials.secrets,
            self.sync_marker,
            clock,
            replication.reportable_position,
            local.config.format,
            self._credentials.tls,
            record_format=local.config.record_format,
            on_peer_record=replication.check_peer_record,
            scale_buffer=self.memory.scale_buffer,
        )
        peers = self.peers
        peers.trust(local.config.rotating_certificates())
        scheduler.on_tick(Phase.RAFT, lambda: replication.tick(scheduler.now()), peers.tick)
        scheduler.on_tick(
            Phase.SLOW_CHECKS,
            lambda: clock.check(
                peers.connections, not metadata.state.by_group, metadata.state.site.clock_offset_ms
            ),
        )
        self.guard = SiteGuard(metadata)
        scheduler.on_tick(Phase.LEASE, self.guard.tick)
        self.lease = lease = TopologyLease(
            me.id,
            send=lambda node, frame: peers.send(node, LEASE, [frame]),
            clock=lambda: boot_time_ns() / 1e9,
            log_status=partial(metadata_log_status, replication),
            members=lambda: metadata.state.nodes.keys(),
        )
        scheduler.on_tick(Phase.LEASE, lease.tick)
        self.directory = directory = ClusterDirectory(metadata, local, peers)
        self.calls = RpcDispatcher(
            metadata,
            local,
            directory,
            peers,
            lease,
            scheduler,
            run_with_token=lambda *call: self.console_tokens.run(*call),
        )
        return ClusterComponents(
            local, scheduler, clock, metadata, replication, peers, directory, lease, self.calls, self.guard
        )

    def _build_cluster_services(self, cluster: ClusterComponents) -> None:
        """Build the components that submit metadata commands, locate moved peers and detect slow disks."""
        scheduler, me, log = self.scheduler, self.local.me.id, self.replication.log
        self.forwarder = MetadataForwarder(cluster)
        self.service: MetadataService = MetadataService(
            self.metadata,
            self.local.boot,
            forward=self.forwarder.forward,
            on_event=lambda event: self.applier.on_event(event),
            on_own_change=lambda command, result: self.broker.events.command_applied(command, result),
        )
        scheduler.on_tick(Phase.REQUESTS, lambda: self.service.tick(scheduler.now()))
        self._locator = PeerLocator(cluster, self._credentials)
        self.disks = disks = SlowDiskDetector()
        scheduler.on_tick(
            Phase.SLOW_CHECKS, lambda: disks.record_sample(me, log.stalled_for(scheduler.now()))
        )

    def _build_messaging(
        self, cluster: ClusterComponents, listener_config: ListenerConfig
    ) -> MessagingComponents:
        """Build the queues, the flow control and the broker."""
        scheduler, peers = self.scheduler, self.peers
        connections: dict[Connection, str] = {}
        time_slice = scheduler.slice
        flow = PublishFlowControl(lambda: self.lease.is_valid() and not self.guard.is_lag_exceeded())
        revocation = Revocation(self.metadata, time_slice, connections)
        self.sockets = ClientSockets(scheduler)
        self.queues: Queues = Queues(
            cluster,
            revocation,
            self.memory,
            is_congested=self.sockets.is_congested,
            unreachable_nodes=lambda: self.lost_nodes.unreachable(),
        )
        self.isolation = Isolation(cluster, connections)
        self.lost_nodes = LostNodes(cluster, self.queues, self.isolation)
        self.shares = Shares(cluster, self.queues, listener_config)
        self.alarms = Alarms(cluster, self.queues, flow, self.shares)
        self.backpressure = QueueBackpressure(cluster, self.queues, self.alarms, connections)
        self.replies = DirectReplies(
            self.local.me.id,
            lambda node, parts, address: peers.send(node, REPLY, parts, address),
            self.lease.is_current,
        )
        scheduler.on_tick(Phase.QUEUES, self.replies.resume_deliveries)
        self.broker = NodeBroker(
            cluster,
            self.service,
            self.queues,
            self.isolation,
            self.backpressure,
            self.replies,
            ClientControls(connections, flow, self.shares, time_slice, revocation),
            self._credentials.console_passwords,
            listener_config.oauth,
            listener_config.http_backend,
        )
        scheduler.on_tick(Phase.REQUESTS, self.broker.requests.tick)
        scheduler.on_tick(Phase.SLOW_CHECKS, lambda: self.broker.events.report_alarms(self.alarms.active))
        committer = Committer(scheduler, self.broker.topology)
        self.mqtt = MqttSessions(cluster, self.broker, self.queues, self.lost_nodes)
        return MessagingComponents(
            listener_config, self.sockets, self.broker, self.alarms, self.queues, committer, self.mqtt
        )

    def _build_listener(self, messaging: MessagingComponents) -> None:
        """Build the components that accept clients, on the AMQP ports and through the cluster port."""
        config = messaging.listener_config
        self.ack_timeouts = AckTimeouts(self.scheduler, self.queues, self.sockets)
        accept = partial(
            AmqpSocket, self.scheduler, self.clock, self.queues, self.broker, self.sockets, config
        )
        self.listener = AmqpListener(self.local, config, accept)
        self.listener.front_ends["mqtt"] = self.mqtt.create_front_end
        if config.serves("stomp"):
            from brokers.embedded.engine.node.listeners import stomp

            self.listener.front_ends["stomp"] = stomp.front_end_factory()
        self._accept_tunnel = partial(
            TunnelHandshake, self.local, self._credentials, partial(accept, is_tunneled=True)
        )

    def _build_storage_maintenance(self, cluster: ClusterComponents) -> None:
        """Build the components that reclaim, verify and repair the log."""
        scheduler, log = self.scheduler, self.replication.log
        self.snapshots = Snapshots(self.replication, self.queues, self.metadata)
        scheduler.on_tick(
            Phase.MAINTENANCE,
            lambda: self.snapshots.check(
                scheduler.now(), is_disk_low=DISK in self.alarms.active or self.shares.is_disk_low
            ),
        )
        self.compaction = Compaction(log, scheduler.loop)
        scheduler.on_tick(Phase.SLOW_CHECKS, lambda: self.compaction.check(scheduler.now()))
        self.repairs = Repairs(cluster, self.queues, self.snapshots)
        scan_file = self.local.config.data_dir(self.local.me.name) / "log" / "scan"
        self.disk_scan = DiskScan(self.metadata, log, scan_file, self._scan_interval_s)

    def _build_state_machines(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        """Build the components that react to committed entries and to the events of queues."""
        queues, service, snapshots = self.queues, self.service, self.snapshots
        self.replica_store = store = ReplicaStore(cluster, queues)
        self.memberships = memberships = Memberships(cluster, service, queues, store)
        self.machines = machines = Machines(cluster, messaging.committer, self._credentials)
        self.draining = Draining(cluster, messaging)
        self.delays = Delays(self.metadata, queues, self.scheduler.loop)
        self.scheduler.on_tick(Phase.QUEUES, self.delays.tick)
        self.dead_letters = DeadLettering(
            self.metadata,
            queues.proxy,
            lambda leader: queues.schedule_group(leader.group),
            queues.fences.guard,
            queues.exchange_taps,
            queues.clock,
        )
        lifecycle = QueueLifecycle(cluster, messaging, store, self.delays, self.dead_letters, memberships)
        queues.observer = lifecycle
        self.applier = Applier(cluster, messaging, service, snapshots, memberships, machines, lifecycle)
        self.startup = Startup(
            cluster, service, queues, store, snapshots, memberships, machines, lifecycle, self._default_access
        )

    def _build_statistics(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        """Build this node's view of the cluster."""
        usage = UsageMeter(cluster, messaging)
        statistics = Statistics(
            cluster, messaging, self.isolation, self.disks, self.draining, usage, self.repairs, self.disk_scan
        )
        self.view = ClusterRows(cluster, messaging, statistics, QueueRows(cluster, messaging))

    def _build_control_api(
        self, cluster: ClusterComponents, messaging: MessagingComponents, request_shutdown: Callable[[], None]
    ) -> None:
        """Build the control server and register the methods of the control API."""
        layers = cluster, messaging
        view, machines, credentials = self.view, self.machines, self._credentials
        self.console_tokens: ConsoleTokens = ConsoleTokens(*layers)
        self.scheduler.on_tick(Phase.CONSOLE_TOKENS, self.console_tokens.tick)
        client_rows, traffic = ClientRows(*layers), TrafficApi(*layers)
        nodes = NodesApi(*layers, machines, self.draining, Balancer(cluster, self.queues, self.disks), view)
        scrub = Scrub(cluster, self.queues, self.replica_store, self.memberships)
        surplus = SurplusReplicas(cluster, self.queues, self.replica_store)
        logs = LogSource(*layers, self.snapshots)
        source, standby_queues = SourceApi(*layers, logs), StandbyQueues(*layers)
        self.sites = sites = SiteApi(*layers, credentials, source, standby_queues)
        self.links = LinksApi(*layers, self.listener)
        self.api = NodeApi(
            *layers, machines, self.draining, view, nodes, scrub, surplus, request_shutdown, traffic
        )
        self.api.periodic_work += [
            (self.links.reconcile, RECONCILE_INTERVAL_S),
            *((work, SITE_PAUSE_S) for work in (sites.keep_contact, sites.follow, sites.advance)),
        ]
        self.control = ControlServer(
            self.api,
            credentials.secrets,
            tls=credentials.tls,
            lookup_secret=lambda hello: (
                sites.lookup_secret(hello) or machines.lookup_invitation_secret(hello)
            ),
        )
        attachments = AttachmentsApi(*layers, credentials)
        for api in (
            *(self.api, self._locator, self.repairs, self.disk_scan, machines),
            *(attachments, nodes, scrub, surplus, traffic, sites, source, standby_queues, self.links),
            AdminApi(*layers, view.connections),
            logs,
            AuthenticationApi(*layers),
            BackupApi(*layers, view),
            BrowseApi(*layers),
            ClientDetailsApi(*layers, self.ack_timeouts, client_rows),
            ClientsApi(*layers, client_rows),
            ArchiveLeaseApi(*layers),
            ConsoleHostApi(*layers),
            DelayedApi(*layers, self.delays),
            DiscoveryApi(self.metadata, self.local, self.peers, self.lease),
            ForcedRecoveryApi(*layers, self.replica_store),
            HistoryApi(*layers),
            MessageGroupsApi(*layers),
            MessagesApi(*layers),
            MqttApi(*layers),
            NodeLogsApi(*layers),
            OverviewApi(*layers, self.listener, view),
            RedriveApi(*layers),
            ReplayApi(*layers),
            RetentionLeaseApi(*layers),
            RotationApi(*layers, credentials, machines, self.control, attachments),
            SalvageApi(*layers, self.repairs),
            DeadLetterSummaryApi(*layers),
            TailsApi(*layers),
            TopologyApi(*layers),
            TrafficControlApi(*layers, view),
        ):
            self.calls.methods |= api.methods

    # -- startup and shutdown -------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect to the peers, catch up with the metadata, then accept clients."""
        me = self.local.me
        await self.peers.start(
            (node for node in self.local.config.nodes if node.id != me.id),
            self.control.accept,
            self._accept_tunnel,
        )
        for work in (
            self.scheduler.run_ticks(),
            self._credentials.join_secret.follow_file(),
            self._locator.run(),
            self.disk_scan.run(),
        ):
            self._tasks.append(self.scheduler.loop.create_task(work))
            self._tasks[-1].add_done_callback(self.scheduler.fail_on_error)
        self.scheduler.wake()
        await self.startup.join()
        await self.sites.contact_before_serving()
        if self.metadata.state.site.is_writable:  # A standby has the definitions of its primary.
            await self._definitions.run(self.calls.call)
        self.alarms.check()  # The shares must be known before the first client.
        hosts = await self.listener.start()
        self.clock.in_use = True
        self.local.ready.set()
        _log.info("%s serves AMQP on %s, port %s (%s build)", me.name, " and ".join(hosts), me.amqp, BUILD)

    async def stop(self) -> None:
        """Transfer leaderships, close the client connections, and close the peer connections and the log."""
        self.local.draining = True
        self.view.report_shutdown()
        await self.links.stop()
        deadline = self.scheduler.now() + SHUTDOWN_TIMEOUT_S
        self.listener.close()
        await self.transfer_leaderships(SHUTDOWN_TIMEOUT_S)
        self.sockets.close_all("broker is shutting down")
        await asyncio.sleep(TICK_S)
        while self.scheduler.now() < deadline:
            # Messages acknowledged during a leader change would be redelivered unless the new leader learns
            # of it.
            if not any(proxy.settling for proxy in self.queues.proxies.values()):
                break
            await asyncio.sleep(TICK_S)
        self.lease.release()
        if self.broker.token_logins is not None:
            self.broker.token_logins.keys.close()
        if self.broker.logins.chain is not None:
            self.broker.logins.chain.close()
        await self.peers.close()
        # The loop keeps running while the log closes, and nothing may be appended from here on.
        self._is_closing = True
        self.repairs.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.to_thread(self.replication.log.close)

    async def transfer_leaderships(self, timeout_s: float) -> None:
        """Transfer as many leaderships to other nodes as possible within ``timeout_s``."""
        deadline = self.scheduler.now() + timeout_s
        groups = (METADATA_GROUP, *self.queues.replicas)
        while self.scheduler.now() < deadline and self.draining.transfer_leaderships(
            groups, len(groups), allow_any_voter=True
        ):
            self.scheduler.wake()
            await asyncio.sleep(TICK_S)

    # -- turns ----------------------------------------------------------------------------------------

    def _turn(self) -> None:
        if self._is_closing:
            return
        try:
            self.broker.slice.run_deferred()
            started_at = time.monotonic()
            self.queues.flush_proxies()
            deadline = time.monotonic() + MAX_TURN_S
            self._process(deadline)
            if self.replication.has_unwritten_records:
                self.replication.write()
                if self.replication.has_work:
                    self._process(deadline)
            if time.monotonic() > started_at + MAX_TURN_S:
                self.scheduler.slice.record(started_at, "replication, publishes and deliveries")
            self.scheduler.end_turn()
            self.queues.restart_delivery_slice()
            if self.queues.stale_stats:
                self.view.on_queues_changed()
        except Exception as error:
            self.scheduler.fail(error)

    def _process(self, deadline: float) -> None:
        """Run Raft and the queues until ``deadline``, and write to the sockets."""
        replication, peers = self.replication, self.peers
        # Commits go first, so that one run of a queue's leader handles them together with new publishes.
        replication.turn(peers, self.applier, deadline)
        self.queues.dispatch_local()
        if self.sockets.dirty:
            self.sockets.flush()  # Publishers get their confirms before the deliveries are prepared.
        while self.queues.turn():
            if replication.has_work:
                replication.turn(peers, self.applier, deadline)
                peers.flush()  # The followers start while this node serves its own clients.
            if time.monotonic() >= deadline:
                break
        peers.flush()
        if self.sockets.dirty:
            self.sockets.flush()

    def _on_log_failure(self, error: Exception) -> None:
        if isinstance(error, LogFull):
            _log.error("%s", error)
        else:
            self.scheduler.fail(error)
