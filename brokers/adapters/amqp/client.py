"""A small blocking AMQP 0-9-1 client: one connection with one channel, for one thread.

The peer is untrusted. ``brokers.system.network.safe_http`` decides which addresses are allowed. Frame sizes, body
sizes and message counts are checked before memory is allocated, and every wait has a deadline, however slowly
data arrives. A protocol violation closes the connection immediately, and non-AMQP responses are never shown
to users.
"""

from __future__ import annotations

import json
import socket
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NoReturn

from msgspec import Raw

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage, describe_unconvertible
from brokers.adapters.amqp.frames import FrameSocket, MessageTooLarge, MethodWithContent, ProtocolViolation
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.embedded.engine.core.amqp import constants, methods
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import (
    HEADER,
    USER_ID,
    BasicProperties,
    decode_properties,
    encode_header,
    property_offset,
)
from brokers.system import clock
from brokers.system.network import safe_http
from brokers.text.client_data import redact_client_data
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

REPLY_TIMEOUT_S: Final = 10.0
"""The timeout for a reply, and for the whole connection handshake."""
MAX_FRAME_BYTES: Final = 128 * 1024
"""The largest frame size that the client negotiates."""
HEARTBEAT_TIMEOUT_S: Final = 60
"""The broker closes a connection that is silent for twice this time, and requeues its unacked messages."""
PARTIAL_MESSAGE_TIMEOUT_S: Final = 60.0
"""Extra time allowed for a partially received message."""
MAX_BUFFERED_BYTES: Final = 256 << 20
"""The maximum total size of received messages that the caller has not read yet."""
MAX_STREAM_EXCESS_MESSAGES: Final = 50_000
"""Max messages that a stream may deliver beyond the prefetch count, because RabbitMQ sends whole chunks."""
MOVE_BATCH_MESSAGES: Final = 500
"""Messages in flight during a move between queues. This many may be duplicated if the connection fails."""
MOVE_BATCH_BYTES: Final = 32 << 20
BATCH_LINGER_S: Final = 0.01
"""The time to wait for another message to add to the current batch."""
IDLE_TIMEOUT_S: Final = 0.05
"""The time to wait for a message before checking whether the queue is empty."""
CAPABILITIES: Final = (
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "publisher_confirms",
)
SENDER_ROUTING_HEADERS: Final = frozenset({"CC", "BCC"})
"""Headers with extra routing keys. If a republished message kept them, other queues would get it again."""

PublishOutcome = Literal["confirmed", "refused", "unroutable"]


@dataclass(frozen=True, slots=True)
class DeliveredMessage:
    """A delivery that this client holds until it is acknowledged or requeued."""

    tag: int
    redelivered: bool
    exchange: str
    routing_key: str
    header: bytes
    body: bytes
    consumer: str = field(default="", compare=False)
    """The consumer tag of the delivery."""

    @property
    def properties(self) -> BasicProperties:
        return decode_properties(self.header)

    @property
    def headers(self) -> dict[str, object]:
        return dict(decode_properties(self.header).headers or {})


def connect(
    urls: Iterable[str], user: str, password: str, vhost: str, connection_name: str = ""
) -> AmqpClient:
    """Connect to the first reachable URL (such as amqps://host:5671) and open a channel.

    Raises ``ClusterUnavailable`` if no URL is reachable, and ``RequestRejected`` if the login is rejected.
    """

    def connect_to_url(url: str) -> AmqpClient:
        try:
            target = safe_http.check_url(url, schemes=safe_http.AMQP_PORTS)
            sock = safe_http.connect(target, REPLY_TIMEOUT_S)
            # Disable Nagle's algorithm, which would delay consecutive small method frames.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except safe_http.AddressRefused as error:
            raise ClusterUnavailable(str(error)) from error
        except OSError as error:
            message = _("cannot connect to %(url)s: %(reason).200s") % {"url": url, "reason": error}
            raise ClusterUnavailable(message) from error
        client = AmqpClient(sock, target.host)
        client.open(user, password, vhost, connection_name)
        return client

    return connect_to_first(partial(connect_to_url, url) for url in urls)


def connect_to_first(connectors: Iterable[Callable[[], AmqpClient]]) -> AmqpClient:
    """Return the first successful connection, or raise ``ClusterUnavailable`` with all errors."""
    errors = []
    for connector in connectors:
        try:
            return connector()
        except ClusterUnavailable as error:
            errors.append(str(error))
    raise ClusterUnavailable(join_texts("; ", errors) or _("no AMQP address of the cluster is known"))


