"""The lifecycle of a broker node: its construction, startup, main loop and shutdown.

An event (a socket read, a message from a peer, a completed fsync) only changes state and requests a *turn*: one
loop iteration that advances all components and writes to each socket once. This batches work automatically: the
busier the node, the more each turn handles.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.config import ClusterConfig, NodeConfig
from brokers.embedded.engine.core.memory import MemoryBudget
from brokers.embedded.engine.links.api import LinksApi
from brokers.embedded.engine.management.assembly import ManagementAssembly
from brokers.embedded.engine.node.assembly import MaintenanceAssembly
from brokers.embedded.engine.node.cluster.applier import Applier
from brokers.embedded.engine.node.cluster.assembly import ClusterAssembly
from brokers.embedded.engine.node.cluster.peer_dispatcher import PeerDispatcher
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess, StartupDefinitions
from brokers.embedded.engine.node.cluster.shutdown import Shutdown
from brokers.embedded.engine.node.listeners.amqp import ListenerConfig
from brokers.embedded.engine.node.listeners.assembly import MessagingAssembly
from brokers.embedded.engine.node.listeners.broker import NodeBroker
from brokers.embedded.engine.node.local_node import LocalNode
from brokers.embedded.engine.node.mqtt.sessions import MqttSessions
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.node.scheduler import Scheduler
from brokers.embedded.engine.standby.roles import SiteApi
from brokers.system.environment import env

MAX_TURN_S = 0.02
"""Maximum duration of one loop iteration, after which the sockets and the peers' heartbeats are read again."""

_log = logging.getLogger(__name__)


class Node:
    """Builds a node layer by layer, starts it, runs its turns and stops it.

    A component receives its collaborators through its constructor, and registers its work with the scheduler.
    A call into a higher layer goes through a callback or an extension point (docs/internals/architecture.md).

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
        scan_interval_s = env.MQ_DISK_SCAN_INTERVAL
        local_nodes = sum(1 for node in config.nodes if node.host == me.host)
        self.memory = MemoryBudget(ResourceLimits.from_environment(local_nodes, 0).memory_bytes)
        default_access = DefaultAccess.from_environment()
        self._definitions = StartupDefinitions(self.local)

        self.base = base = ClusterAssembly(
            self.local,
            self.scheduler,
            self.memory,
            on_event=lambda event: self.applier.on_event(event),
            on_own_change=lambda command, result: self.broker.events.command_applied(command, result),
            run_with_token=lambda *call: management.console_tokens.run(*call),
        )
        self.clients = clients = MessagingAssembly(base, self.memory, listener_config)
        cluster = base.components
        messaging = clients.components
        self.mqtt = MqttSessions(cluster, messaging, clients.listener, clients.lost_nodes)
        self.maintenance = maintenance = MaintenanceAssembly(base, clients, default_access, scan_interval_s)
        self.links = LinksApi(cluster, messaging, clients.listener, clients.lost_nodes)
        self.sites = SiteApi(cluster, messaging, base.credentials, maintenance.snapshots)
        self.metadata = cluster.metadata
        self.replication = cluster.replication
        self.peers = cluster.peers
        self.clock = cluster.clock
        self.lease = cluster.lease
        self.calls = cluster.calls
        self.queues = messaging.queues
        self.sockets = messaging.sockets
        self.alarms = messaging.alarms
        self.service = base.service
        self.listener = clients.listener
        self.broker: NodeBroker = messaging.broker
        self.applier: Applier = maintenance.applier

        maintenance.startup.recover()  # Replays the log, so all extensions of queues must be installed.
        management: ManagementAssembly = ManagementAssembly(
            base, clients, maintenance, self.sites.lookup_secret, request_shutdown
        )
        self.view = management.view
        self.api = management.api
        self.control = management.control
        self.id_indexer = management.id_indexer
        self.shutdown = Shutdown(cluster, messaging, maintenance.draining, self.view.report_shutdown)
        self.peers.handler = PeerDispatcher(
            cluster,
            self.queues,
            maintenance.machines,
            clients.replies,
            base.forwarder,
            clients.isolation,
            on_json=self.api.on_json,
        )

    # -- startup and shutdown -------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect to the peers, catch up with the metadata, then accept clients."""
        me = self.local.me
        await self.peers.start(
            (node for node in self.local.config.nodes if node.id != me.id),
            self.control.accept,
            self.clients.accept_tunnel,
        )
        for work in (
            self.scheduler.run_ticks(),
            self.base.credentials.join_secret.follow_file(),
            self.base.credentials.attachment_keys.retire_permanent_key(lambda: self.peers.format),
            self.base.locator.run(),
            self.maintenance.disk_scan.run(),
        ):
            self._tasks.append(self.scheduler.loop.create_task(work))
            self._tasks[-1].add_done_callback(self.scheduler.fail_on_error)
        self.scheduler.wake()
        await self.maintenance.startup.join()
        await self.sites.contact_before_serving()
        if self.metadata.state.site.is_writable:  # A standby has the definitions of its primary.
            await self._definitions.run(self.calls.call, self.metadata.state.cluster)
        self.alarms.check()  # The shares must be known before the first client.
        hosts = await self.listener.start()
        self.clock.in_use = True
        self.local.ready.set()
        _log.info("%s serves AMQP on %s, port %s (%s build)", me.name, " and ".join(hosts), me.amqp, BUILD)

    async def stop(self) -> None:
        """Finish the clients' work and transfer the leaderships, then close the peer connections and the log."""
        self.shutdown.announce()
        await self.links.stop()
        self.listener.close()
        await self.shutdown.run()
        self.lease.release()
        if self.broker.token_logins is not None:
            self.broker.token_logins.keys.close()
        if self.broker.logins.chain is not None:
            self.broker.logins.chain.close()
        await self.peers.close()
        # The loop keeps running while the log closes, and nothing may be appended from here on.
        self._is_closing = True
        self.maintenance.repairs.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.to_thread(self.replication.log.close)

    # -- turns ----------------------------------------------------------------------------------------

    def _turn(self) -> None:
        if self._is_closing:
            return
        try:
            self.broker.slice.run_deferred()
            started_at = time.monotonic()
            if self.queues.has_held_deliveries:
                self.queues.resume_deliveries()
            self.queues.flush_proxies()
            deadline = started_at + MAX_TURN_S  # Raft and the queues get one step even after it.
            self._process(deadline)
            if self.replication.has_unwritten_records:
                self.replication.write()
                if self.replication.has_work and time.monotonic() < deadline:
                    self._process(deadline)
            if time.monotonic() > deadline:
                self.scheduler.slice.record(started_at, "replication, publishes and deliveries")
            self.scheduler.end_turn()
            self.queues.restart_delivery_slice()
            if self.queues.stale_stats:
                self.view.on_queues_changed()
        except Exception as error:
            self.scheduler.fail(error)

    def _process(self, deadline: float) -> None:
        """Run Raft and the queues until ``deadline``, and write to the sockets."""
        replication = self.replication
        peers = self.peers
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
