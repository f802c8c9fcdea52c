"""A node: one event loop that owns the sockets, the links and the log, and turns.

Whatever happens (a read, a frame of a peer, a finished sync) only changes state and asks for a *turn*; the
turn then moves everything on and writes each socket once. So work is batched by itself: the busier the
node, the more a turn carries.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from brokers.engine.config import ClusterConfig, NodeConfig, named_zone
from brokers.engine.core.amqp.connection import Connection
from brokers.engine.core.amqp.consumer import Consumer
from brokers.engine.core.lease import MAX_TRANSIT_S, LogStatus, TopologyLease
from brokers.engine.core.model import commands, events
from brokers.engine.core.model.metadata import Metadata
from brokers.engine.core.model.passwords import SALT_BYTES, hash_password
from brokers.engine.core.model.placement import SlowDisks
from brokers.engine.core.model.policies import effective_policy, merged
from brokers.engine.core.model.queue_settings import settings
from brokers.engine.core.model.queue_state import QueueState
from brokers.engine.core.model.topology import DELAY_QUEUE, NodeInfo, QueueInfo
from brokers.engine.core.raft.multi import empty_image
from brokers.engine.core.raft.records import KIND_DATA, Entry, GroupImage, Snapshot
from brokers.engine.core.raft.types import Membership, Role, RoleChange
from brokers.engine.node import listening, oauth_settings
from brokers.engine.node.ack_timeouts import AckTimeouts
from brokers.engine.node.alarms import DISK, Alarms
from brokers.engine.node.backpressure import QueueBackpressure
from brokers.engine.node.broker import NodeBroker
from brokers.engine.node.calls import Calls
from brokers.engine.node.clocks import Awake, SteadyClock, since_boot
from brokers.engine.node.dead_letters import DeadLettering
from brokers.engine.node.delays import Delays
from brokers.engine.node.draining import hand_over
from brokers.engine.node.firehose import TRACE_EXCHANGE, trace_exchange
from brokers.engine.node.isolation import Isolation
from brokers.engine.node.listener import (
    AmqpSocket,
    amqp_gate,
    connection_settings,
    listening_hosts,
    max_connections,
)
from brokers.engine.node.lost_nodes import LostNodes
from brokers.engine.node.machines import Machines
from brokers.engine.node.membership import Memberships, founders
from brokers.engine.node.metadata_service import METADATA_GROUP, MetadataService
from brokers.engine.node.peers import (
    COMMAND,
    DELIVERY,
    JSON,
    LEASE,
    METADATA,
    RAFT,
    REPLY,
    SESSION,
    TICK_S,
    Peers,
)
from brokers.engine.node.queues import Queues
from brokers.engine.node.replication import Replication
from brokers.engine.node.replies import Replies
from brokers.engine.node.snapshots import Compaction, Snapshots
from brokers.engine.node.tls import TlsCertificates, from_environment
from brokers.engine.storage.errors import LogFull
from brokers.engine.storage.witness import Witness

TICK = TICK_S
CLOCK_BYTES = 8
"""Size of the clock reading in front of a ``COMMAND`` frame."""
PATIENCE = 3.0
"""Seconds that a node that stops takes at most for the sake of others."""
TURN = 0.02
"""Seconds that a turn may take before sockets, and with them the peers' heartbeats, get their turn again."""

_log = logging.getLogger(__name__)


