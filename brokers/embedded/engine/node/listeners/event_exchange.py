"""The event exchange ``amq.rabbitmq.event``: https://www.rabbitmq.com/docs/event-exchange.

Exactly one node reports each event: a client's own node reports its connection, channels and consumers, and the
node that proposed a metadata command reports the change. Events are not stored before they reach a queue, so they
are lost if that node fails at that moment.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.commands import Proposal, get_vhost
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, EVENT_EXCHANGE, Exchange, QueueInfo
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.node.listeners.event_headers import (
    ACTOR,
    BrokerEvent,
    Headers,
    change_events,
    format_table,
    pid,
    socket_headers,
)
from brokers.embedded.engine.node.listeners.system_publisher import SystemPublisher, encode_bounded_header
from brokers.embedded.engine.node.observers import observer

MAX_PENDING = 50_000
"""Maximum number of client events and metadata commands that wait to be published. Later ones are dropped."""
MAX_TEXT_LENGTH = 255
"""Unauthenticated clients choose the user name in a login event, so it is truncated."""
PERSISTENT = 2

_log = logging.getLogger(__name__)


def event_exchange(vhost: str) -> Exchange:
    return Exchange(vhost, EVENT_EXCHANGE, "topic", internal=True)


class EventExchange:
    """Publishes this node's events. While nothing is bound, an event costs only the check for bindings.

    Implements ``port.ClientObserver``. ``connections`` maps open connections to their IDs, ``wake`` requests an
    event loop iteration, and ``clock`` returns Unix time in milliseconds.
    """

    def __init__(
        self,
        node: str,
        metadata: Metadata,
        proxy: Callable[[QueueInfo], QueueProxy],
        connections: Mapping[Connection, str],
        time_slice: TimeSlice,
        wake: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._node = node
        self._metadata = metadata
        self._publisher = SystemPublisher(EVENT_EXCHANGE, "the event exchange", metadata, proxy)
        self._connections = connections
        self._slice = time_slice
        self._wake = wake
        self._clock = clock
        self._pending: deque[tuple[int, Iterator[BrokerEvent]]] = deque()
        """Timestamps and events. A command's events are built lazily, because it can delete thousands of queues."""
        self._alarms: frozenset[str] = frozenset()
        self._has_reported_backlog = False

    @property
    def is_bound(self) -> bool:
        return self._publisher.has_bindings(self._metadata.state.default_vhost)

    def _is_reported(self, connection: Connection) -> bool:
        return self.is_bound and connection.user != CONSOLE_USER

    # -- the cluster ----------------------------------------------------------------------------------

    @observer
    def command_applied(self, proposal: Proposal, result: Result) -> None:
        """Report a successful metadata command that this node proposed."""
        if self.is_bound and get_vhost(proposal.command) != CONSOLE_VHOST:
            names = {node.id: node.name for node in self._metadata.state.nodes.values()}
            self._enqueue(change_events(proposal, result, names))

    @observer
    def report_alarms(self, active: frozenset[str]) -> None:
        """Report how this node's ``active`` resource alarms have changed since the last call."""
        before, self._alarms = self._alarms, active
        for source in sorted(before ^ active) if self.is_bound else ():
            self._emit(
                "alarm.set" if source in active else "alarm.cleared", {"source": source, "node": self._node}
            )

    @observer
    def report_link(self, key: str, headers: Headers) -> None:
        """Report the status or the removal of a shovel or federation link."""
        if self.is_bound:
            self._emit(key, headers)

    # -- clients --------------------------------------------------------------------------------------

    @observer
    def login_checked(self, connection: Connection, user: str, error: AmqpError | None) -> None:
        if not self.is_bound or user == CONSOLE_USER:
            return
        headers = socket_headers(connection) | {
            "name": user[:MAX_TEXT_LENGTH],
            "connection_name": connection.peer,
            "connection_type": "network",
        }
        if error is None:
            self._emit("user.authentication.success", headers)
        else:
            self._emit("user.authentication.failure", headers | {"error": error.text[:MAX_TEXT_LENGTH]})

    @observer
    def connection_opened(self, connection: Connection, vhost: str) -> None:
        if self._is_reported(connection):
            details = {
                "type": "network" if connection.mechanism else "direct",
                "vhost": vhost,
                "user": connection.user,
                ACTOR: connection.user,
                "channel_max": connection.channel_max,
                "frame_max": connection.frame_max,
                "timeout": connection.heartbeat,
                "connected_at": int(self._clock()),
            }
            self._emit(
                "connection.created", self._connection(connection) | socket_headers(connection) | details
            )

    @observer
    def connection_closed(self, connection: Connection) -> None:
        if self._is_reported(connection):
            self._emit("connection.closed", self._connection(connection))

    @observer
    def channel_opened(self, channel: Channel) -> None:
        connection = channel.connection
        if self._is_reported(connection):
            headers = {
                "pid": self._channel_pid(channel),
                "name": f"{connection.peer} ({channel.number})",
                "connection": pid(self._connections.get(connection, "")),
                "number": channel.number,
                "vhost": connection.vhost,
                "user": connection.user,
                ACTOR: connection.user,
            }
            self._emit("channel.created", headers)

    @observer
    def channel_closed(self, channel: Channel, consumer_count: int) -> None:
        if self._is_reported(channel.connection):
            headers = {"pid": self._channel_pid(channel), "consumer_count": consumer_count}
            self._emit("channel.closed", headers | {ACTOR: channel.connection.user})

    @observer
    def consumer_started(self, consumer: Consumer) -> None:
        if self._is_reported(consumer.channel.connection):
            details = {
                "exclusive": consumer.exclusive,
                "ack_required": not consumer.no_ack,
                "prefetch_count": consumer.own_prefetch,
                "arguments": format_table(consumer.arguments),
            }
            self._emit("consumer.created", self._consumer(consumer) | details)

    @observer
    def consumer_stopped(self, consumer: Consumer) -> None:
        if self._is_reported(consumer.channel.connection):
            self._emit("consumer.deleted", self._consumer(consumer))

    def _connection(self, connection: Connection) -> Headers:
        headers: Headers = {
            "pid": pid(self._connections.get(connection, "")),
            "name": connection.peer,
            "node": self._node,
            "client_properties": format_table(connection.client_properties),
        }
        name = connection.client_properties.get("connection_name")
        if isinstance(name, str):
            headers["user_provided_name"] = name[:MAX_TEXT_LENGTH]
        return headers

    def _channel_pid(self, channel: Channel) -> str:
        return pid(self._connections.get(channel.connection, ""), channel.number)

    def _consumer(self, consumer: Consumer) -> Headers:
        connection = consumer.channel.connection
        return {
            "consumer_tag": consumer.tag,
            "channel": self._channel_pid(consumer.channel),
            "queue": consumer.queue.name,
            "vhost": connection.vhost,
            ACTOR: connection.user,
        }

    # -- publishing -----------------------------------------------------------------------------------

    def _emit(self, key: str, headers: Headers) -> None:
        self._enqueue([(key, headers)])

    def _enqueue(self, events: Iterable[BrokerEvent]) -> None:
        if len(self._pending) >= MAX_PENDING:
            if not self._has_reported_backlog:
                self._has_reported_backlog = True
                _log.warning("the event exchange drops events: more than %d are waiting", MAX_PENDING)
            return
        if not self._pending:
            self._slice.defer(self._publish_pending, self)
            self._wake()
        self._pending.append((int(self._clock()), iter(events)))

    def _publish_pending(self) -> None:
        """Publish events in order until the time slice is over, and defer the rest."""
        while self._pending:
            self._publish_next()
            if self._slice.is_over:
                self._slice.defer(self._publish_pending, self)
                return

    @observer
    def _publish_next(self) -> None:
        timestamp_ms, events = self._pending[0]
        event = next(events, None)
        if event is None:
            self._pending.popleft()
            return
        key, headers = event
        # A node's failure deletes the transient queues of all virtual hosts with one command.
        if headers.get("vhost") != CONSOLE_VHOST:
            self._publisher.publish(self._metadata.state.default_vhost, key, _encode(headers, timestamp_ms))


def _encode(headers: Headers, timestamp_ms: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the event's content header and empty body. An event that matches no binding is never encoded."""
    properties = BasicProperties(
        headers={**headers, "timestamp_in_ms": timestamp_ms},
        delivery_mode=PERSISTENT,
        timestamp=Timestamp(timestamp_ms // 1000),
    )
    yield encode_bounded_header(properties, 0), b""
