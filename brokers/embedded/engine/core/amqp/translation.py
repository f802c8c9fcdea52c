"""Connections of other protocols, which a *front end* translates to the operations of one AMQP channel.

They are ordinary ``Connection`` objects to the node, so logins, limits, alarms, permission reviews, timeouts,
events and listings need no second implementation. See docs/design/protocols.md#mqtt-and-stomp.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.assembly import accept_header
from brokers.embedded.engine.core.amqp.channel import Channel, ChannelState
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.constants import EXTERNAL, ConnectionSettings, ConnectionState
from brokers.embedded.engine.core.amqp.errors import (
    AmqpError,
    AuthorizationPending,
    consumer_canceled,
    message_rejected,
    precondition_failed,
    resource_error,
)
from brokers.embedded.engine.core.amqp.handlers import handle
from brokers.embedded.engine.core.amqp.limits import CHANNEL_BYTES
from brokers.embedded.engine.core.amqp.routes import split_route

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.amqp.port import Broker
    from brokers.embedded.engine.core.client import Delivery, Target

CHANNEL_NUMBER: Final = 1


class FrontEnd(Protocol):
    """The state machine of another protocol for one client. It writes with ``Connection.write``."""

    def handle_input(self, buf: bytes, start: int) -> int:
        """Process the packet at ``buf[start:]``, and return its size in bytes.

        If it is incomplete, return the negated number of bytes that are needed from ``start`` on. Return 0 to get
        the same packet again after the connection has stalled.

        Raises:
            AuthorizationPending: The packet is repeated after the decision, so it must not have had an effect.
            AmqpError: The connection fails with this error.
        """

    def check_heartbeat(self, now: float) -> None:
        """Send and expect heartbeats. Called periodically unless ``Connection.heartbeat`` is 0."""

    def next_heartbeat_at(self) -> float:
        """Return the time until which ``check_heartbeat`` has nothing to do while the connection is not blocked."""

    def on_deliveries(self, consumer: Consumer, first_tag: int, batch: Sequence[Delivery]) -> None:
        """Send messages that have consecutive delivery tags in ``Channel.unacked``."""

    def on_confirms(self, first: int, last: int, is_acked: bool) -> None:
        """Handle the outcome of the publishes with these tags. Ranges can arrive in any order."""

    def on_returned(self) -> None:
        """Handle that the mandatory message in the running call of ``publish`` is unroutable."""

    def on_canceled(self, consumer: Consumer) -> None:
        """Handle that a consumer's queue was deleted or has crashed."""

    def on_error(self, error: AmqpError) -> None:
        """Report an error to the client. The connection closes afterward."""

    def on_released(self) -> None:
        """Clean up. Called once, whatever closes the connection."""


class TranslatedChannel(Channel):
    """Passes the broker's replies to the front end instead of encoding them."""

    def __init__(self, connection: TranslatedConnection) -> None:
        super().__init__(connection, CHANNEL_NUMBER)
        self._front_end = connection.front_end
        self.on_reply: Callable[[m.Method], None] | None = None

    def send(self, method: m.Method) -> None:
        on_reply, self.on_reply = self.on_reply, None
        if on_reply is not None:
            on_reply(method)

    def resume(self) -> None:
        # Not in ``send``: after ``basic.consume-ok``, the consumer must start before more input can cancel it.
        super().resume()
        self.connection.resume_input()

    def fail(self, exc: AmqpError) -> None:
        self.connection.fail(exc)

    def on_acked(self, first: int, last: int) -> None:
        self.connection.counts.confirm += last - first + 1
        self._confirm(first, last, True)

    def on_nacked(self, first: int, last: int) -> None:
        self.connection.broker.refused(self.connection, message_rejected(), self, last - first + 1)
        self._confirm(first, last, False)

    def _confirm(self, first: int, last: int, is_acked: bool) -> None:
        if self.state is ChannelState.OPEN:
            self.connection.call_isolated(self._front_end.on_confirms, first, last, is_acked)

    def returned(self, route: bytes, header: bytes, body: bytes) -> None:
        self._front_end.on_returned()

    def revoke_consumer(self, consumer: Consumer) -> None:
        if self.connection.client_id is None:
            super().revoke_consumer(consumer)
        else:
            reason = "the session's backlog uses too much memory; read faster, or use a persistent session"
            self.fail(resource_error(reason))

    def cancelled_by_broker(self, consumer: Consumer) -> None:
        if self.consumers.get(consumer.tag) is consumer:
            self.connection.broker.refused(self.connection, consumer_canceled(consumer.queue.name), self)
            self.remove_consumer(consumer)
            self.connection.call_isolated(self._front_end.on_canceled, consumer)


