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

from brokers.engine.config import ClusterConfig, NodeConfig
from brokers.engine.control.server import ControlServer
from brokers.engine.core.amqp.connection import Connection
from brokers.engine.core.amqp.limits import InputMemory, PublishFlowControl, TimeSlice
from brokers.engine.core.lease import TopologyLease
from brokers.engine.core.memory import MemoryBudget
from brokers.engine.core.metadata.placement import SlowDiskDetector
from brokers.engine.core.metadata.state_machine import Metadata
from brokers.engine.core.raft.records import METADATA_GROUP
from brokers.engine.management.admin import AdminApi
from brokers.engine.management.api import NodeApi
from brokers.engine.management.archive import ArchiveApi
from brokers.engine.management.attachments import AttachmentsApi
from brokers.engine.management.authentication import AuthenticationApi
from brokers.engine.management.backup import BackupApi
from brokers.engine.management.browse import BrowseApi
from brokers.engine.management.client_details import ClientDetailsApi
from brokers.engine.management.clients import ClientRows, ClientsApi
from brokers.engine.management.cluster_view import ClusterRows
from brokers.engine.management.console_host import ConsoleFence, ConsoleHostApi
from brokers.engine.management.dead_letter_survey import SurveyApi
from brokers.engine.management.exchange_traffic import TrafficApi
from brokers.engine.management.forced_recovery import ForcedRecoveryApi
from brokers.engine.management.history import HistoryApi
from brokers.engine.management.message_groups import MessageGroupsApi
from brokers.engine.management.messages import MessagesApi
from brokers.engine.management.node_logs import NodeLogsApi
from brokers.engine.management.node_stats import Statistics, UsageMeter
from brokers.engine.management.nodes import NodesApi
from brokers.engine.management.overview import OverviewApi
from brokers.engine.management.queue_stats import QueueRows
from brokers.engine.management.redrive import RedriveApi
from brokers.engine.management.replay import ReplayApi, RetentionLeaseApi
from brokers.engine.management.rotation import RotationApi
from brokers.engine.management.salvage import SalvageApi
from brokers.engine.management.tails import TailsApi
from brokers.engine.management.topology import TopologyApi
from brokers.engine.management.traffic_control import TrafficControlApi
from brokers.engine.management.user_messages import UserMessagesApi
from brokers.engine.node.alarms import DISK, Alarms
from brokers.engine.node.clocks import SteadyClock, boot_time_ns
from brokers.engine.node.cluster.applier import Applier
from brokers.engine.node.cluster.balancer import Balancer
from brokers.engine.node.cluster.directory import Directory
from brokers.engine.node.cluster.discovery import DiscoveryApi
from brokers.engine.node.cluster.draining import Draining
from brokers.engine.node.cluster.isolation import Isolation
from brokers.engine.node.cluster.locator import Locator
from brokers.engine.node.cluster.lost_nodes import LostNodes
from brokers.engine.node.cluster.machines import Machines
from brokers.engine.node.cluster.membership import Memberships
from brokers.engine.node.cluster.metadata_forwarder import MetadataForwarder, metadata_log_status
from brokers.engine.node.cluster.metadata_service import MetadataService
from brokers.engine.node.cluster.peer_dispatcher import PeerDispatcher
from brokers.engine.node.cluster.peers import LEASE, REPLY, TICK_S, Peers
from brokers.engine.node.cluster.provisioning import DefaultAccess, StartupDefinitions
from brokers.engine.node.cluster.replication import Replication
from brokers.engine.node.cluster.rpc import Calls, Committer, LeaderRouter
from brokers.engine.node.cluster.snapshots import Compaction, Snapshots
from brokers.engine.node.cluster.startup import Startup
from brokers.engine.node.disk_scan import DiskScan
from brokers.engine.node.listeners.amqp import AmqpListener, AmqpSocket, ClientSockets, ListenerConfig
from brokers.engine.node.listeners.backpressure import QueueBackpressure
from brokers.engine.node.listeners.broker import NodeBroker
from brokers.engine.node.listeners.consumer_timeouts import AckTimeouts
from brokers.engine.node.listeners.direct_reply_to import Replies
from brokers.engine.node.listeners.revocation import Revocation
from brokers.engine.node.listeners.tunnel import TunnelHandshake
from brokers.engine.node.local_node import Credentials, LocalNode
from brokers.engine.node.queues.dead_letters import DeadLettering
from brokers.engine.node.queues.delays import DelayedApi, Delays
from brokers.engine.node.queues.lifecycle import QueueLifecycle
from brokers.engine.node.queues.manager import Queues
from brokers.engine.node.queues.repairs import Repairs
from brokers.engine.node.queues.replica_store import ReplicaStore
from brokers.engine.node.queues.scrub import Scrub
from brokers.engine.node.queues.surplus_replicas import SurplusReplicas
from brokers.engine.node.resource_limits import ResourceLimits
from brokers.engine.node.scheduler import Scheduler
from brokers.engine.storage.errors import LogFull
from brokers.engine.storage.sync_marker import SyncMarker
from brokers.environment import env

