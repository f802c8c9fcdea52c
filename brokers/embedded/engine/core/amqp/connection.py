"""The sans-I/O connection state machine, from the protocol header to the final ``close-ok``.

The driver, which owns the socket, calls ``receive``, ``tick`` and ``on_socket_closed``, and writes the result
of ``take_output``. It closes the socket once ``is_closed`` is true and all output is written.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final
from zlib import crc32

from brokers.embedded.engine.core.accounting import BEFORE_LOGIN, DELIVERY_COPIES, Owner, measure_table
from brokers.embedded.engine.core.amqp import constants as c
from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.assembly import PUBLISH
from brokers.embedded.engine.core.amqp.channel import Channel, ChannelState
from brokers.embedded.engine.core.amqp.constants import AMQP_PROTOCOL, ConnectionSettings, ConnectionState
from brokers.embedded.engine.core.amqp.control import handle_control_frame
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import (
    HEARTBEAT,
    frame_not_expected,
    method_frame,
    unknown_frame,
)
from brokers.embedded.engine.core.amqp.limits import (
    CHANNEL_BYTES,
    CONNECTION_BYTES,
    INCLUDED_STATE_BYTES,
    LARGE_BYTES,
    READ_GRACE_S,
    TLS_BYTES,
    UNACKED_BYTES,
)
from brokers.embedded.engine.core.amqp.routes import RouteCache
from brokers.embedded.engine.core.amqp.scanner import scan
from brokers.embedded.engine.core.client import Counts
from brokers.embedded.engine.core.histograms import Histogram
from brokers.embedded.engine.core.metadata.authorization import MqttClient, Principal
from brokers.embedded.engine.core.pacing import TIME_SLICE_S

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.amqp.port import Broker
    from brokers.embedded.engine.core.amqp.table import Table
    from brokers.embedded.engine.core.client import CompletionCallback, Delivery
    from brokers.embedded.engine.core.metadata.accounts import Account
    from brokers.embedded.engine.core.metadata.oauth_scopes import Token

_MAX_CHUNKS: Final = 64
"""This many buffered socket reads are joined, because the overhead of small chunks exceeds their contents."""
_MAX_JOINED_BYTES: Final = 256 << 10
"""Chunks are not joined beyond this size, so that a large MQTT packet is not copied again for every read."""
MAX_SEARCHED_BYTES: Final = 16 << 10
"""Limits the search that classifies input. It runs for every readable socket, even after the time slice."""
MAX_LOGIN_LANES: Final = 32
"""Number of round-robin scheduling queues (lanes) for the input of connections that have not logged in yet.