def strip_foreign_user_id(header: bytes, size: int, user: str) -> bytes:
    """Remove the ``user_id`` property from a content header unless it is ``user``.

    ``size`` is the body size in bytes.
    """
    start = property_offset(header, USER_ID)
    if start is None or header[start + 1 : start + 1 + header[start]] == user.encode():
        return header
    # RabbitMQ rejects the user_id of another user. The property is cut out, because encoding the header
    # again would change the wire types of its fields.
    class_id, weight, _size, flags = HEADER.unpack_from(header)
    fixed_part = HEADER.pack(class_id, weight, size, flags & ~USER_ID)
    return fixed_part + header[HEADER.size : start] + header[start + 1 + header[start] :]


class InvalidMessage(RequestRejected):
    """The broker rejected the message itself: it is too large or has an invalid property."""


class AmqpClient:
    """A blocking AMQP 0-9-1 connection with one channel.

    All methods raise ``ClusterError``. An error closes the connection, so the broker requeues unacked
    messages. ``host`` names the peer in error messages.
    """

    def __init__(self, sock: socket.socket, host: str) -> None:
        self._frames = FrameSocket(sock)
        self._host = host
        self._frame_max = constants.FRAME_MIN_SIZE
        self._max_unacked = self._unacked_count = self._buffered_bytes = 0
        self._buffered: deque[DeliveredMessage] = deque()
        self._consumer_count = 0
        self._consumed_queue: str | None = None
        self._publish_sequence = 0
        self._unconfirmed: dict[int, bytes] = {}
        self._outcomes: dict[int, PublishOutcome] = {}
        self._blocked_reason = ""
        self._is_closing = False

    # -- Connection lifecycle --

    def open(self, user: str, password: str, vhost: str, connection_name: str = "") -> None:
        """Log in and open the channel within ``REPLY_TIMEOUT_S``. The broker displays ``connection_name``."""
        deadline = clock.monotonic() + REPLY_TIMEOUT_S
        self._send(constants.PROTOCOL_HEADER)
        start = self._await(methods.ConnectionStart, deadline)
        if b"PLAIN" not in start.mechanisms.split():
            self._fail(RequestRejected(_("%s does not offer password (PLAIN) authentication") % self._host))
        self._send_method(
            methods.ConnectionStartOk(
                {
                    "product": "mqconsole",
                    "capabilities": dict.fromkeys(CAPABILITIES, True),
                    **({"connection_name": connection_name} if connection_name else {}),
                },
                "PLAIN",
                f"\0{user}\0{password}".encode(),
            ),
            0,
        )
        tune = self._await(methods.ConnectionTune, deadline)
        if 0 < tune.frame_max < constants.FRAME_MIN_SIZE:
            self._fail_protocol_violation(
                f"frame_max of {tune.frame_max} bytes is below the minimum of {constants.FRAME_MIN_SIZE}"
            )
        self._frame_max = min(tune.frame_max or MAX_FRAME_BYTES, MAX_FRAME_BYTES)
        self._frames.max_payload_bytes = self._frame_max - constants.FRAME_OVERHEAD
        heartbeat = min(tune.heartbeat or HEARTBEAT_TIMEOUT_S, HEARTBEAT_TIMEOUT_S)
        self._send_method(methods.ConnectionTuneOk(1, self._frame_max, heartbeat), 0)
        self._send_method(methods.ConnectionOpen(vhost), 0)
        self._await(methods.ConnectionOpenOk, deadline)
        self._send_method(methods.ChannelOpen())
        self._await(methods.ChannelOpenOk, deadline)

    def close(self, timeout: float = 2.0) -> None:
        """Close the connection, gracefully if the broker replies within ``timeout`` seconds."""
        if self._frames.closed:
            return
        self._is_closing = True
        try:
            self._send_method(methods.ConnectionClose(reply_text="bye"), 0)
            self._await(methods.ConnectionCloseOk, clock.monotonic() + timeout)
        except ClusterError:
            return  # The error has closed the connection, and the broker requeues unacked messages.
        self._frames.close()

    def send_heartbeat(self) -> None:
        """Send a heartbeat. An otherwise idle caller must do this within ``HEARTBEAT_TIMEOUT_S``."""
        self._send(HEARTBEAT)

    @property
    def closed(self) -> bool:
        return self._frames.closed

    # -- Queues --

    def declare(self, queue: str, arguments: dict[str, object], *, is_exclusive: bool = False) -> None:
        """Declare a durable queue, or an exclusive one that is deleted with this connection."""
        method = methods.QueueDeclare(
            queue, durable=not is_exclusive, exclusive=is_exclusive, arguments=arguments
        )
        self.call(method, methods.QueueDeclareOk)

    def declare_exchange(
        self, exchange: str, exchange_type: str, arguments: dict[str, object], *, is_durable: bool = True
    ) -> None:
        method = methods.ExchangeDeclare(exchange, exchange_type, durable=is_durable, arguments=arguments)
        self.call(method, methods.ExchangeDeclareOk)

    def bind(self, queue: str, exchange: str, routing_key: str) -> None:
        self.call(methods.QueueBind(queue, exchange, routing_key), methods.QueueBindOk)

    def delete(self, queue: str) -> None:
        """Delete a queue and its messages."""
        self.call(methods.QueueDelete(queue), methods.QueueDeleteOk)

    # -- Consuming --

    def count(self, queue: str) -> tuple[int, int]:
        """Return a queue's numbers of ready messages and consumers.

        This is also a barrier: the broker has processed everything sent earlier on this channel.
        """
        reply = self.call(methods.QueueDeclare(queue, passive=True), methods.QueueDeclareOk)
        return reply.message_count, reply.consumer_count

    def measure_round_trip(self) -> float:
        """Return the seconds that a request without a queue takes. Resets the prefetch count."""
        started_at = clock.monotonic()
        self.call(methods.BasicQos(prefetch_count=0), methods.BasicQosOk)
        return clock.monotonic() - started_at

    def is_empty_and_unused(self, queue: str) -> bool:
        """Return whether a queue certainly has no ready message and no consumer. May requeue one message.

        RabbitMQ also counts (0, 0) if a quorum queue's leader does not answer within 250 ms. The count is therefore
        repeated with a consumer of this client, which only a real answer includes.
        """
        # A lagging replica can delay the delivery of the only message. The canceled consumer then still holds it,
        # and the second probe counts that consumer.
        return self.count(queue) == (0, 0) and self._probe_is_empty(queue) and self._probe_is_empty(queue)

    def _probe_is_empty(self, queue: str) -> bool:
        tag = self.consume(queue, 1)
        is_empty = self.count(queue) == (0, 1) and self.next(IDLE_TIMEOUT_S) is None
        self.cancel_consumer(tag)
        is_empty = is_empty and not self._buffered
        self.requeue_all()
        return is_empty

    def consume(self, queue: str, prefetch: int) -> str:
        """Start a consumer and return its tag. ``prefetch`` is in addition to the prefetch of earlier consumers."""
        self._consumed_queue = queue
        return self._consume(queue, prefetch, [{}])[0]

    def cancel_consumer(self, tag: str) -> None:
        """Cancel a queue consumer. Messages already delivered remain buffered."""
        self.call(methods.BasicCancel(tag), methods.BasicCancelOk)
        self._consumed_queue = None

    def move_messages(self, queue: str, exchange: str, size: int) -> Iterator[int]:
        """Republish all messages of a queue to ``exchange``, and yield the size of each batch.

        ``size`` is the average message size in bytes. Messages keep their routing keys and are acknowledged
        only after they are confirmed, so call ``enable_confirms`` first. The ``user_id`` property is removed,
        because brokers reject the ID of another user.
        """
        batch_size = max(1, min(MOVE_BATCH_MESSAGES, MOVE_BATCH_BYTES // max(1, size)))
        tag: str | None = self.consume(queue, batch_size)
        while True:
            batch: list[DeliveredMessage] = []
            while (
                len(batch) < batch_size
                and (delivery := self.next(BATCH_LINGER_S if batch else IDLE_TIMEOUT_S)) is not None
            ):
                batch.append(delivery)
            for message in batch:
                header = strip_foreign_user_id(message.header, len(message.body), "")
                self.publish(exchange, message.routing_key, header, message.body, b"")
            if any(outcome != "confirmed" for outcome in self.wait_for_confirms().values()):
                self._fail(
                    RequestRejected(
                        _("the destination rejected messages that were being moved from queue %s") % queue
                    )
                )
            self.ack(message.tag for message in batch)
            if batch:
                yield len(batch)
            elif tag is None:
                return
            elif not self.count(queue)[0]:
                self.cancel_consumer(tag)
                tag = None

    def consume_from(self, stream: str, offsets: Sequence[object], prefetch: int) -> list[str]:
        """Start one stream consumer per offset (a number or a ``Timestamp``) and return their tags.

        Streams deliver whole chunks, so a consumer may receive more than ``prefetch`` messages.
        """
        self._max_unacked += MAX_STREAM_EXCESS_MESSAGES * len(offsets)
        return self._consume(stream, prefetch, [{"x-stream-offset": offset} for offset in offsets])

    def _consume(self, queue: str, prefetch: int, arguments: Sequence[dict[str, object]]) -> list[str]:
        self.call(methods.BasicQos(prefetch_count=prefetch), methods.BasicQosOk)
        self._max_unacked += prefetch * len(arguments)
        tags = [f"mqconsole-{self._consumer_count + number}" for number in range(1, len(arguments) + 1)]
        self._consumer_count += len(tags)
        requests = [
            methods.BasicConsume(queue, tag, arguments=consumer_arguments)
            for tag, consumer_arguments in zip(tags, arguments, strict=True)
        ]
        self._call_all(requests, methods.BasicConsumeOk)
        return tags

    def cancel(self, tags: Iterable[str]) -> None:
        """Cancel stream consumers and discard buffered messages. ``tags`` must list all consumers."""
        self._call_all(map(methods.BasicCancel, tags), methods.BasicCancelOk)
        self.discard_buffered()

    def discard_buffered(self) -> None:
        """Discard and acknowledge all messages that a stream has delivered so far."""
        self._buffered.clear()
        self._buffered_bytes = 0
        self.ack_all()

    @property
    def is_prefetch_full(self) -> bool:
        """True if deliveries are paused until messages are acknowledged or a consumer is added."""
        return self._unacked_count >= self._max_unacked

    @property
    def buffered(self) -> Collection[DeliveredMessage]:
        """Received messages that the caller has not read yet."""
        return self._buffered

    def has_message(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds until ``next`` can return a message."""
        deadline = clock.monotonic() + timeout
        while not self._buffered:
            if not self._receive(deadline, PARTIAL_MESSAGE_TIMEOUT_S):
                return False
        return True

    def next(self, timeout: float = REPLY_TIMEOUT_S) -> DeliveredMessage | None:
        """Return the next message, or None if none arrives within ``timeout`` seconds."""
        if not self.has_message(timeout):
            return None
        delivery = self._buffered.popleft()
        self._buffered_bytes -= len(delivery.header) + len(delivery.body)
        return delivery

    def ack(self, tags: Iterable[int]) -> None:
        """Acknowledge deliveries. Call ``count`` afterwards to be sure that the broker has processed them."""
        frames = [method_frame(1, methods.BasicAck(tag)) for tag in tags]
        self._unacked_count -= len(frames)
        self._send(b"".join(frames))

    def reject(self, tag: int) -> None:
        """Reject a delivery without requeueing it, so that the broker dead-letters or drops the message."""
        self._unacked_count -= 1
        self._send_method(methods.BasicReject(tag, requeue=False))

    def requeue_all(self) -> None:
        """Return all unacknowledged deliveries to their queues. The consumers must have been cancelled."""
        self._buffered.clear()
        self._buffered_bytes = self._max_unacked = 0
        if self._unacked_count:
            self._unacked_count = 0
            self._send_method(methods.BasicNack(0, multiple=True, requeue=True))

    def ack_all(self) -> None:
        """Acknowledge all deliveries, which grants a stream more credit.

        A stream retains acknowledged messages and reads ahead after every ack, so a single multiple-ack is
        sent.
        """
        if self._unacked_count:
            self._unacked_count = 0
            self._send_method(methods.BasicAck(0, multiple=True))

    # -- Publishing --

    def enable_confirms(self) -> None:
        self.call(methods.ConfirmSelect(), methods.ConfirmSelectOk)

    def publish(self, exchange: str, key: str, header: bytes, body: bytes, marker: bytes) -> int:
        """Publish a mandatory message and return its sequence number.

        ``header`` is the payload of a content header frame. ``marker`` identifies the message if the broker
        returns it, so it must occur in this header and in that of no other unconfirmed message.
        """
        self._publish_sequence += 1
        self._unconfirmed[self._publish_sequence] = marker
        method = methods.encode(methods.BasicPublish(exchange, key, mandatory=True))
        self._send(b"".join(content_frames(1, method, header, body, self._frame_max)))
        return self._publish_sequence

    def publish_json(
        self,
        exchange: str,
        routing_key: str,
        payload: object,
        headers: dict[str, object] | None = None,
        message_id: str | None = None,
    ) -> None:
        """Publish ``payload`` as a persistent JSON message. ``wait_for_confirms`` reports failures."""
        body = bytes(payload) if isinstance(payload, Raw) else json.dumps(payload).encode()
        properties = BasicProperties(
            content_type="application/json", headers=headers, delivery_mode=2, message_id=message_id
        )
        self.publish(exchange, routing_key, encode_header(properties, len(body)), body, b"")

    def send(self, queue: str, body: bytes, timeout: float) -> PublishOutcome:
        """Publish a persistent message without headers and return its outcome (see ``wait_for_confirms``)."""
        header = encode_header(BasicProperties(delivery_mode=2), len(body))
        number = self.publish("", queue, header, body, b"")
        return self.wait_for_confirms(timeout)[number]

    def wait_for_confirms(self, timeout: float = REPLY_TIMEOUT_S) -> dict[int, PublishOutcome]:
        """Return the outcomes of the messages published since the last call, by sequence number.

        Closes the connection and raises ``TemporarilyUnavailable`` if confirms are still missing after
        ``timeout`` seconds.
        """
        deadline = clock.monotonic() + timeout
        while self._unconfirmed:
            if not self._receive(deadline, 0.0):
                detail = f": {self._blocked_reason}" if self._blocked_reason else ""
                message = _("the broker did not confirm the published messages within %s s") % f"{timeout:g}"
                self._fail(TemporarilyUnavailable(message + detail))
        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    # -- Receiving --

    def call[M: methods.Method](self, method: methods.Method, reply_type: type[M]) -> M:
        """Send a method and wait for its reply."""
        self._send_method(method)
        return self._await(reply_type, clock.monotonic() + REPLY_TIMEOUT_S)

    def _call_all[M: methods.Method](self, calls: Iterable[methods.Method], reply_type: type[M]) -> None:
        """Send several methods in one write and wait for all replies."""
        frames = [method_frame(1, method) for method in calls]
        self._send(b"".join(frames))
        deadline = clock.monotonic() + REPLY_TIMEOUT_S
        for _frame in frames:
            self._await(reply_type, deadline)

    def _await[M: methods.Method](self, reply_type: type[M], deadline: float) -> M:
        while True:
            received = self._receive(deadline)
            if isinstance(received, reply_type):
                return received
            if isinstance(received, methods.Method):
                self._fail_protocol_violation(f"received {received.name} instead of {reply_type.name}")

    def _receive(self, deadline: float, partial_timeout: float | None = None) -> methods.Method | bool:
        """Receive one AMQP method or message, and return the method if it is a reply to a request.

        Return True for deliveries, confirms and notifications, which this client handles itself. With
        ``partial_timeout``, return False if nothing arrives by ``deadline``, and allow a partially received
        message that many extra seconds.
        """
        try:
            try:
                received = self._frames.next(deadline)
            except TimeoutError:
                if partial_timeout is None:
                    raise
                if not self._frames.has_partial_data:
                    return False
                received = self._frames.next(deadline + partial_timeout)
        except ProtocolViolation as error:
            self._fail_protocol_violation(str(error))
        except MessageTooLarge as error:
            self._fail(RequestRejected(str(error)))
        except TimeoutError:
            self._fail(ClusterUnavailable(_("%s did not respond in time") % self._host))
        except (OSError, EOFError) as error:
            self._fail_connection_lost(error)
        if isinstance(received, MethodWithContent):
            self._handle_content(received)
        elif received is not None:
            return self._handle_method(received)
        return True

    def _handle_method(self, method: methods.Method) -> methods.Method | bool:
        match method:
            case methods.ConnectionClose():
                self._send_method(methods.ConnectionCloseOk(), 0)
                # Only a crashed channel gives no reason. Transient errors of unavailable queues include one.
                if method.reply_text == "INTERNAL_ERROR" and self._consumed_queue is not None:
                    self._fail(UnconvertibleMessage(describe_unconvertible(self._consumed_queue)))
                self._fail(_error_from_close(method.reply_code, method.reply_text))
            case methods.ChannelClose():
                if not self._is_closing:
                    self._send_method(methods.ChannelCloseOk())
                    self.close()
                self._fail(_error_from_close(method.reply_code, method.reply_text))
            case methods.BasicAck() | methods.BasicNack():
                self._handle_confirm(method)
            case methods.ConnectionBlocked():
                self._blocked_reason = _sanitize_text(method.reason)
            case methods.ConnectionUnblocked():
                self._blocked_reason = ""
            case methods.BasicCancel():
                self._fail(TemporarilyUnavailable(_("the queue was deleted, or its leader has changed")))
            case _:
                return method
        return True

    def _handle_confirm(self, confirm: methods.BasicAck | methods.BasicNack) -> None:
        if confirm.delivery_tag not in self._unconfirmed:
            self._fail_protocol_violation("confirm for a message that was not published")
        outcome: PublishOutcome = "confirmed" if isinstance(confirm, methods.BasicAck) else "refused"
        covered_tags = (
            [tag for tag in self._unconfirmed if tag <= confirm.delivery_tag] if confirm.multiple else []
        )
        for tag in covered_tags or [confirm.delivery_tag]:
            del self._unconfirmed[tag]
            self._outcomes.setdefault(tag, outcome)

    def _handle_content(self, received: MethodWithContent) -> None:
        method = received.method
        if isinstance(method, methods.BasicReturn):
            # The broker also confirms a returned message, right after the return.
            tag = next((tag for tag, marker in self._unconfirmed.items() if marker in received.header), None)
            if tag is None:
                self._fail_protocol_violation("basic.return for a message that was not published")
            self._outcomes[tag] = "unroutable"
            return
        if not isinstance(method, methods.BasicDeliver):
            self._fail_protocol_violation(f"unexpected {method.name}")
        self._unacked_count += 1
        self._buffered_bytes += len(received.header) + len(received.body)
        if self._unacked_count > self._max_unacked:
            self._fail_protocol_violation("more deliveries than the prefetch count allows")
        if self._buffered_bytes > MAX_BUFFERED_BYTES:
            self._fail(
                RequestRejected(
                    _("the messages are too large to inspect: more than %s MiB in one batch")
                    % (MAX_BUFFERED_BYTES >> 20)
                )
            )
        route = method.exchange, method.routing_key
        self._buffered.append(
            DeliveredMessage(
                method.delivery_tag,
                method.redelivered,
                *route,
                received.header,
                received.body,
                method.consumer_tag,
            )
        )

    # -- Sending --

    def _send_method(self, method: methods.Method, channel: int = 1) -> None:
        self._send(method_frame(channel, method))

    def _send(self, data: bytes) -> None:
        try:
            self._frames.send(data, REPLY_TIMEOUT_S)
        except OSError as error:
            self._fail_connection_lost(error)

    def _fail_connection_lost(self, error: Exception) -> NoReturn:
        values = {"host": self._host, "reason": error}
        self._fail(ClusterUnavailable(_("the connection to %(host)s was lost: %(reason).200s") % values))

    def _fail_protocol_violation(self, violation: str) -> NoReturn:
        values = {"host": self._host, "violation": violation}
        self._fail(ClusterUnavailable(_("%(host)s violated the AMQP 0-9-1 protocol: %(violation)s") % values))

    def _fail(self, error: ClusterError) -> NoReturn:
        self._frames.close()
        raise error


def _error_from_close(code: int, text: str) -> ClusterError:
    """Return the exception for the reply code and text of a channel or connection close."""
    reason = _sanitize_text(text)
    match code:
        case constants.Reply.NOT_FOUND:
            return NotFound(reason)
        case constants.Reply.CONNECTION_FORCED | constants.Reply.INTERNAL_ERROR:
            return ClusterUnavailable(reason)
        case constants.Reply.RESOURCE_ERROR:
            return TemporarilyUnavailable(reason)
        case constants.Reply.PRECONDITION_FAILED if constants.ACK_TIMEOUT_MARKER in reason:
            # The consumer timeout expired, and the messages were requeued.
            return TemporarilyUnavailable(reason)
        case constants.Reply.PRECONDITION_FAILED:
            return InvalidMessage(reason)
    return RequestRejected(reason)


def _sanitize_text(text: str) -> str:
    text = redact_client_data(text)
    return "".join(char if char.isprintable() else " " for char in text[:300]) or "the broker gave no reason"