class Node:
    """The parts of a node and how they move. ``failed`` resolves when the node cannot go on."""

    def __init__(self, config: ClusterConfig, me: NodeConfig, loop: asyncio.AbstractEventLoop) -> None:
        self.config = config
        self.me = me
        self.boot = secrets.randbits(63) | 1
        self.started = loop.time()
        self.awake = Awake(self.started)
        self.failed: asyncio.Future[Exception] = loop.create_future()
        self.ready = asyncio.Event()
        """Set when clients are served."""
        self.sockets: dict[Connection, AmqpSocket] = {}
        self.oauth = oauth_settings.from_environment()
        self.connection_settings = connection_settings()
        if self.oauth is not None:
            frame_max = self.connection_settings.handshake_frame_max + oauth_settings.MAX_TOKEN_BYTES
            self.connection_settings = replace(self.connection_settings, handshake_frame_max=frame_max)
        self.max_connections = max_connections()
        tls_settings = from_environment(config, me)
        self.tls = None if tls_settings is None else TlsCertificates(tls_settings)
        self._gate = amqp_gate(self.max_connections)
        self.listening = listening.from_environment(config.host)
        self.links = config.links()
        self.secrets = config.secrets()
        self.console_passwords = config.console_passwords()
        self._zone = named_zone()
        self._servers: list[asyncio.Server] = []
        self.turned = 0
        self.longest_turn = 0.0
        """Seconds for which the loop was kept from its tick by the node's own work; ``Usage.report`` resets it."""
        self.draining = False
        self.on_shutdown: Callable[[], None] = lambda: None
        """Reports the shutdown to the peers, so that they can distinguish it from a crash."""
        self.loop = loop
        self._scheduled = False
        self._closing = False
        self._ticking: asyncio.Task[None] | None = None
        self._dirty_sockets: set[AmqpSocket] = set()
        self._last_heard: dict[int, float] = {}
        self._bootstrapping = False
        self.on_stirred: Callable[[], None] = lambda: None
        """Called after each turn that leaves news of queues."""
        self.on_json: Callable[[int, bytes], None] = lambda node, data: None
        folder = config.data_dir(me.name)
        self.witness = Witness(folder.with_name(f"{me.name}.synced"))
        self.clock = SteadyClock(self.witness)
        self.replication = Replication(
            me.id,
            self.boot,
            folder / "log",
            loop,
            self.witness,
            wake=self.wake,
            on_failure=self._on_log_failure,
            peer_ids=[node.id for node in config.nodes if node.id != me.id],
        )
        self.peers = Peers(
            me,
            self.boot,
            config.cluster_id,
            self.secrets,
            self.witness,
            self.clock,
            self.replication.reportable_position,
            lambda: self.service.metadata.state.format,
            self.links,
            on_known=self.replication.check_peer_record,
            on_up=self._on_peer_up,
            on_down=self._on_peer_down,
            on_frame=self._on_frame,
        )
        self.peers.trust(config.rotating_certificates())
        self.service = MetadataService(
            Metadata(), self.boot, forward=self._forward_metadata, on_event=self._on_event
        )
        self.queues = Queues(self)
        self.delays = Delays(self.service.metadata, self.queues, loop)
        self.dead_letters = DeadLettering(
            self.service.metadata,
            self.queues.link,
            lambda leader: self.queues.touch_group(leader.group),
            self.queues.fences.guard,
        )
        self.queues.on_letters = self.dead_letters.send
        self.lease = TopologyLease(
            me.id,
            send=lambda node, frame: self.peers.send(node, LEASE, [frame]),
            clock=lambda: since_boot() / 1e9,
            log_status=self._metadata_log_status,
            members=lambda: self.service.metadata.state.nodes.keys(),
        )
        self.isolation = Isolation(self)
        self.backpressure = QueueBackpressure(self)
        self.replies = Replies(
            me.id,
            lambda node, parts, address: self.peers.send(node, REPLY, parts, address),
            self.lease.is_current,
        )
        self.broker = NodeBroker(self, self.console_passwords)
        self.snapshots = Snapshots(self.replication, self.queues, self.service.metadata)
        self.compaction = Compaction(self.replication.log, loop)
        self.disks = SlowDisks()
        self.alarms = Alarms(self)
        self.ack_timeouts = AckTimeouts(self)
        self.memberships = Memberships(self)
        self.calls = Calls(self)
        self.machines = Machines(self)
        self.lost_nodes = LostNodes(self)
        self._recover()

    # -- start and end --------------------------------------------------------------------------------

    def _recover(self) -> None:
        images = {image.group: image for image in self.replication.images}
        image = images.pop(METADATA_GROUP, None) or self._new_image(METADATA_GROUP)
        snapshot = self.replication.add_group(image, founders(self))
        if snapshot is not None and snapshot.state:
            self.service.metadata.restore(snapshot.state)
        self.snapshots.metadata_applied(snapshot.index if snapshot else 0)
        if image.snapshot is None:
            # Who founded the cluster is known from the log alone from now on.
            self.replication.snapshot(METADATA_GROUP, 0, b"", 1)
            if self.replication.incomplete:
                self.replication.log.mark_damaged([METADATA_GROUP])
        for group, found in images.items():
            snapshot = self.replication.add_group(found)
            self.queues.add_replica(group, QueueState())
            if snapshot is not None:
                self.queues.on_installed(snapshot)
        self.replication.check_own_record()
        self.memberships.look_ahead()
        for info in self.service.metadata.state.queues():
            with self.queues.fences.guard(info.group):
                self._queue_created(info)

    async def start(self) -> None:
        """Link with the peers, come up to date, then serve clients."""
        await self.peers.start(node for node in self.config.nodes if node.id != self.me.id)
        self._ticking = self.loop.create_task(self._tick())
        self._ticking.add_done_callback(self._on_task_done)
        self.wake()
        await self._join()
        hosts = listening_hosts(self.listening.plain, self.me.amqp)
        accept = partial(AmqpSocket, self)
        self._servers = [await self._gate.listen(accept, hosts, self.me.amqp)]
        if self.tls is not None:
            port = self.tls.settings.port
            secured = listening_hosts(self.listening.tls, port)
            self._servers.append(await self._gate.listen(accept, secured, port, self.tls.context))
            _log.info("%s serves AMQP over TLS on %s, port %s", self.me.name, " and ".join(secured), port)
        self.clock.in_use = True
        self.ready.set()
        _log.info("%s serves AMQP on %s, port %s", self.me.name, " and ".join(hosts), self.me.amqp)

    async def _join(self) -> None:
        """Say that this process is a new one; what the former kept in memory is then gone."""
        state = self.service.metadata.state
        while self.me.id not in state.nodes:
            await asyncio.sleep(TICK)
            state = self.service.metadata.state
        await self._applied(commands.node_started(self.me.id, self.boot))
        # Only now is the metadata here sure to be current.
        self.lease.activate()
        nodes = self.service.metadata.state.nodes
        known = max((one.zone for one in nodes.values() if one.machine == self.me.host), default="")
        addresses = self.me.in_zone(known if self._zone is None else self._zone)
        if self.me.id in nodes and nodes[self.me.id].addresses != addresses:
            await self._applied(commands.add_node(self.me.name, addresses, self.me.id))
        lost = set(self.config.lost.values())
        if lost & nodes.keys():
            _log.warning("no client is served until 'mqconsole cluster recover' has come to its end")
        while lost & nodes.keys():  # a new queue would get replicas on them
            await asyncio.sleep(TICK)
            nodes = self.service.metadata.state.nodes
        self.machines.current()

    async def _applied(self, command: commands.Command) -> None:
        done = asyncio.Event()
        self.service.submit(command, lambda result: done.set(), self.now())
        await done.wait()

    async def stop(self) -> None:
        """Hand leaderships over, close clients, stop."""
        self.draining = True
        self.on_shutdown()
        deadline = self.now() + PATIENCE
        for server in self._servers:
            server.close()
        await self.hand_over(PATIENCE)
        for socket in list(self.sockets.values()):
            socket.connection.close("broker is shutting down")
            self.socket_dirty(socket)
        await asyncio.sleep(TICK)
        while self.now() < deadline:
            # What was acknowledged as leaders changed would come again, if nobody else knew of it.
            if not any(link.settling for link in self.queues.links.values()):
                break
            await asyncio.sleep(TICK)
        self.lease.release()
        if self.broker.token_logins is not None:
            self.broker.token_logins.keys.close()
        await self.peers.close()
        # The loop goes on while the log closes: nothing may be appended from here on.
        self._closing = True
        if self._ticking is not None:
            self._ticking.cancel()
        await asyncio.to_thread(self.replication.log.close)

    async def hand_over(self, within: float) -> None:
        """Have other nodes lead what this one leads, as far as that is possible ``within`` seconds."""
        deadline = self.now() + within
        groups = (METADATA_GROUP, *self.queues.replicas)
        while self.now() < deadline and hand_over(self, groups, len(groups), anyone=True):
            self.wake()
            await asyncio.sleep(TICK)

    # -- time -----------------------------------------------------------------------------------------

    def now(self) -> float:
        """Monotonic seconds."""
        return self.loop.time()

    async def _tick(self) -> None:
        last = self.now()
        slow = last
        worked = time.thread_time()
        while True:
            await asyncio.sleep(TICK)
            now = self.now()
            self.awake.tick(now)
            self.alarms.loop_delay(now - last - TICK)
            self.lease.tick()
            self.backpressure.tick()
            self.alarms.tick()
            before, worked = worked, time.thread_time()
            self.longest_turn = max(self.longest_turn, min(now - last - TICK, worked - before))
            last = now
            self.replication.tick(now)
            self.peers.tick()
            self.queues.resume()
            self.queues.go_on()
            self.queues.wait_for_the_living()
            self._close_crashed()
            self.queues.ring()
            self.queues.resume_deliveries()
            self.replies.resume_deliveries()
            self.delays.tick()
            self.service.tick(now)
            self.broker.requests.tick()
            self.isolation.tick()
            self.lost_nodes.tick()
            self.snapshots.check(now, hurry=DISK in self.alarms.raised)
            self._bootstrap()
            if now - slow >= 0.5:
                slow = now
                for socket in self.sockets.values():
                    socket.tick()
                    self._dirty_sockets.add(socket)
                self.clock.check(self.peers.links, not self.service.metadata.state.by_group)
                self.disks.look(self.me.id, self.replication.log.stalled_for(now))
                self.alarms.check()
                self.ack_timeouts.check(now)
                self.compaction.check(now)
                self.memberships.check()
            self.wake()

    def _bootstrap(self) -> None:
        state = self.service.metadata.state
        if state.cluster or self._bootstrapping or not self.replication.multi.is_leader(METADATA_GROUP):
            return
        self._bootstrapping = True
        nodes = [NodeInfo(node.id, node.name, node.addresses) for node in self.config.nodes]
        guest = hash_password("guest", secrets.token_bytes(SALT_BYTES))
        command = commands.bootstrap(self.config.cluster_id, "guest", guest, nodes)
        self.service.submit(command, self._bootstrapped, self.now())

    def _bootstrapped(self, result: object) -> None:
        self._bootstrapping = False

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self.fail(task.exception() or RuntimeError("a task of the node ended"))

    def fail(self, error: BaseException) -> None:
        """The node cannot go on: end the process, and let the peers serve."""
        _log.critical("node cannot go on: %r", error, exc_info=error)
        if not self.failed.done():
            self.failed.set_result(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    def _on_log_failure(self, error: Exception) -> None:
        if isinstance(error, LogFull):
            _log.error("%s", error)
        else:
            self.fail(error)

    # -- the turn -------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Ask for a turn."""
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._turn)

    def _turn(self) -> None:
        if self._closing:
            return
        self.turned += 1
        try:
            more = self.broker.slice.renew()
            self.queues.flush_links()
            until = time.monotonic() + TURN
            moved = True
            while moved and time.monotonic() < until:
                moved = self.queues.turn()
                moved |= self.replication.turn(self.peers, self, until)
            self._scheduled = False  # what has asked for a turn until now has had it
            if more or moved or self.queues.unflushed:
                self.wake()
            self.peers.flush()
            if self.queues.stirred:
                self.on_stirred()
            if self._dirty_sockets:
                sockets, self._dirty_sockets = self._dirty_sockets, set()
                for socket in sockets:
                    socket.flush()
        except Exception as error:
            self.fail(error)

    # -- consensus ------------------------------------------------------------------------------------

    def on_role(self, change: RoleChange) -> None:
        """See ``replication.StateMachines``."""
        if change.group == METADATA_GROUP:
            if change.leader or change.role is Role.LEADER:
                self.service.leader_changed(self.now())
            for vhost in self.service.metadata.state.vhosts:
                self._complete(vhost)
        else:
            self.queues.on_role(change, self.now())
            if change.role is Role.LEADER:
                self.memberships.led(change.group)

    def on_entries(self, group: int, entries: list[Entry]) -> None:
        """See ``replication.StateMachines``."""
        if group != METADATA_GROUP:
            self.queues.on_entries(group, entries, self.now(), self.last_heard)
            return
        for entry in entries:
            self.lease.applying(entry.index)
            if entry.kind == KIND_DATA:
                self.service.apply(entry.payload)
            self.snapshots.metadata_applied(entry.index)
        self.lease.applied()
        self.broker.requests.resume()

    def on_installed(self, snapshot: Snapshot) -> None:
        """See ``replication.StateMachines``."""
        if snapshot.group != METADATA_GROUP:
            self.queues.on_installed(snapshot)
            return
        self.lease.applying(snapshot.index)
        for event in self.service.metadata.restore(snapshot.state) if snapshot.state else ():
            if isinstance(event, events.QueueDeleted):
                self.broker.close_owner(event.info)  # A snapshot does not say why a queue was deleted.
            self._on_event(event)
        self.snapshots.metadata_applied(snapshot.index)
        self.lease.applied()

    def _metadata_log_status(self) -> LogStatus:
        status = self.replication.multi.status(METADATA_GROUP)
        is_led = status.leader and status.last_term == status.term
        return LogStatus(status.membership.voters, status.last, status.term if is_led else 0)

    def _forward_metadata(self, payload: bytes) -> bool:
        """Send a command to the metadata leader. Return whether it was sent."""
        multi = self.replication.multi
        leader = multi.leader_of(METADATA_GROUP)
        self.wake()
        if multi.is_leader(METADATA_GROUP):
            return multi.propose(METADATA_GROUP, payload) is not None
        if not leader:
            return False
        if not self.peers.supports_leases(leader):
            return self.peers.send(leader, METADATA, [payload], METADATA)
        clock = self.lease.peer_clock(leader)
        return clock is not None and self.peers.send(
            leader, COMMAND, [clock.to_bytes(CLOCK_BYTES) + payload], METADATA
        )

    def _on_command(self, frame: bytes) -> None:
        # A delayed command may have been withdrawn. If it has not, its sender repeats it.
        if self.lease.age_of(int.from_bytes(frame[:CLOCK_BYTES])) <= MAX_TRANSIT_S:
            self.replication.propose(METADATA_GROUP, frame[CLOCK_BYTES:])

    # -- what the metadata says -----------------------------------------------------------------------

    def _on_event(self, event: events.Event) -> None:
        self.broker.topology_changed(event)
        if not isinstance(event, events.QueueDeleted | events.QueueChanged | events.NodeChanged):
            self.lease.note_addition()
        if isinstance(event, events.QueueCreated):
            with self.queues.fences.guard(event.info.group):
                self._queue_created(event.info)
        elif isinstance(event, events.QueueDeleted):
            if event.reason is events.Reason.NODE_GONE:
                self.broker.close_owner(event.info)
            # One command can delete thousands of queues. No route leads to them any more, so the rest can wait.
            self.broker.slice.run(partial(self._queue_deleted, event.info, event.reason))
        elif isinstance(event, events.NodeChanged):
            self.machines.changed()
            self._check_replaced(event.node)
        elif isinstance(event, events.NodeRemoved):
            self.machines.changed()
        elif isinstance(event, events.QueueChanged):
            self.queues.changed.add(event.after.group)
            self.queues.stirred.add(event.after.group)
            self.memberships.queue_changed(event.before, event.after)
        elif isinstance(event, events.PoliciesChanged):
            vhost = self.service.metadata.state.vhosts.get(event.vhost)
            for info in vhost.queues.values() if vhost is not None else ():
                self.broker.slice.run(partial(self._reconfigure, info.group))
        elif isinstance(event, events.VHostCreated):
            self._complete(event.name)

    def _complete(self, vhost: str) -> None:
        """See to it that a vhost has the firehose's exchange, which versions before it did not make.

        By a command that these know too: replicas must not differ in what a new vhost is born with.
        """
        exchanges = self.service.metadata.state.vhosts[vhost].exchanges
        if TRACE_EXCHANGE not in exchanges and self.replication.multi.is_leader(METADATA_GROUP):
            command = commands.declare_exchange(trace_exchange(vhost))
            self.service.submit(command, lambda result: None, self.now())

    def _reconfigure(self, group: int) -> None:
        """Apply the current policies to a queue, unless it has been deleted since they changed."""
        info = self.service.metadata.state.by_group.get(group)
        if info is not None:
            with self.queues.fences.guard(group):
                self._configure(info)

    def _configure(self, info: QueueInfo) -> None:
        """Put what the queue's arguments and the policies of its vhost ask for into force."""
        vhost = self.service.metadata.state.vhosts.get(info.vhost)
        policy, operator = effective_policy(vhost, info) if vhost is not None else (None, None)
        names = [found.name if found is not None else None for found in (policy, operator)]
        self.queues.policies[info.group] = names[0], names[1]
        self.queues.configure(info.group, settings(info.arguments, info.type, merged(policy, operator)))

    def _queue_created(self, info: QueueInfo) -> None:
        if info.type == DELAY_QUEUE:
            self.delays.add(info.group)
        self._configure(info)
        self.queues.announce(info)
        if info.home == self.me.id:
            self.queues.add_transient(info)
        elif self.me.id in info.replicas and info.group not in self.queues.replicas:
            self.found_replica(info, self.memberships.at_first(info))
            if info.replicas[0] == self.me.id:
                self.replication.multi.campaign(info.group, self.now())

    def _queue_deleted(self, info: QueueInfo, reason: events.Reason) -> None:
        self.delays.remove(info.group)
        self.dead_letters.forget(info.group)
        self._cancel(self.queues.remove(info, reason))
        self.replication.remove_group(info.group)

    def drop_replica(self, group: int) -> None:
        """Forget what this node has of a queue that others keep."""
        self.queues.drop_replica(group)
        self.replication.remove_group(group)
        self.wake()

    def found_replica(self, info: QueueInfo, members: Membership) -> None:
        """Begin a replica of a queue on this node, with an empty log."""
        state = QueueState.founded(info.arguments)
        self.queues.add_replica(info.group, state)
        self.replication.add_group(self._new_image(info.group), members)
        # After a restart the log alone tells who founded the group, and what its state began with.
        self.replication.snapshot(info.group, 0, state.dump(), 1)
        if self.replication.incomplete:
            self.replication.log.mark_damaged([info.group])

    def _new_image(self, group: int) -> GroupImage:
        """The image of a group of which the log has nothing: because it is new, or because that was lost.

        If it was lost, this replica may have voted and acknowledged entries: it must not vote before its peers have
        repaired it.
        """
        return empty_image(group)._replace(damaged=1 if self.replication.incomplete else None)

    def _check_replaced(self, node: NodeInfo) -> None:
        """Two processes must not be one node: the one that started later is."""
        if node.id == self.me.id and node.boot != self.boot and self.ready.is_set():
            self.fail(RuntimeError(f"another process has started as {self.me.name}; this one ends"))

    def _close_crashed(self) -> None:
        """Clients of queues that no replica can serve are told so: they must not wait for it."""
        for group in self.queues.fences.groups:
            info, link = self.service.metadata.state.by_group.get(group), self.queues.links.get(group)
            if info is None or link is None or link.crashed:
                continue
            if self.queues.fences.closes(info, self.live_nodes()):
                self._cancel(link.closed(crashed=True))

    def _cancel(self, consumers: Iterable[Consumer]) -> None:
        for consumer in consumers:
            consumer.channel.cancelled_by_broker(consumer)
            socket = self.sockets.get(consumer.channel.connection)
            if socket is not None:
                self.socket_dirty(socket)

    def on_link_lost(self, group: int) -> None:
        """Who uses the queue isn't known for sure any more: clients of its vhost on this node have to reconnect."""
        info = self.service.metadata.state.by_group.get(group)
        if info is not None:
            self.broker.disconnect(lambda c: c.vhost == info.vhost, "an error in this node; see its log")

    def on_deserted(self, group: int) -> None:
        """The last consumer of a queue left."""
        info = self.service.metadata.state.by_group.get(group)
        if info is not None and info.auto_delete:
            self.queues.close(group, events.Reason.UNUSED)

    def on_closed(self, group: int, reason: events.Reason) -> None:
        """A queue led here takes nothing more: it is deleted."""
        info = self.service.metadata.state.by_group.get(group)
        if info is not None:
            self.broker.delete_closed(info, reason)

    # -- peers ----------------------------------------------------------------------------------------

    def live_nodes(self) -> list[int]:
        """This node and those in reach."""
        return sorted((self.me.id, *self.peers.links))

    def node_name(self, node: int) -> str:
        """The name of a node by its id."""
        known = self.service.metadata.state.nodes.get(node)
        return known.name if known is not None else f"node{node}"

    def queue_name(self, group: int) -> str:
        """What is told of a queue where an operator reads it."""
        info = self.service.metadata.state.by_group.get(group)
        return f"group {group}" if info is None else f"queue '{info.name}' in vhost '{info.vhost}'"

    def last_heard(self, node: int) -> float:
        """When a peer last said anything (loop time)."""
        return self._last_heard.get(node, self.started)

    def _on_peer_up(self, node: int, boot: int) -> None:
        self.lease.peer_up(
            node,
            supports_leases=self.peers.supports_leases(node),
            supports_read_grants=self.peers.supports_read_grants(node),
        )
        self.replication.multi.link_up(node, boot, self.now())
        self.queues.peer_up(node)
        self.machines.tell(node)
        self.wake()

    def _on_peer_down(self, node: int) -> None:
        self.replication.multi.link_down(node, self.now())
        self.queues.peer_down(node, is_rerouted=node in self.peers.links)
        self.lease.peer_down(node)
        self.calls.peer_down(node)
        self.wake()

    def _on_frame(self, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        try:
            self._take_frame(node, channel, frame, rest)
        except ValueError:
            raise  # the peer's fault: its link is closed
        except Exception as error:
            self.fail(error)  # ours, and whatever was under way is half done

    def _take_frame(self, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        self._last_heard[node] = self.now()
        if channel in (SESSION, DELIVERY):
            self.queues.receive(node, frame, rest)
        elif channel == RAFT:
            self.replication.receive(node, frame, rest)
        elif channel == METADATA:
            self.replication.propose(METADATA_GROUP, frame)
        elif channel == JSON:
            self.on_json(node, frame)
        elif channel == LEASE:
            self.lease.receive(node, frame)
        elif channel == COMMAND:
            self._on_command(frame)
        elif channel == REPLY:
            self.replies.receive(node, frame, rest)
        else:
            raise ValueError(f"frame on unknown channel {channel}")
        self.wake()

    # -- clients --------------------------------------------------------------------------------------

    def socket_opened(self, socket: AmqpSocket) -> str:
        """A client connected; its connection's id."""
        self.sockets[socket.connection] = socket
        return self.broker.opened(socket.connection)

    def socket_closed(self, socket: AmqpSocket) -> None:
        """A client's socket is gone."""
        del self.sockets[socket.connection]
        self._dirty_sockets.discard(socket)
        self.wake()

    def socket_dirty(self, socket: AmqpSocket) -> None:
        """The socket's connection has output, or read something."""
        self._dirty_sockets.add(socket)
        self.wake()

    def socket_drained(self, socket: AmqpSocket) -> None:
        """The socket takes output again: its consumers may have credit once more."""
        consumers = (
            consumer
            for channel in socket.connection.channels.values()
            for consumer in channel.consumers.values()
        )
        for group in {getattr(consumer.queue, "group", -1) for consumer in consumers}:
            link = self.queues.links.get(group)
            if link is not None:
                self.queues.touch(link)

    def congested(self, consumer: Consumer) -> bool:
        """Whether the consumer's client has enough to take already."""
        socket = self.sockets.get(consumer.channel.connection)
        return socket is not None and socket.congested
