"""Implements ``core.mqtt.port.SessionService``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.methods import QueueDeclare
from brokers.embedded.engine.core.client import CompletionCallback
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import MqttSessionsChanged
from brokers.embedded.engine.core.metadata.mqtt import Subscription
from brokers.embedded.engine.core.metadata.mqtt_changes import (
    Connect,
    SaveExchanges,
    SaveRetainedFilters,
    SessionChange,
    Subscribe,
)
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.mqtt.copies import Copier
from brokers.embedded.engine.core.mqtt.pending import PendingSubscribe
from brokers.embedded.engine.core.mqtt.port import MqttSettings
from brokers.embedded.engine.core.mqtt.queue_settings import adapt_to_mqtt
from brokers.embedded.engine.core.mqtt.recipients import Recipients
from brokers.embedded.engine.core.mqtt.topics import get_transient_queue, is_mqtt_queue, is_session_queue
from brokers.embedded.engine.core.mqtt.versions import RetainedOrder
from brokers.embedded.engine.core.pacing import FairQueue
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE
from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.core.routing.topic import TopicTrie
from brokers.embedded.engine.node.mqtt.corrections import send_all_corrections
from brokers.embedded.engine.node.mqtt.expiry import SessionExpiry
from brokers.embedded.engine.node.mqtt.orphans import Orphans
from brokers.embedded.engine.node.mqtt.retained import RetainedCopies
from brokers.embedded.engine.node.scheduler import Phase
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.amqp.translation import FrontEnd, TranslatedConnection
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd
    from brokers.embedded.engine.core.queue.settings import QueueSettings
    from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
    from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
    from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
    from brokers.embedded.engine.node.listeners.amqp import AmqpListener

MAX_COMMAND_WEIGHT = 256
"""The max total cost of the session changes in one metadata command. See ``weigh``."""
BYTES_PER_WEIGHT: Final = 4096
LEVELS_PER_WEIGHT: Final = 32
WILL_WAIT_S: Final = 2.0
"""Maximum wait for a client's previous will, so that an unavailable queue does not block its login."""
LEASE_CHECK_INTERVAL_MS: Final = 100
MAX_REPORTED_ID_LENGTH: Final = 128