class TranslatedConnection(Connection):
    """A connection whose input and output belong to the front end that ``create_front_end`` returns."""

    channel: TranslatedChannel
    """Set by ``log_in``."""

    def __init__(
        self,
        create_front_end: Callable[[TranslatedConnection], FrontEnd],
        broker: Broker,
        settings: ConnectionSettings,
        *,
        peer: str,
        loopback: bool,
        tls: bool,
        now: float,
    ) -> None:
        super().__init__(broker, settings, peer=peer, loopback=loopback, tls=tls, now=now)
        self.state = ConnectionState.STARTING
        self.is_websocket = False
        """Set by the driver."""
        self._farewell = b""
        self._awaits_publishing = False
        """True if the input is stalled by ``may_publish``."""
        self._is_reading_ahead = False
        """True while publishes are set aside, so that the acknowledgements and heartbeats behind them are read."""
        self._set_aside = bytearray()
        self.set_aside_bytes = 0
        self.front_end = create_front_end(self)
        self.translate_deliveries = self.front_end.on_deliveries

    # The front end's interface.

    def log_in(
        self,
        user: str,
        password: str | None,
        vhost: str,
        on_open: Callable[[], None],
        request: Sequence[object],
    ) -> None:
        """Authenticate, open ``vhost`` and the channel, and call ``on_open``. Input waits, and a refusal fails.

        A ``password`` of None means that the client's certificate has identified ``user``. The front end can tell
        the two kinds of refusal apart by ``user``, which is set only after authentication. ``request`` has the
        decoded values that the front end holds until ``on_open``, so that their memory is charged.
        """

        def open_vhost() -> None:
            self.user = self.user or user  # The broker has set it if a token names the user.
            self.state = ConnectionState.OPENING
            self.broker.open(self, vhost, self.stall(open_channel, self.fail))

        def open_channel() -> None:
            self.vhost = vhost
            if (error := self.broker.admit_channel(self)) is not None:
                self.fail(error)
                return
            self.state = ConnectionState.RUNNING
            self.channel = self.channels[CHANNEL_NUMBER] = TranslatedChannel(self)
            self.counts.channels += 1
            self.state_bytes += CHANNEL_BYTES
            self.broker.events.channel_opened(self.channel)
            self.call_isolated(on_open)

        self.mechanism = EXTERNAL if password is None else "PLAIN"
        self.authenticate(user, password or "", self.stall(open_vhost, self.fail), [vhost, *request])

    def call(self, method: m.Method, then: Callable[[m.Method], None]) -> None:
        """Execute a synchronous AMQP method, and pass its reply to ``then``. Input waits, and an error fails.

        Only one call may be in progress. ``then`` may start the next one.
        """

        def on_reply(reply: m.Method) -> None:
            self.is_stalled = False
            then(reply)

        self.is_stalled = True
        self.channel.on_reply = on_reply
        try:
            handle(self.channel, method)
        except AmqpError as error:
            self.fail(error)

    def close_after_cleanup(self, reason: str, farewell: bytes) -> None:
        """Close at the client's request. Write ``farewell`` once its consumers and exclusive queues are gone."""
        self._farewell = farewell
        self._ignores_input = True
        self.closed_by_client(m.ConnectionClose(200, reason))

    def may_publish(self) -> bool:
        """Return whether the node accepts publishes now. If it does not, the connection stalls until it does."""
        flow = self.broker.flow
        if self._is_reading_ahead:
            self._awaits_publishing = self.is_stalled = True
        elif self.is_throttled or flow.blocks(self.vhost) or not flow.can_route():
            self.block()
        return not self._awaits_publishing

    def set_aside(self, packet: bytes, size: int) -> bool:
        """Continue after a packet that ``may_publish`` has stalled, and present it again when publishing resumes.

        ``size`` is the memory that it takes. Return False if the input must wait instead: too much is set aside,
        or the wait may be only brief flow control.
        """
        is_full = self.set_aside_bytes + size > self.settings.max_backlog_bytes
        if is_full or not (self._awaits_publishing and (self._is_reading_ahead or self.alarm)):
            return False
        self._is_reading_ahead = True
        self._awaits_publishing = False
        self.is_stalled = False
        self._set_aside += packet
        self.set_aside_bytes += size
        self.memory += size
        return True

    def resolve(self, route: bytes, header: bytes, body_size: int) -> Target:
        """Validate and authorize a message, and return its destinations. Raise ``AmqpError``."""
        if body_size > self.settings.max_message_size:
            raise precondition_failed(
                f"message size {body_size} is larger than configured max size {self.settings.max_message_size}"
            ).about("exchange", split_route(route)[0])
        if header != self.checked_header and accept_header(self, header):
            return self.channel.resolve_special(route, header)
        target = self.routes.get(route)
        return self.channel.resolve(route) if target is None else target

    def publish(
        self, target: Target, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool = False
    ) -> None:
        """Publish to the result of ``resolve``. A nonzero ``tag`` is confirmed, possibly before this returns.

        Use consecutive tags, so that confirms arrive in ranges.
        """
        self.counts.publish += 1
        if tag > 0:
            self.counts.sequenced += 1
        self.channel.unsequenced += 1
        self.body_sizes.add(len(body))
        target.publish(self.channel, tag, route, header, body, mandatory)

    # The parts of ``Connection`` that are specific to AMQP's frames.

    @property
    def has_waiting_input(self) -> bool:
        return (self.is_running and self.set_aside_bytes > 0) or super().has_waiting_input

    def tick(self, now: float, *, is_reading: bool = True, buffered_bytes: int = 0) -> None:
        super().tick(now, is_reading=is_reading, buffered_bytes=buffered_bytes)
        if self.is_blocked and self.is_running and not self._is_reading_ahead:
            self._is_reading_ahead = True
            self._retry_publish()

    def block(self) -> None:
        self._awaits_publishing = True
        super().block()

    def unblock(self) -> None:
        # Unlike in AMQP, the input may be stalled for another reason by now.
        self.is_blocked = False
        self.broker.flow.leave(self)
        self._resume_publishing()

    def _resume_publishing(self) -> None:
        if self.is_blocked or self.is_released:
            return
        if self._is_receiving:  # The running scan has taken the input.
            self.broker.slice.defer(self._resume_publishing)
            return
        if self._set_aside:
            self._read_buffer.put_back(bytes(self._set_aside) + self._read_buffer.take(), 1)
        self.memory -= self.set_aside_bytes
        self._is_reading_ahead = False
        self._set_aside = bytearray()
        self.set_aside_bytes = 0
        self._retry_publish()

    def _retry_publish(self) -> None:
        if self._awaits_publishing:
            self._awaits_publishing = self.is_stalled = False
        self.resume_input()

    def resume_input(self) -> None:
        if not self.is_stalled:  # The reply to one call may have started the next.
            super().resume_input()

    def _scan(self, buf: bytes) -> tuple[int, int]:
        position = 0
        time_slice = self.broker.slice
        # A reply can arrive during ``handle_input``, and must not start another scan.
        was_receiving, self._is_receiving = self._is_receiving, True
        try:
            while position < len(buf) and not (self.is_stalled or self.is_released):
                if position and time_slice.clock() >= time_slice.end:
                    self.defer_input()
                    break
                size = self.front_end.handle_input(buf, position)
                if size < 0:
                    return position, -size
                position += size
        except AuthorizationPending as pending:
            pending.wait(partial(self.stall(_end_stall, self.fail), None))
        finally:
            self._is_receiving = was_receiving
        return position, 1

    def _next_heartbeat_at(self) -> float:
        return self.front_end.next_heartbeat_at()

    def _check_heartbeat(self, now: float) -> None:
        self.front_end.check_heartbeat(now)

    def send(self, method: m.Method) -> None:
        """Translate ``connection.close-ok``, and ignore ``connection.blocked``, which other protocols lack."""
        if self._farewell and isinstance(method, m.ConnectionCloseOk):
            self.write(self._farewell)

    def fail(self, exc: AmqpError) -> None:
        if not self.is_closed:
            self.report_close(exc)
            self.is_closed_by_broker |= exc.is_caused_by_broker
            try:
                self.front_end.on_error(exc)
            finally:
                self.end(str(exc))

    def _release(self) -> None:
        if not self.is_released:
            super()._release()
            self._set_aside.clear()
            self.memory -= self.set_aside_bytes
            self.set_aside_bytes = 0
            self.front_end.on_released()


def _end_stall() -> None:
    """Do nothing, so that the stalled input resumes."""