Source addresses share them, so that many addresses cannot crowd out the lanes of authenticated users.
"""


class ReadBuffer:
    """Unprocessed input, with the number of bytes needed before parsing can continue."""

    __slots__ = ("_chunks", "_needed", "size")

    def __init__(self) -> None:
        self._chunks: list[bytes] = []
        self.size = 0
        self._needed = 1

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def has_near_ends(self, marker: bytes) -> bool:
        """Search the first read's start and the last read's end for ``marker``, each for ``MAX_SEARCHED_BYTES``."""
        chunks = self._chunks
        return bool(chunks) and (
            chunks[0].find(marker, 0, MAX_SEARCHED_BYTES) >= 0
            or chunks[-1].find(marker, -MAX_SEARCHED_BYTES) >= 0
        )

    @property
    def seems_to_publish(self) -> bool:
        """True if the input continues the content of an AMQP message, or seems to have a ``basic.publish``."""
        return self.has_near_ends(PUBLISH) or (
            bool(self._chunks) and self._chunks[0].startswith(_CONTENT_FRAMES)
        )

    def add(self, data: bytes) -> None:
        chunks = self._chunks
        chunks.append(data)
        self.size += len(data)
        if not len(chunks) % _MAX_CHUNKS and sum(map(len, chunks[-_MAX_CHUNKS:])) <= _MAX_JOINED_BYTES:
            chunks[-_MAX_CHUNKS:] = [b"".join(chunks[-_MAX_CHUNKS:])]

    @property
    def has_enough(self) -> bool:
        return self.size >= self._needed

    def take(self) -> bytes:
        """Remove and return all buffered bytes."""
        chunks = self._chunks
        self.clear()
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def put_back(self, rest: bytes, needed: int) -> None:
        """Store unparsed input. Parsing is retried once ``needed`` bytes are buffered."""
        self._chunks = [rest]
        self.size = len(rest)
        self._needed = needed

    def clear(self) -> None:
        self._chunks = []
        self.size = 0
        self._needed = 1


__all__ = ["Connection", "ConnectionSettings", "ConnectionState"]

_NO_LIMIT: Final = 2**32
_CONTENT_FRAMES: Final = bytes([c.FRAME_HEADER]), bytes([c.FRAME_BODY])
_ACK: Final = b"\x00\x3c\x00\x50"
"""The class and method IDs of ``basic.ack``."""
_HEADER = ConnectionState.HEADER
_RUNNING = ConnectionState.RUNNING
_CLOSED = ConnectionState.CLOSED


class Connection:
    """One client connection. All ``now`` arguments are monotonic seconds."""

    def __init__(
        self,
        broker: Broker,
        settings: ConnectionSettings,
        *,
        peer: str,
        loopback: bool,
        tls: bool,
        now: float,
    ) -> None:
        self.broker = broker
        self.settings = settings
        self.peer = peer
        self.source = ""
        """The client's address, or its /64 for IPv6; set by the driver."""
        self.loopback = loopback
        self.tls = tls
        self.is_tunneled = False
        """True if an attached console opened this connection through the cluster port; set by the driver."""
        self.wake: Callable[[], None] = _noop
        """Called outside ``receive`` when there is output, the connection has closed, or reading can resume."""
        self.report_error: Callable[[Exception], None] = _reraise
        """Called with any internal error that occurs while serving this client."""
        self.count_buffered: Callable[[], int] = int
        """Returns the bytes that the driver holds for this connection."""
        self.abort: Callable[[], None] = _noop
        """Makes the driver discard its buffers and close the socket at once."""
        self.clock: Callable[[], float] | None = None
        """Set by a driver that does not call ``tick`` while the connection is idle, so that ``now`` can be old."""
        self.state = ConnectionState.HEADER
        self.reason = ""
        """Why the connection ended, for the log."""
        self.user = ""
        self.token: Token | None = None
        """Set by the broker for an OAuth 2 login. ``user`` is then only a name, and grants nothing."""
        self.account: Account | None = None
        """Set by the broker for a login through the HTTP backend or a pair of backends."""
        self._postponed_close: m.ConnectionClose | None = None
        """The client's ``connection.close``, while earlier messages wait for their authorization."""
        self.password_hash = ""
        """The hash that the internal user had at the login; set by the broker."""
        self.client_id: str | None = None
        """Set for an MQTT client."""
        self.vhost = ""
        self.mechanism = ""
        self.certificate_user = ""
        """The user named in the client's TLS certificate, or empty. Set by the driver."""
        self.is_direct = False
        """True for a connection without a socket that serves a request of the management API."""
        self.is_closed_by_broker = False
        """True if the connection ends for a reason that the client has not caused."""
        self.client_properties: Table = {}
        self._properties_bytes = 0
        self._login_bytes = 0
        self.channels: dict[int, Channel] = {}
        self.routes = RouteCache()
        self.counts = Counts()
        self.body_sizes = Histogram()
        """The sizes of the published messages. The node's statistics take the values."""
        self.tune(settings.channel_max, settings.handshake_frame_max, 0)
        self.on_sent: Callable[[Consumer, Sequence[Delivery]], None] | None = None
        """An optional callback for every delivery sent to the client."""
        self.translate_deliveries: Callable[[Consumer, int, Sequence[Delivery]], None] | None = None
        """Replaces the encoding of deliveries for another protocol (see ``translation``)."""
        self.protocol = AMQP_PROTOCOL
        """The protocol and its version, as RabbitMQ lists them."""
        self.checked_header = b""
        """The last content header that passed validation."""
        self.out: list[bytes | memoryview] = []
        self.out_deliveries: list[tuple[Channel, int, Sequence[Delivery]]] = []
        """The consumers' deliveries in ``out``: the channel, the first delivery tag and the messages."""
        self.unsent_offsets: dict[tuple[Channel, int], int] = {}
        """The output offsets of the deliveries that had to wait in the driver, by channel and delivery tag."""
        self.written_offset = 0
        """The offset at which the waiting output begins; set by the driver."""
        self.is_stalled = False
        """True if input processing is waiting for a broker reply, for ``unblock`` or for the next time slice."""
        self.is_blocked = False
        """True if the client published while the node was blocking publishes (see ``PublishFlowControl``)."""
        self.is_throttled = False
        """True if the client has published to a congested queue. Its next publish is then blocked."""
        self.queue_alarm = ""
        """The reason why a queue that the client has published to accepts no messages, or an empty string."""
        self._has_sent_blocked = False
        self.memory = 0
        """Bytes of message data held for this connection, such as partial messages and open transactions."""
        self.state_bytes = 0
        """The memory of its channels, consumers, client properties and the deliveries that MQTT holds back."""
        self.fixed_bytes = CONNECTION_BYTES + (TLS_BYTES if tls else 0)
        self._buffered_bytes = self._unacked_bytes = 0
        self.has_paced_settlements = False
        self._awaited_bytes = 0
        """The size of the next message while it waits for memory."""
        self._reserved_bytes = 0
        """The size of a large message that is admitted, but is not part of ``memory``."""
        self._is_admitted = False
        """True if the message that has waited for memory may proceed."""
        self._backlog_bytes = 0
        self._read_buffer = ReadBuffer()
        self._ignores_input = False
        self._suppress_wake = False
        self._is_receiving = False
        self.is_released = False
        self.is_close_reported = False
        self._pending_close: str | None = None
        """The reason for a deferred close (see ``close_soon``), or None."""
        self.can_deliver = True
        """False after ``suspend_deliveries``, which also applies to consumers that start later."""
        self._input_started_at = 0.0
        self._is_expensive = False
        """True if the client's input used a whole time slice when it was last deferred."""
        self._drained_bytes = 0
        """Bytes that the client was known to have received at ``_drained_at``."""
        self.now = self.last_received_at = self.last_sent_at = self._drained_at = now
        self.idle_ended_at = now
        self._deadline = now + settings.handshake_timeout
        self.owner: Owner = self._create_owner(BEFORE_LOGIN)
        """The account that ``update_memory`` charges with all of the connection's memory."""

    def __repr__(self) -> str:
        return f"Connection({self.peer!r}, user={self.user!r}, {self.state.value})"

    @property
    def principal(self) -> Principal:
        """The identity whose permissions apply."""
        principal = self.account or self.token or self.user
        return principal if self.client_id is None else MqttClient(principal, self.client_id)

    @property
    def login_restriction(self) -> str | None:
        """Why applications may not log in with this connection's port or mechanism. None if they may."""
        if self.is_tunneled:
            return "the cluster port is reserved for the console"
        if self.settings.requires_tls and not self.tls:
            return "TLS is required"
        return (
            None if self.mechanism in self.settings.mechanisms else f"mechanism {self.mechanism} is disabled"
        )

    def may_impersonate(self) -> bool:
        return self.broker.router.may_impersonate(self)

    def tune(self, channel_max: int, frame_max: int, heartbeat: int) -> None:
        """Apply the negotiated limits. 0 means no limit, or no heartbeats."""
        self.channel_max = channel_max
        self.frame_max = frame_max
        self.heartbeat = heartbeat
        self.payload_limit = frame_max or _NO_LIMIT
        """The largest accepted payload. As in RabbitMQ, it exceeds the strict limit by the frame overhead."""
        self.body_limit = min(self.payload_limit, self.settings.max_message_size)
        """The largest message body that the frame scanner publishes directly, without reassembly."""

    # The driver's interface.

    @property
    def is_closed(self) -> bool:
        """True if the socket's owner should write the remaining output and close the socket."""
        return self.state is _CLOSED

    @property
    def is_running(self) -> bool:
        """True from ``connection.open-ok`` until the connection begins to close."""
        return self.state is _RUNNING

    @property
    def is_paused(self) -> bool:
        """True if the socket's owner should stop reading from the socket for now."""
        return self.is_stalled or self._backlog_bytes > self.settings.max_backlog_bytes

    @property
    def has_waiting_input(self) -> bool:
        """True if a running connection has received input that it will process after a stall."""
        return self.state is _RUNNING and (
            (self.is_stalled and bool(self._read_buffer)) or self._has_held_input
        )

    @property
    def _has_held_input(self) -> bool:
        return self.may_hold_input and any(channel.has_held_input for channel in self.channels.values())

    @property
    def may_hold_input(self) -> bool:
        """True if input can wait for the HTTP backend or for a large settlement. Closing would discard it."""
        return self.account is not None or self.has_paced_settlements

    def receive(self, data: bytes, now: float) -> None:
        """Process bytes from the socket. Invalid client input never raises an exception."""
        self.now = self.last_received_at = now
        if self._ignores_input or self.state is _CLOSED:
            return
        self._suppress_wake = self._is_receiving = True
        try:
            self._read_buffer.add(data)
            if self._read_buffer.has_enough and not self.is_stalled:
                self._process()
        finally:
            self._is_receiving = False
            self._suppress_wake = bool(self.out)
        self.update_memory(self._buffered_bytes)

    def skip_heartbeat(self, data: bytes, now: float) -> bool:
        """Return whether ``data`` is one AMQP heartbeat, which then needs neither ``receive`` nor a turn."""
        self.now = self.last_received_at = now
        return data == HEARTBEAT and not self._read_buffer.size and self.translate_deliveries is None

    def update_memory(self, buffered_bytes: int) -> None:
        """Charge ``owner``, given the result of ``count_buffered``. This can close any connection."""
        self._buffered_bytes = buffered_bytes
        size = self._measure_memory()
        if size != self.owner.size:
            self.owner.resize_and_evict(size)

    def _measure_memory(self) -> int:
        size = self.memory + max(self._read_buffer.size, self._reserved_bytes) + self._buffered_bytes
        if self.state is _CLOSED:
            return size
        # A client that was refused can keep its socket open until the closing handshake times out.
        if self.owner.usage.name == BEFORE_LOGIN:
            size += self.fixed_bytes
            state_bytes = self._properties_bytes + self._login_bytes
        elif self.is_released:
            state_bytes = self._properties_bytes
        else:
            state_bytes = self.state_bytes + self._unacked_bytes
        return size + max(0, state_bytes - INCLUDED_STATE_BYTES)

    def authenticate(
        self, user: str, password: str, done: CompletionCallback, request: Sequence[object] = ()
    ) -> None:
        """Ask the broker to check a login, which can take seconds.

        The credentials and the other values that are held in ``request`` are charged until the client is admitted.
        """
        self._login_bytes = measure_table([user, password, *request])
        self.broker.authenticate(self, user, password, done)

    def set_client_properties(self, properties: Table) -> None:
        """Keep the table that the client has sent. It is charged to ``owner`` even if the login fails."""
        self.client_properties = properties
        self._properties_bytes = measure_table(properties)

    def _create_owner(self, vhost: str) -> Owner:
        owner = self.broker.memory.create_owner(vhost, "connection", self.peer)
        owner.evict = self._close_for_memory
        return owner

    def on_admitted(self, vhost: str) -> None:
        """Charge the connection to ``vhost`` from now on. The broker charges ``fixed_bytes``."""
        self.release_memory()
        self.owner = self._create_owner(vhost)
        self.state_bytes += self._properties_bytes

    def release_memory(self) -> None:
        """Stop charging the connection's memory to ``owner``, and break the reference cycle with it."""
        self.owner.resize(0)
        self.owner.evict = bool

    @property
    def has_read_recently(self) -> bool:
        return self.now - self._drained_at < READ_GRACE_S

    def _close_for_memory(self) -> bool:
        charged_bytes = self.owner.size
        self._buffered_bytes = self.count_buffered()
        self.owner.resize(self._measure_memory())
        if self.owner.size < charged_bytes:
            return False  # The charge was stale: a socket does not report when its buffer drains.
        is_mostly_output = 2 * self._buffered_bytes > charged_bytes
        is_reading = self.has_read_recently and is_mostly_output
        if is_reading and self.owner.group.size <= DELIVERY_COPIES * self.settings.max_message_size:
            return False  # The node has chosen to send these messages.
        error = errors.resource_error(
            f"the connection {self.owner.describe_excess()}; read and acknowledge deliveries sooner, or use "
            "smaller messages and transactions, and fewer channels and consumers"
        )
        # Other memory, such as a huge transaction, can be the consumer's reaction to a message.
        error.is_caused_by_broker = 2 * (self._buffered_bytes + self._unacked_bytes) > charged_bytes
        can_report = self.is_running and not self._buffered_bytes
        self.call_isolated(self.fail, error)
        if not can_report:
            self.end(self.reason or str(error))
            self.out.clear()
            self.abort()
            self._buffered_bytes = 0
        self.owner.resize(self._measure_memory())
        return True

    @property
    def is_over_share(self) -> bool:
        """True if the client has to read or acknowledge its deliveries before it gets more."""
        if self._buffered_bytes and self.owner.usage.output_size > self.owner.usage.room:
            return True
        return self._buffered_bytes + self._unacked_bytes > LARGE_BYTES and self.owner.is_over_share()

    def admit_message(self, size: int) -> bool:
        """Return whether to read a large message now. If not, the input waits until there is memory for it.

        A connection that holds other messages does not wait, because it could be waiting for itself.
        """
        is_admitted = self._is_admitted
        self._is_admitted = False
        self._reserved_bytes = 0
        if is_admitted or self.memory > LARGE_BYTES or self.owner.reserve_message(size):
            return True
        self._awaited_bytes = size
        self.is_stalled = True
        self.broker.flow.await_memory(self)
        return False

    def resume_message(self) -> bool:
        """Continue with the message that waits for memory, if it fits now. Return whether the wait has ended."""
        if self.is_closed:
            return True
        if not self.is_released:
            if not self.owner.reserve_message(self._awaited_bytes):
                return False
            self._is_admitted = True
            self._reserved_bytes = self._awaited_bytes
        self.is_stalled = False
        self.resume_input()
        return True

    def take_output(self) -> list[bytes | memoryview]:
        """Remove and return the buffers to write to the socket."""
        out = self.out
        if self.out_deliveries:
            self.out_deliveries = []
        if out:
            self.out = []
            self.last_sent_at = self.now
        self._suppress_wake = self._is_receiving
        return out

    def record_unsent(self, deliveries: list[tuple[Channel, int, Sequence[Delivery]]], offset: int) -> None:
        """Record that the output from ``offset`` on, which has ``deliveries``, waits in the driver.

        The offsets leave out the framing, so a message that may have reached the client never seems unsent.
        """
        for channel, first_tag, batch in deliveries:
            for tag, delivery in enumerate(batch, first_tag):
                if tag in channel.unacked:
                    self.unsent_offsets[channel, tag] = offset
                offset += len(delivery[4])

    def tick(self, now: float, *, is_reading: bool = True, buffered_bytes: int = 0) -> None:
        """Handle heartbeats and timeouts. Call this twice a second, or else as ``idle_until`` requires.

        ``buffered_bytes`` is the output that the client has not read yet, or 0 while the socket is writable. Unread
        output is no sign of failure: a single-threaded consumer reads nothing during a task. While ``is_reading``
        is false, the client's heartbeats cannot arrive, so its progress in reading replaces them.
        """
        self.now = now
        if self.counts.deliver:
            self._unacked_bytes = UNACKED_BYTES * sum([len(item.unacked) for item in self.channels.values()])
        drained = self.counts.sent - buffered_bytes
        if not buffered_bytes or drained > self._drained_bytes:
            self._drained_bytes = drained
            self._drained_at = now
        if self.is_paused or (not is_reading and self._drained_at == now):
            self.last_received_at = now
        if self.state is ConnectionState.RUNNING:
            if self.heartbeat:
                self._check_heartbeat(now)
        elif not self.is_closed and now >= self._deadline:
            self.drop(self.reason or f"timeout in state {self.state.value}")

    def idle_until(self) -> float:
        """Return the time until which ``tick`` has nothing to do, or 0 if the connection is not idle.

        Call this directly after ``tick`` with an empty write buffer. The result holds until the connection has
        output, pauses or begins to close. The driver then calls ``end_idle``.
        """
        is_waiting = self.is_paused or self.is_blocked or self.has_waiting_input
        if self.state is not _RUNNING or is_waiting or self._unacked_bytes:
            return 0.0
        return self._next_heartbeat_at() if self.heartbeat else inf

    def end_idle(self) -> None:
        """Catch up on the ticks that an idle connection has skipped."""
        self.now = self.idle_ended_at = self._drained_at = self.current_time()

    def current_time(self) -> float:
        """Return the time of an event that the client has not caused."""
        return self.now if self.clock is None else self.clock()

    def _next_heartbeat_at(self) -> float:
        return min(
            self.last_received_at + c.MAX_SILENT_HEARTBEATS * self.heartbeat,
            self.last_sent_at + self.heartbeat / 2,
        )

    def _check_heartbeat(self, now: float) -> None:
        if now - self.last_received_at >= c.MAX_SILENT_HEARTBEATS * self.heartbeat:
            self.drop(f"missed heartbeats from client, timeout: {self.heartbeat}s")
        elif now - self.last_sent_at >= self.heartbeat / 2:
            self.last_sent_at = now
            self.write(HEARTBEAT)

    def on_socket_closed(self) -> None:
        self.end(self.reason or "client unexpectedly closed TCP connection")

    def close(self, reason: str) -> None:
        """Close the connection from the server side, for example at shutdown."""
        self.fail(errors.connection_forced(reason))

    def close_soon(self, reason: str) -> None:
        """Stop serving the client now, and close when the event loop has time: thousands may be closed at once."""
        if self._pending_close is not None:
            return
        self._pending_close = reason
        self.is_closed_by_broker = True
        self.suspend_deliveries()
        self.broker.slice.run(partial(self.call_isolated, self.close, reason), vhost=self.vhost)

    @property
    def is_close_pending(self) -> bool:
        return self._pending_close is not None

    def close_if_pending(self) -> None:
        """Close the connection now if ``close_soon`` has deferred its closing."""
        if self._pending_close is not None:
            self.close(self._pending_close)

    def suspend_deliveries(self) -> None:
        """Hold back deliveries until the connection is released, which returns them to their queues as unsent."""
        self.can_deliver = False
        for channel in self.channels.values():
            for consumer in channel.consumers.values():
                consumer.is_active = False
                consumer.needs_delivery_check = True
                # Their content is charged to no owner, and is not needed to return them.
                consumer.buffered = [(item[0], item[1], b"", b"", b"") for item in consumer.buffered]

    def on_internal_error(self, error: Exception) -> None:
        """Report an internal error and close this connection, so that other clients are not affected."""
        self.report_error(error)
        client_error = errors.internal_error("see the node's log")
        try:
            self.fail(client_error)
        except Exception as secondary_error:
            self.report_error(secondary_error)
            self.end(client_error.text)

    def call_isolated(self, done: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Run a callback for this client. An exception closes the connection instead of reaching the broker."""
        try:
            done(*args, **kwargs)
        except Exception as error:
            self.on_internal_error(error)

    def block(self) -> None:
        """Stop processing input until ``unblock``, because the client published while publishes are blocked."""
        self.is_blocked = self.is_stalled = True
        self.broker.flow.join(self)
        self.notify_blocked()

    def unblock(self) -> None:
        """Resume input, starting with the blocked publish."""
        self.is_blocked = self.is_stalled = False
        self.broker.flow.leave(self)
        self.notify_blocked()
        self.resume_input()

    def restrict(self, *, is_throttled: bool, reason: str) -> None:
        """Apply or lift per-queue back-pressure. A ``reason`` is sent to the client as ``connection.blocked``."""
        if (is_throttled, reason) != (self.is_throttled, self.queue_alarm):
            self.is_throttled = is_throttled
            self.queue_alarm = reason
            self.notify_blocked()

    @property
    def alarm(self) -> str:
        """Why this connection's publishes are blocked. Empty if they are not, or only for brief flow control."""
        return (self.broker.flow.get_reason(self.vhost) if self.is_blocked else "") or self.queue_alarm

    def notify_blocked(self) -> None:
        """Send ``connection.blocked`` or ``connection.unblocked`` on a change, if the client supports them."""
        alarm = self.alarm
        if bool(alarm) == self._has_sent_blocked or self.state is not ConnectionState.RUNNING:
            return
        self._has_sent_blocked = bool(alarm)
        if self.has_capability("connection.blocked"):
            self.send(
                m.ConnectionBlocked(errors.truncate_reply_text(alarm)) if alarm else m.ConnectionUnblocked()
            )

    def has_capability(self, capability: str) -> bool:
        """Return whether the client advertises ``capability``."""
        capabilities = self.client_properties.get("capabilities")
        return isinstance(capabilities, dict) and capabilities.get(capability) is True

    # Output.

    def send(self, method: m.Method) -> None:
        """Send a method on channel 0."""
        self.write(method_frame(0, method))

    def write(self, data: bytes) -> None:
        self.out.append(data)
        self.on_output()

    def on_output(self) -> None:
        """Wake the socket's owner after output was added, unless it is going to check for output anyway."""
        if not self._suppress_wake:
            self._suppress_wake = True
            self.wake()

    def _wake_unless_receiving(self) -> None:
        if not self._is_receiving:
            self.wake()

    # Input.

    def _process(self) -> None:
        time_slice = self.broker.slice
        # A single frame can be expensive, and any number of sockets can be readable in one event loop iteration.
        if time_slice.is_over and (time_slice.is_overrun or self._yields_to_consumers):
            self._wait_for_slice()
            return
        self.close_if_pending()
        time_slice.served.add(self)
        self._input_started_at = time_slice.clock()
        buf = self._read_buffer.take()
        if not self._is_admitted:
            self._reserved_bytes = 0
        if self.state is _HEADER:
            buf = self._protocol_header(buf)
        if not buf:
            return
        try:
            consumed, needed = self._scan(buf)
        except AmqpError as exc:
            self.fail(exc)
            self._ignores_input = True
            self._deadline = self.now + self.settings.silent_close_delay
            return
        time_slice.record(self._input_started_at, "client input", self.vhost)
        if consumed < len(buf) and not self.is_closed:
            self._read_buffer.put_back(buf[consumed:], needed)
            # An MQTT packet has a whole body. An AMQP frame is part of a message that is already admitted.
            if needed > LARGE_BYTES and self.client_id is not None and self.admit_message(needed):
                self._reserved_bytes = needed

    def _scan(self, buf: bytes) -> tuple[int, int]:
        return scan(self, buf)

    @property
    def _yields_to_consumers(self) -> bool:
        """True if this connection's input should wait, because it seems to contain publishes but no ack.

        Such input waits for other connections. A consumer gets at most one prefetch window per event loop
        iteration, so it would otherwise fall behind the publishers.
        """
        return self._read_buffer.seems_to_publish and not self._read_buffer.has_near_ends(_ACK)

    def _protocol_header(self, buf: bytes) -> bytes:
        """Validate the protocol header and return the bytes after it, or nothing if it is incomplete or invalid."""
        size = len(c.PROTOCOL_HEADER)
        if len(buf) < size and any(
            known.startswith(buf) for known in (c.PROTOCOL_HEADER, *c.AMQP_1_0_HEADERS)
        ):
            self._read_buffer.put_back(buf, len(buf) + 1)
            return b""
        header = buf[:size]
        if header != c.PROTOCOL_HEADER:
            self.write(c.PROTOCOL_HEADER)
            self.drop(_describe_bad_header(header))
            return b""
        self.state = ConnectionState.STARTING
        properties = dict(self.broker.server_properties())
        self.send(m.ConnectionStart(0, 9, properties, self._mechanisms(), b"en_US"))
        return buf[size:]

    def _mechanisms(self) -> bytes:
        offered = [name for name in self.settings.mechanisms if name != c.EXTERNAL or self.certificate_user]
        if (self.is_tunneled or (self.loopback and not self.tls)) and "PLAIN" not in offered:
            offered.append("PLAIN")  # For the console, whose user is exempt from the configured mechanisms.
        return " ".join(offered).encode()

    def handle_frame(self, kind: int, number: int, payload: bytes) -> None:
        """Process one frame. A protocol error closes the channel or the connection."""
        channel = self.channels.get(number)
        try:
            if number == 0:
                handle_control_frame(self, kind, payload)
            elif self.state is ConnectionState.RUNNING:
                if kind not in (c.FRAME_METHOD, c.FRAME_HEADER, c.FRAME_BODY):
                    raise (frame_not_expected if kind == c.FRAME_HEARTBEAT else unknown_frame)(kind, payload)
                if channel is None:
                    self._open_channel(number, kind, payload)
                else:
                    channel.handle_frame(kind, payload)
            elif self.state is not ConnectionState.CLOSING:
                raise frame_not_expected(kind, payload)
        except AmqpError as exc:
            self.handle_error(exc, channel)

    def _open_channel(self, number: int, kind: int, payload: bytes) -> None:
        if kind != c.FRAME_METHOD or not isinstance(m.decode_method(payload), m.ChannelOpen):
            raise errors.channel_error("expected 'channel.open'")
        if self.channel_max and len(self.channels) >= self.channel_max:
            raise errors.not_allowed(
                f"number of channels opened ({len(self.channels)}) has reached the negotiated "
                f"channel_max ({self.channel_max})"
            ).during(m.ChannelOpen.class_id, m.ChannelOpen.method_id)
        if (error := self.broker.admit_channel(self)) is not None:
            raise error.during(m.ChannelOpen.class_id, m.ChannelOpen.method_id)
        channel = self.channels[number] = Channel(self, number)
        self.state_bytes += CHANNEL_BYTES
        self.broker.events.channel_opened(channel)
        self.counts.channels += 1
        self.write(method_frame(number, m.ChannelOpenOk()))

    def is_channel_open(self, number: int) -> bool:
        channel = self.channels.get(number)
        return channel is not None and channel.state is ChannelState.OPEN

    def remove_channel(self, channel: Channel) -> None:
        """Remove a channel after its close handshake has completed."""
        if self.channels.get(channel.number) is channel:
            del self.channels[channel.number]
            self.state_bytes -= CHANNEL_BYTES
            self.counts.sequenced += channel.sequenced

    def account_backlog(self, delta_bytes: int) -> None:
        """Adjust the size of the frames that are queued on channels that wait for the broker."""
        was_paused = self.is_paused
        self._backlog_bytes += delta_bytes
        self.memory += delta_bytes
        if was_paused and not self.is_paused:
            self._wake_unless_receiving()

    def stall(
        self, on_success: Callable[[], None], on_error: Callable[[AmqpError], None]
    ) -> CompletionCallback:
        """Suspend input until the broker calls the returned callback. A closing connection ignores the result."""
        self.is_stalled = True

        def done(error: AmqpError | None) -> None:
            self.is_stalled = False
            if self.is_closed:
                return
            if self.state is not ConnectionState.CLOSING:
                if error is None:
                    on_success()
                else:
                    on_error(error)
            self.resume_input()  # Also while closing: a close-ok may have been waiting.

        return done

    def defer(self, callback: Callable[[], None]) -> None:
        """Continue this client's work with ``callback`` in a later time slice."""
        self.broker.slice.defer(partial(self.call_isolated, callback), self.user, self.vhost)

    def defer_input(self) -> None:
        """Defer the remaining input to a later event loop iteration, because the time slice is used up."""
        self._is_expensive = self.broker.slice.clock() >= self._input_started_at + TIME_SLICE_S
        self._wait_for_slice()

    def _wait_for_slice(self) -> None:
        self.is_stalled = True
        # Expensive publishers must not delay other users, nor the same user's connections that do little.
        owner = self.user or crc32(self.source.encode()) % MAX_LOGIN_LANES
        lane = (owner, self._is_expensive, self._read_buffer.seems_to_publish)
        self.broker.slice.defer(self._resume_after_slice, lane, self.vhost)

    def _resume_after_slice(self) -> None:
        self.is_stalled = False
        self.resume_input()

    def resume_input(self) -> None:
        """Process buffered input, unless a running ``receive`` call is about to do so."""
        if not self._is_receiving:
            if self._read_buffer and not self._ignores_input:
                self.call_isolated(self._process)
            self._wake_unless_receiving()

    # Errors and closing.

    def handle_error(self, exc: AmqpError, channel: Channel | None) -> None:
        """Close ``channel`` or the connection, depending on the scope of ``exc``."""
        if exc.scope == "channel" and channel is not None:
            channel.fail(exc)
        else:
            self.fail(exc)

    def reject_login(self, exc: AmqpError) -> None:
        """Reject a login.

        Clients without ``authentication_failure_close`` only see the socket close after a delay.
        """
        if self.has_capability("authentication_failure_close"):
            self.fail(exc)
            return
        self._begin_closing(exc, self.settings.silent_close_delay)
        self._ignores_input = True

    def fail(self, exc: AmqpError) -> None:
        """Send ``connection.close`` and ignore all input except ``close-ok``."""
        if self.is_closed or self.state is ConnectionState.CLOSING:
            return
        if self.state is ConnectionState.HEADER:
            self.report_close(exc)
            self.end(str(exc))
            return
        self._begin_closing(
            exc, self.settings.close_timeout if self.user else self.settings.handshake_timeout
        )
        self.send(m.ConnectionClose(exc.code, exc.reply_text(), exc.class_id, exc.method_id))
        if self.is_blocked:
            self.unblock()  # the client's close-ok is queued behind its blocked publishes

    def _begin_closing(self, exc: AmqpError, timeout: float) -> None:
        self.report_close(exc)
        self.is_closed_by_broker |= exc.is_caused_by_broker
        self._release()
        self.state = ConnectionState.CLOSING
        self.reason = str(exc)
        self._deadline = max(self.now, self.current_time()) + timeout

    def on_channel_drained(self) -> None:
        """Continue closing, if the client has left while the channel's input was held."""
        if self._postponed_close is not None:
            self.closed_by_client(self._postponed_close)
        self._wake_unless_receiving()

    def closed_by_client(self, method: m.ConnectionClose) -> None:
        """Handle ``connection.close`` from the client, and reply once its resources are released."""
        if self._has_held_input:
            if self.can_deliver:  # The client now discards everything but close-ok.
                self.suspend_deliveries()
            self._postponed_close = method
            return
        # The client's reply text is left out, because libraries send the text of an exception in it.
        self.reason = self.reason or f"closed by client: {method.reply_code}"
        self._release()
        self.state = ConnectionState.CLOSING
        self._deadline = self.current_time() + self.settings.close_timeout

        def on_released() -> None:
            if not self.is_closed:
                self.send(m.ConnectionCloseOk())
                self.end(self.reason)

        self.broker.after_cleanup(self, partial(self.call_isolated, on_released))

    def report_close(self, exc: AmqpError) -> None:
        """Report why the node closes the connection, unless it is already closing."""
        if not self.is_released:
            self.is_close_reported = True
            self.broker.refused(self, exc)

    def drop(self, reason: str) -> None:
        """Close the connection like ``end``, when the client has not asked for that."""
        self.report_close(AmqpError(0, reason))
        self.end(reason)

    def end(self, reason: str) -> None:
        """Close the connection immediately, without a handshake. Pending output can still be written."""
        if self.is_closed:
            return
        self.reason = reason
        self._release()
        self.state = ConnectionState.CLOSED
        self._read_buffer.clear()
        self._reserved_bytes = 0
        if self.owner.usage.name == BEFORE_LOGIN:
            self.set_client_properties({})  # They are no longer charged, but the socket may linger.
        self.owner.resize(self._buffered_bytes)
        self._wake_unless_receiving()

    def _release(self) -> None:
        if self.is_released:
            return
        self.is_released = True
        self._postponed_close = None
        self.broker.flow.leave(self)
        for channel in list(self.channels.values()):
            channel.close()
        self.counts.sequenced += sum(channel.sequenced for channel in self.channels.values())
        self.channels.clear()
        self.routes.clear()
        self.out_deliveries = []
        self.unsent_offsets = {}
        self.broker.closed(self)


def _describe_bad_header(header: bytes) -> str:
    """Name the protocol that the client seems to speak, without quoting its bytes."""
    if header in c.AMQP_1_0_HEADERS:
        return c.AMQP_1_0_REFUSAL
    if header.startswith(b"\x16\x03"):
        return "bad protocol header: the client uses TLS, but this port does not"
    if header.startswith((b"GET ", b"HEAD ", b"POST ", b"PUT ")):
        return "bad protocol header: the client uses HTTP"
    return "bad protocol header: the client does not use AMQP 0-9-1"


def _reraise(error: Exception) -> None:
    """Raise ``error``. This is ``Connection.report_error`` until the socket's owner replaces it."""
    raise error


def _noop() -> None:
    """Do nothing. This is ``Connection.wake`` until the socket's owner replaces it."""