def weigh(change: SessionChange) -> int:
    """Return the cost of storing and applying a change, as a multiple of that of a small one."""
    if isinstance(change, Subscribe):
        filters = [*(item.topic_filter for item in change.added), *change.removed_filters]
        text = "".join(filters)
        return 1 + len(filters) + len(text) // BYTES_PER_WEIGHT + text.count("/") // LEVELS_PER_WEIGHT
    if isinstance(change, SaveRetainedFilters):
        return 1 + 8 * len(change.checksums) // BYTES_PER_WEIGHT
    if isinstance(change, Connect):
        return 1 + change.session.size // BYTES_PER_WEIGHT
    return 1 + (change.exchanges.size // BYTES_PER_WEIGHT if isinstance(change, SaveExchanges) else 0)


class MqttSessions:
    """Commits the session changes of this node's clients in batches, and closes superseded connections.

    The constructor installs MQTT in the node: as a front end, a ``QueueExtension`` and an event handler.
    """

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        listener: AmqpListener,
        lost_nodes: LostNodes,
    ) -> None:
        self._queues = queues = messaging.queues
        anonymous_login = env.MQ_ANONYMOUS_USER, env.MQ_ANONYMOUS_PASSWORD
        self.settings = MqttSettings(
            env.MQ_MQTT_EXCHANGE,
            env.MQ_MQTT_VHOST,
            env.MQ_MQTT_IGNORE_COLON_IN_USERNAME,
            anonymous_login if env.MQ_MQTT_ALLOW_ANONYMOUS else None,
            env.MQ_MQTT_CERT_LOGIN,
            env.MQ_MQTT_PREFETCH,
            env.MQ_MQTT_MAX_SESSION_EXPIRY,
            env.MQ_MQTT_TOPIC_ALIAS_MAXIMUM,
        )
        self.metadata = cluster.metadata
        self.transient_queue = get_transient_queue(cluster.local.me.name)
        self.on_superseded: dict[tuple[str, str], tuple[str, Callable[[], None]]] = {}
        self.pending_subscribes: dict[str, TopicTrie[PendingSubscribe]] = {}
        self._scheduler = cluster.scheduler
        self._clock = cluster.clock
        self._cluster = cluster
        self._broker = messaging.broker
        self._changes: FairQueue[tuple[SessionChange, CompletionCallback]] = FairQueue()
        self._is_committing = False
        self._declarations: dict[tuple[str, str], list[CompletionCallback]] = {}
        self._will_waiters: list[tuple[str, str, float, CompletionCallback]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._correcting: set[RetainedOrder] = set()
        self._served_until = RecentDict[str, int]()
        """The last time (ms) at which each process had a lease, by the prefix of its connection IDs."""
        self._first_checked_at = self._checked_at = 0
        self._retained = RetainedCopies(cluster, lost_nodes, self.start_task)
        self.refusals = messaging.broker.refusals
        self._expiry = SessionExpiry(cluster, queues, lost_nodes, self)
        self._orphans = Orphans(cluster, queues)
        listener.front_ends["mqtt"] = self.create_front_end
        queues.extensions.append(self)
        messaging.event_handlers[MqttSessionsChanged] = self.on_sessions_changed
        self._reschedule = cluster.scheduler.on_deadline(
            Phase.REQUESTS,
            self._resume_will_waiters,
            self._check_leases,
            is_pending=lambda: self._will_waiters,
        )

    def adapt_settings(self, info: QueueInfo, settings: QueueSettings) -> QueueSettings:
        if not is_mqtt_queue(info.name):
            return settings
        return adapt_to_mqtt(info.name, settings, env.MQ_MQTT_MAX_SESSION_BYTES, env.MQ_MQTT_MAX_USER_BYTES)

    def on_proxy_created(self, info: QueueInfo, proxy: QueueProxy) -> None:
        if is_session_queue(info.name):
            proxy.publishes.copier = Copier(proxy, info, self.metadata)

    def on_leader_started(self, info: QueueInfo, leader: QueueLeader) -> None:
        if isinstance(recipients := leader.dispatcher.recipients, Recipients):
            recipients.find_user = partial(self._find_user, info.vhost)
            if leader.limits.settings.max_session_memory is not None:
                usage = self._queues.memory.account.get_usage(info.vhost)
                recipients.get_memory_room = lambda: usage.room
            if not leader.is_read_only:
                recipients.order.on_correction = partial(self._on_correction, info.vhost)

    def _find_user(self, vhost_name: str, recipient: str) -> str:
        vhost = self.metadata.state.vhosts.get(vhost_name)
        return "" if vhost is None else vhost.mqtt.find_user(recipient)

    def start_task(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.add(task := self._scheduler.loop.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def _on_correction(self, vhost: str, order: RetainedOrder) -> None:
        async def resolve() -> None:
            try:
                await send_all_corrections(self._cluster, self._retained, vhost, order)
            finally:
                self._correcting.remove(order)

        if order not in self._correcting:
            self._correcting.add(order)
            self.start_task(resolve())

    def _check_leases(self) -> None:
        if self._clock.in_use and abs((now := self.now()) - self._checked_at) >= LEASE_CHECK_INTERVAL_MS:
            self._first_checked_at = self._first_checked_at or now
            self._checked_at = now
            for node in self.metadata.state.nodes.values():
                if self._cluster.lease.may_route(node.id):
                    self._served_until[f"{node.boot:016x}"] = now

    def get_end_time(self, connection_id: str) -> int:
        self._check_leases()  # After a pause, the sockets can be read before the next tick.
        # No other node accepts a connection before that lease has ended, so a returning device is always later.
        served_until = self._served_until.get(connection_id.partition("-")[0], self._first_checked_at)
        return served_until if served_until < self._checked_at else self.now()

    def create_front_end(self, connection: TranslatedConnection) -> FrontEnd:
        # Imported on demand, to save the memory of nodes without MQTT clients.
        from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd

        return MqttFrontEnd(self, connection)

    def now(self) -> int:
        return self._clock.now()

    def get_connection_id(self, connection: Connection) -> str:
        return self._broker.connections[connection]

    def submit(self, change: SessionChange, done: CompletionCallback) -> None:
        try:
            release = self._broker.shares.reserve_for_session(change)
        except AmqpError as error:
            self._scheduler.loop.call_soon(done, error)
            return

        def finish(error: AmqpError | None) -> None:
            release()
            done(error)

        self._changes.append((change, finish), change.vhost)
        if not self._is_committing:
            self._is_committing = True
            self._scheduler.loop.call_soon(self._commit)

    def _commit(self) -> None:
        """Commit the next batch. Only one is in flight, which keeps each virtual host's changes in order."""
        batch = []
        weight = 0
        while self._changes.count and weight < MAX_COMMAND_WEIGHT:
            batch.append(self._changes.pop())
            weight += weigh(batch[-1][0])
        self._is_committing = bool(batch)

        def on_applied(result: Result) -> None:
            rejections = cast("list[tuple[int, int, str]]", result.value or ())
            failures = {index: AmqpError(code, text) for index, code, text in rejections}
            for index, (_, done) in enumerate(batch):
                done(result.error or failures.get(index))
            self._scheduler.loop.call_soon(self._commit)

        if batch:
            command = commands.ChangeMqttSessions([change for change, _ in batch], self.now())
            self._broker.topology.submit_until_applied(command, on_applied)
            self._scheduler.wake()

    def on_sessions_changed(self, event: MqttSessionsChanged) -> None:
        vhost = self.metadata.state.vhosts.get(event.vhost)
        for client_id in event.client_ids:
            session = None if vhost is None else vhost.mqtt.sessions.get(client_id)
            owner = session.connection if session is not None and session.is_connected else None
            if (local := self.on_superseded.get((event.vhost, client_id))) is not None and local[0] != owner:
                self.on_superseded.pop((event.vhost, client_id))[1]()
                if owner is not None:
                    name = client_id[:MAX_REPORTED_ID_LENGTH]
                    label = name if event.vhost == "/" else f"{name} ({event.vhost})"
                    self._broker.counters.session_takeovers.add(label, 1, self._scheduler.now())
        self._expiry.check_soon(event.vhost, event.client_ids)
        self._orphans.on_ended(event.vhost, event.ended_recipients)

    def declare_queue(self, vhost: str, name: str, done: CompletionCallback) -> None:
        virtual_host = self.metadata.state.vhosts.get(vhost)
        if virtual_host is not None and name in virtual_host.queues:
            done(None)
            return
        waiters = self._declarations.setdefault((vhost, name), [])
        waiters.append(done)

        def on_declared(reply: object) -> None:
            for waiter in self._declarations.pop((vhost, name)):
                self._broker.slice.run(
                    partial(waiter, reply if isinstance(reply, AmqpError) else None), vhost=vhost
                )

        if len(waiters) == 1:
            method = QueueDeclare(
                name, durable=name != self.transient_queue, arguments={QUEUE_TYPE: "classic"}
            )
            self._broker.topology.administer(vhost, method, on_declared)

    def await_wills(self, vhost: str, client_id: str, done: CompletionCallback) -> None:
        if self._has_due_wills(vhost, client_id):
            self._will_waiters.append((vhost, client_id, self._scheduler.now() + WILL_WAIT_S, done))
            self._reschedule()
        else:
            done(None)

    def _has_due_wills(self, vhost: str, client_id: str) -> bool:
        vhosts = self.metadata.state.vhosts
        return vhost in vhosts and client_id in vhosts[vhost].mqtt.due_wills

    def _resume_will_waiters(self) -> None:
        waiters = self._will_waiters
        now = self._scheduler.now()
        self._will_waiters = []
        for waiter in waiters:
            vhost, client_id, deadline, done = waiter
            if now < deadline and self._has_due_wills(vhost, client_id):
                self._will_waiters.append(waiter)
            else:
                self._broker.slice.run(partial(done, None), vhost=vhost)

    def copy_retained(
        self,
        client: MqttFrontEnd,
        subscriptions: Sequence[Subscription],
        done: CompletionCallback,
        after: str = "",
    ) -> None:
        self._retained.add(client, subscriptions, done, after)