TICK = TICK_S
SHUTDOWN_TIMEOUT_S = 3.0
"""Maximum time that a shutdown waits for leadership transfers and pending acknowledgements."""
MAX_TURN_S = 0.02
"""Maximum duration of one loop iteration, after which the sockets and the peers' heartbeats are read again."""

_log = logging.getLogger(__name__)


class Node:
    """Assembles the components of a node and runs its loop.

    Every component receives its collaborators through its constructor. Where two components depend on each other,
    the one that is built first receives a callback that looks up the other at call time. No component imports
    this module.

    ``request_shutdown`` is called when the control API receives a ``shutdown`` call.
    """

    def __init__(
        self,
        config: ClusterConfig,
        me: NodeConfig,
        loop: asyncio.AbstractEventLoop,
        request_shutdown: Callable[[], None] = lambda: None,
    ) -> None:
        self.turn_count = 0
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
        credentials = Credentials(config)
        self._join_secret = credentials.join_secret
        self._build_cluster(credentials)
        self._build_broker(credentials, listener_config)
        committer = Committer(self.scheduler, self.broker)
        self.console_fence: ConsoleFence = ConsoleFence(self.metadata, committer, self.lease, self.broker)
        self._build_state_machines(committer, credentials)
        self.startup.recover()
        self._build_statistics(listener_config)
        self._build_management(committer, credentials, listener_config, request_shutdown)

    # -- assembly -------------------------------------------------------------------------------------

    def _build_cluster(self, credentials: Credentials) -> None:
        """Build the log, the peer links and the metadata service."""
        config, me, boot = self.local.config, self.local.me, self.local.boot
        data_dir = config.data_dir(me.name)
        self.sync_marker = SyncMarker(data_dir.with_name(f"{me.name}.synced"))
        self.clock = SteadyClock(self.sync_marker)
        self.metadata = Metadata()
        self.replication = Replication(
            me.id,
            boot,
            data_dir / "log",
            self.scheduler.loop,
            self.sync_marker,
            wake=self.scheduler.wake,
            on_failure=self._on_log_failure,
            peer_ids=[node.id for node in config.nodes if node.id != me.id],
            scale_buffer=self.memory.scale_buffer,
        )
        self.memory.add_cache(self.replication.log.resize_caches)
        self.peers: Peers = Peers(
            me,
            boot,
            config.cluster_id,
            credentials.secrets,
            self.sync_marker,
            self.clock,
            self.replication.reportable_position,
            lambda: self.metadata.state.format,
            credentials.links,
            on_peer_record=self.replication.check_peer_record,
            on_up=lambda node, peer_boot: self.dispatcher.on_peer_up(node, peer_boot),
            on_down=lambda node: self.dispatcher.on_peer_down(node),
            on_frame=lambda node, channel, frame, rest: self.dispatcher.on_frame(node, channel, frame, rest),
            scale_buffer=self.memory.scale_buffer,
        )
        self.peers.trust(config.rotating_certificates())
        self.directory = Directory(self.metadata, self.local, self.peers)
        self.lease = TopologyLease(
            me.id,
            send=lambda node, frame: self.peers.send(node, LEASE, [frame]),
            clock=lambda: boot_time_ns() / 1e9,
            log_status=partial(metadata_log_status, self.replication),
            members=lambda: self.metadata.state.nodes.keys(),
        )
        self.forwarder = MetadataForwarder(self.scheduler, self.peers, self.replication, self.lease)
        self.service: MetadataService = MetadataService(
            self.metadata,
            boot,
            forward=self.forwarder.forward,
            on_event=lambda event: self.applier.on_event(event),
            on_own_change=lambda command, result: self.broker.events.command_applied(command, result),
        )
        self.calls = Calls(
            self.metadata,
            self.local,
            self.directory,
            self.peers,
            self.lease,
            fence=lambda method, params, run: self.console_fence.run(method, params, run),
        )
        self._locator = Locator(self.metadata, self.local, credentials, self.peers, self.calls)
        self.compaction = Compaction(self.replication.log, self.scheduler.loop)
        self.disks = SlowDiskDetector()

    def _build_broker(self, credentials: Credentials, listener_config: ListenerConfig) -> None:
        """Build the components that messages pass through: listener, broker, flow control and queues."""
        connections: dict[Connection, str] = {}
        time_slice, flow, input_memory = (
            TimeSlice(time.monotonic),
            PublishFlowControl(self.lease.is_valid),
            InputMemory(),
        )
        revocation = Revocation(self.metadata, time_slice, lambda connection: connections.get(connection, ""))
        self.sockets = ClientSockets(self.scheduler)
        self.queues: Queues = Queues(
            self.metadata,
            self.local,
            self.scheduler,
            self.clock,
            self.directory,
            self.peers,
            self.replication,
            self.lease,
            revocation,
            self.memory,
            is_congested=self.sockets.is_congested,
            unreachable_nodes=lambda: self.lost_nodes.unreachable(),
            on_dead_letters=lambda leader: self.dead_letters.send(leader),
            on_last_consumer_gone=lambda group: self.lifecycle.on_last_consumer_gone(group),
            on_closed=lambda group, reason: self.lifecycle.on_closed(group, reason),
            on_link_lost=lambda group: self.lifecycle.on_link_lost(group),
        )
        self.delays = Delays(self.metadata, self.queues, self.scheduler.loop)
        self.dead_letters = DeadLettering(
            self.metadata,
            self.queues.link,
            lambda leader: self.queues.schedule_group(leader.group),
            self.queues.fences.guard,
            self.queues.exchange_taps,
        )
        self.isolation = Isolation(
            self.local, self.scheduler, self.peers, self.replication, self.lease, connections
        )
        self.alarms: Alarms = Alarms(
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.lease,
            self.queues,
            flow,
            input_memory,
            max_message_size=listener_config.connection.max_message_size,
            exempt_bytes=lambda: self.backpressure.exempt_bytes,
        )
        self.backpressure = QueueBackpressure(
            self.scheduler, self.directory, self.queues, self.alarms, connections
        )
        self.replies = Replies(
            self.local.me.id,
            lambda node, parts, address: self.peers.send(node, REPLY, parts, address),
            self.lease.is_current,
        )
        self.broker = NodeBroker(
            self.metadata,
            self.local,
            self.scheduler,
            self.clock,
            self.directory,
            self.replication,
            self.service,
            self.lease,
            self.queues,
            self.isolation,
            self.backpressure,
            self.replies,
            revocation,
            flow,
            input_memory,
            time_slice,
            connections,
            credentials.console_passwords,
            listener_config.oauth,
        )
        self.ack_timeouts = AckTimeouts(self.queues, self.sockets)
        accept = partial(
            AmqpSocket, self.scheduler, self.clock, self.queues, self.broker, self.sockets, listener_config
        )
        self.listener = AmqpListener(self.local, listener_config, accept)
        self._accept_tunnel = partial(
            TunnelHandshake, self.local, credentials, partial(accept, is_tunneled=True)
        )

    def _build_state_machines(self, committer: Committer, credentials: Credentials) -> None:
        """Build the components that react to committed entries and to peers."""
        self.snapshots = Snapshots(self.replication, self.queues, self.metadata)
        self.repairs = Repairs(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.replication,
            self.calls,
            self.queues,
            self.snapshots,
        )
        scan_file = self.local.config.data_dir(self.local.me.name) / "log" / "scan"
        self.disk_scan = DiskScan(self.metadata, self.replication.log, scan_file, self._scan_interval_s)
        self.replica_store = ReplicaStore(self.scheduler, self.replication, self.queues)
        self.memberships = Memberships(
            self.metadata,
            self.local,
            self.scheduler,
            self.peers,
            self.replication,
            self.service,
            self.queues,
            self.replica_store,
        )
        self.machines = Machines(
            self.metadata,
            committer,
            self.local,
            credentials,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.calls,
        )
        self.lost_nodes = LostNodes(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.lease,
            self.queues,
            self.isolation,
        )
        self.draining = Draining(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.replication,
            self.queues,
            self.broker,
        )
        self.lifecycle = QueueLifecycle(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.replication,
            self.queues,
            self.replica_store,
            self.delays,
            self.dead_letters,
            self.memberships,
            self.broker,
            self.sockets,
        )
        self.applier = Applier(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.replication,
            self.service,
            self.lease,
            self.queues,
            self.snapshots,
            self.memberships,
            self.machines,
            self.broker,
            self.lifecycle,
        )
        self.dispatcher: PeerDispatcher = PeerDispatcher(
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.lease,
            self.calls,
            self.queues,
            self.machines,
            self.replies,
            self.forwarder,
            on_json=lambda node, data: self.api.on_json(node, data),
        )
        self.startup = Startup(
            self.metadata,
            self.local,
            self.scheduler,
            self.replication,
            self.service,
            self.lease,
            self.queues,
            self.replica_store,
            self.snapshots,
            self.memberships,
            self.machines,
            self.lifecycle,
            self._default_access,
        )

    def _build_statistics(self, listener_config: ListenerConfig) -> None:
        usage = UsageMeter(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.queues,
            self.alarms,
            self.broker,
            self.sockets,
            listener_config,
        )
        statistics = Statistics(
            self.metadata,
            self.local,
            self.scheduler,
            self.clock,
            self.directory,
            self.peers,
            self.replication,
            self.queues,
            self.isolation,
            self.alarms,
            self.disks,
            self.broker,
            self.sockets,
            listener_config,
            self.draining,
            usage,
            self.repairs,
            self.disk_scan,
        )
        queue_rows = QueueRows(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.replication,
            self.queues,
            self.broker,
        )
        self.view = ClusterRows(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.queues,
            self.alarms,
            self.broker,
            statistics,
            queue_rows,
        )

    def _build_management(
        self,
        committer: Committer,
        credentials: Credentials,
        listener_config: ListenerConfig,
        request_shutdown: Callable[[], None],
    ) -> None:
        """Build the control server and register the methods of the control API."""
        router = LeaderRouter(self.metadata, self.scheduler, self.peers, self.calls, self.queues)
        balancer = Balancer(
            self.metadata,
            self.scheduler,
            self.directory,
            self.replication,
            self.calls,
            self.queues,
            self.disks,
        )
        client_rows = ClientRows(
            self.metadata, self.local, self.scheduler, self.queues, self.sockets, self.broker.traffic
        )
        traffic = TrafficApi(self.metadata, self.local, self.calls, self.broker)
        nodes = NodesApi(
            self.metadata,
            committer,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.calls,
            self.machines,
            self.draining,
            balancer,
            self.view.usage,
            self.view.connections_of,
        )
        scrub = Scrub(
            self.metadata,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.calls,
            self.queues,
            self.replica_store,
            self.memberships,
        )
        surplus = SurplusReplicas(
            self.metadata,
            self.local,
            self.directory,
            self.peers,
            self.replication,
            self.calls,
            self.queues,
            self.replica_store,
        )
        self.api = NodeApi(
            self.metadata,
            router,
            self.local,
            self.scheduler,
            self.directory,
            self.peers,
            self.replication,
            self.calls,
            self.queues,
            self.machines,
            listener_config,
            self.draining,
            self.view,
            nodes,
            scrub,
            surplus,
            request_shutdown,
            self.broker.activity,
            traffic,
        )
        self.control = ControlServer(
            self.api,
            credentials.secrets,
            links=credentials.links,
            lookup_secret=self.machines.lookup_invitation_secret,
        )
        attachments = AttachmentsApi(self.metadata, self.local, credentials, self.lease)
        apis = (
            attachments,
            self.api,
            self._locator,
            self.machines,
            nodes,
            scrub,
            surplus,
            self.repairs,
            self.disk_scan,
            SalvageApi(
                self.metadata,
                self.local,
                self.scheduler,
                self.directory,
                self.replication,
                self.calls,
                self.queues,
                self.repairs,
            ),
            AdminApi(self.metadata, committer, self.broker, self.view.connections),
            ClientsApi(
                self.metadata, self.local, self.peers, self.calls, self.queues, self.broker, client_rows
            ),
            ClientDetailsApi(
                self.metadata,
                self.local,
                self.calls,
                self.queues,
                self.sockets,
                self.ack_timeouts,
                client_rows,
            ),
            OverviewApi(
                self.metadata,
                self.local,
                self.scheduler,
                self.calls,
                self.broker,
                self.listener,
                listener_config,
                self.view,
            ),
            RotationApi(
                self.metadata,
                committer,
                self.local,
                credentials,
                self.peers,
                self.lease,
                self.machines,
                self.broker,
                self.control,
                attachments,
            ),
            ArchiveApi(
                self.metadata,
                self.local,
                self.scheduler,
                self.directory,
                self.replication,
                self.queues,
                self.snapshots,
            ),
            BackupApi(
                self.metadata,
                self.local,
                self.scheduler,
                self.clock,
                self.directory,
                self.calls,
                self.queues,
                self.alarms,
                self.view,
            ),
            AuthenticationApi(self.metadata, self.local, self.broker.logins, self.lease),
            BrowseApi(self.metadata, router),
            MessageGroupsApi(self.metadata, router),
            ConsoleHostApi(self.metadata, committer, self.local, self.broker),
            DelayedApi(self.metadata, router, self.scheduler, self.delays),
            DiscoveryApi(self.metadata, self.local, self.peers, self.lease),
            ForcedRecoveryApi(
                self.metadata,
                committer,
                self.local,
                self.scheduler,
                self.directory,
                self.peers,
                self.replication,
                self.queues,
                self.replica_store,
            ),
            HistoryApi(self.metadata, router),
            RetentionLeaseApi(self.metadata, self.scheduler, self.queues),
            user_messages := UserMessagesApi(
                self.metadata, committer, self.scheduler, self.broker, listener_config.connection
            ),
            MessagesApi(
                self.metadata, committer, self.scheduler, self.queues, self.broker, user_messages.publish
            ),
            RedriveApi(self.metadata, router, self.local, self.scheduler, self.queues),
            ReplayApi(
                self.metadata,
                router,
                self.local,
                self.scheduler,
                self.directory,
                self.peers,
                self.calls,
                self.queues,
                self.alarms,
            ),
            NodeLogsApi(self.metadata, self.local, self.peers, self.calls),
            SurveyApi(self.metadata, router, self.calls, self.queues),
            TailsApi(
                self.metadata, self.calls, self.queues, self.broker.router.invalidate_routes, self.clock.now
            ),
            TrafficControlApi(self.metadata, router, self.scheduler, self.queues, self.view),
            TopologyApi(self.metadata, self.queues, self.calls),
            traffic,
        )
        for api in apis:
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
            self._tick(),
            self._join_secret.follow_file(),
            self._locator.run(),
            self.disk_scan.run(),
        ):
            self._tasks.append(self.scheduler.loop.create_task(work))
            self._tasks[-1].add_done_callback(self.scheduler.fail_on_error)
        self.scheduler.wake()
        await self.startup.join()
        await self._definitions.run(self.calls.call)
        hosts = await self.listener.start()
        self.clock.in_use = True
        self.local.ready.set()
        _log.info("%s serves AMQP on %s, port %s", me.name, " and ".join(hosts), me.amqp)

    async def stop(self) -> None:
        """Transfer leaderships, close the client connections, and close the peer links and the log."""
        self.local.draining = True
        self.view.report_shutdown()
        deadline = self.scheduler.now() + SHUTDOWN_TIMEOUT_S
        self.listener.close()
        await self.transfer_leaderships(SHUTDOWN_TIMEOUT_S)
        self.sockets.close_all("broker is shutting down")
        await asyncio.sleep(TICK)
        while self.scheduler.now() < deadline:
            # Messages acknowledged during a leader change would be redelivered unless the new leader learns
            # of it.
            if not any(link.settling for link in self.queues.links.values()):
                break
            await asyncio.sleep(TICK)
        self.lease.release()
        if self.broker.token_logins is not None:
            self.broker.token_logins.keys.close()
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
            await asyncio.sleep(TICK)

    # -- the loop -------------------------------------------------------------------------------------

    async def _tick(self) -> None:
        scheduler = self.scheduler
        last_tick_at = scheduler.now()
        last_slow_tick_at = last_tick_at
        cpu_time = time.thread_time()
        while True:
            await asyncio.sleep(TICK)
            now = scheduler.now()
            scheduler.awake.tick(now)
            self.alarms.record_loop_delay(now - last_tick_at - TICK)
            self.console_fence.tick()
            self.lease.tick()
            self.backpressure.tick()
            self.alarms.tick()
            previous_cpu_time, cpu_time = cpu_time, time.thread_time()
            scheduler.longest_turn = max(
                scheduler.longest_turn, min(now - last_tick_at - TICK, cpu_time - previous_cpu_time)
            )
            last_tick_at = now
            self.replication.tick(now)
            self.peers.tick()
            self.queues.send_deferred_hellos()
            self.queues.resume_suspended()
            self.queues.resume_throttled()
            self.queues.give_up_on_silent_nodes()
            self.lifecycle.close_crashed()
            self.queues.release_acks()
            self.queues.fire_timers()
            self.queues.resume_deliveries()
            self.replies.resume_deliveries()
            self.delays.tick()
            self.service.tick(now)
            self.broker.requests.tick()
            self.isolation.tick()
            self.lost_nodes.tick()
            self.snapshots.check(now, is_disk_low=DISK in self.alarms.active)
            self.repairs.tick()
            self.startup.bootstrap()
            if now - last_slow_tick_at >= 0.5:
                last_slow_tick_at = now
                self.sockets.schedule_checks()
                self.clock.check(self.peers.links, not self.metadata.state.by_group)
                self.disks.record_sample(self.local.me.id, self.replication.log.stalled_for(now))
                self.alarms.check()
                self.broker.events.report_alarms(self.alarms.active)
                self.ack_timeouts.check(now)
                self.compaction.check(now)
                self.memberships.check()
            self.sockets.tick()
            scheduler.wake()

    def _turn(self) -> None:
        if self._is_closing:
            return
        self.turn_count += 1
        try:
            self.broker.slice.run_deferred()
            self.queues.flush_links()
            deadline = time.monotonic() + MAX_TURN_S
            self._process(deadline)
            if self.replication.has_unwritten_records:
                self.replication.write()
                if self.replication.has_work:
                    self._process(deadline)
            self.scheduler.is_scheduled = False
            if self._has_work():
                self.scheduler.wake()
            if self.queues.stale_stats:
                self.view.on_queues_changed()
        except Exception as error:
            self.scheduler.fail(error)

    def _has_work(self) -> bool:
        """Return whether another iteration is needed.

        ``wake`` has no effect during an iteration, so work that is missing here would wait for the next tick.
        """
        return bool(
            self.queues.has_work
            or self.replication.has_work
            or self.replication.has_unwritten_records
            or self.sockets.dirty
            or self.broker.slice.deferred_count
        )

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
