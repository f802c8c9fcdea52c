"""Test doubles for the AMQP layer: a broker that records its calls, and a client that drives it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from brokers.embedded.engine import PRODUCT_FIELDS
from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.connection import Connection, ConnectionSettings
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import AmqpError, login_refused, no_exchange, vhost_not_found
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames, frame, method_frame
from brokers.embedded.engine.core.amqp.limits import PublishFlowControl
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.client import ClientChannel, ClientConsumer, Delivery, Outcome, Target
from brokers.embedded.engine.core.pacing import TimeSlice


class RecordingQueue:
    """A fake queue that records settlements and prefetch changes."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.settled: list[tuple[str, list[int], Outcome]] = []
        self.limits: list[tuple[str, int]] = []
        self.promises: list[tuple[str, int]] = []
        self._limit_callbacks: list[Callable[[], None]] = []
        self.settlement_waiters: list[Callable[[bool], None]] | None = None
        """Set this to a list to commit settlements by hand."""

    def settle(self, consumer: ClientConsumer, positions: Sequence[int], outcome: Outcome) -> None:
        if positions:
            self.settled.append((consumer.tag, list(positions), outcome))

    def commit_settlements(self, done: Callable[[bool], None]) -> None:
        if self.settlement_waiters is None:
            done(True)
        else:
            self.settlement_waiters.append(done)

    def limit(self, consumer: ClientConsumer, on_applied: Callable[[], None] | None = None) -> None:
        if consumer.granted_credit is None:
            self.limits.append((consumer.tag, consumer.prefetch))
        else:
            self.promises.append((consumer.tag, consumer.granted_credit))
        if on_applied is not None:
            self._limit_callbacks.append(on_applied)

    def ack_limits(self) -> None:
        """Acknowledge all pending limit changes without delivering any messages."""
        callbacks, self._limit_callbacks = self._limit_callbacks, []
        for callback in callbacks:
            callback()


class IgnoredEvents:
    """A ``port.ClientObserver`` that does nothing."""

    def channel_opened(self, channel: Channel) -> None: ...

    def channel_closed(self, channel: Channel, consumer_count: int) -> None: ...

    def consumer_started(self, consumer: Consumer) -> None: ...

    def consumer_stopped(self, consumer: Consumer) -> None: ...


class RecordingBroker:
    """A fake ``Broker``. If ``hold`` is set, replies are queued in ``waiting`` until released."""

    def __init__(self) -> None:
        self.flow = PublishFlowControl()
        self.memory = ResourceAccount()
        self.time = 0.0
        self.cost = 0.0
        """Seconds of the time slice that each publish consumes."""
        self.slice = TimeSlice(lambda: self.time)
        self.events = IgnoredEvents()
        self.router = self.topology = self.subscriptions = self
        self.calls: list[tuple[Any, ...]] = []
        self.queues: dict[str, RecordingQueue] = {}
        self.replies: dict[type[m.Method], m.Method | AmqpError | None] = {}
        self.ready: list[Delivery] = []
        self.consumers: list[Consumer] = []
        self.hold = False
        self.waiting: list[Callable[[], None]] = []
        self.keep_routes = True
        self.exchanges = {"", "amq.direct", "logs"}
        self.impersonators: set[str] = set()

    def refused(
        self, connection: Connection, error: AmqpError, channel: Channel | None = None, count: int = 1
    ) -> None:
        """Ignore the refusal. tests/cluster/test_refusals.py checks those of a real node."""

    def server_properties(self) -> dict[str, object]:
        return {"product": "mqconsole", **PRODUCT_FIELDS, "capabilities": {"basic.nack": True}}

    def queue(self, name: str) -> RecordingQueue:
        return self.queues.setdefault(name, RecordingQueue(name))

    def _reply_or_hold(self, answer: Callable[[], None]) -> None:
        if self.hold:
            self.waiting.append(answer)
        else:
            answer()

    def release_reply(self) -> None:
        """Send the oldest held reply."""
        self.waiting.pop(0)()

    def authenticate(
        self, connection: Connection, user: str, password: str, done: Callable[[AmqpError | None], None]
    ) -> None:
        self.calls.append(("authenticate", user))
        error = None if (user, password) == ("guest", "guest") else login_refused(connection.mechanism)
        self._reply_or_hold(lambda: done(error))

    def update_secret(
        self, connection: Connection, secret: str, done: Callable[[AmqpError | None], None]
    ) -> None:
        self._reply_or_hold(lambda: done(None))

    def admit_channel(self, connection: Connection) -> AmqpError | None:
        return None

    def may_impersonate(self, connection: Connection) -> bool:
        return connection.user in self.impersonators

    def open(self, connection: Connection, vhost: str, done: Callable[[AmqpError | None], None]) -> None:
        self.calls.append(("open", vhost))
        if vhost == "/":
            connection.on_admitted(vhost)
        self._reply_or_hold(lambda: done(None if vhost == "/" else vhost_not_found(vhost)))

    def resolve(self, channel: Channel, route: bytes) -> RecordingBroker:
        self.calls.append(("resolve", route))
        exchange = route[1 : 1 + route[0]].decode()
        if exchange not in self.exchanges:
            raise no_exchange(exchange, channel.connection.vhost)
        if self.keep_routes:
            channel.connection.routes.store(route, self, 1)
        return self

    def resolve_special(self, channel: Channel, route: bytes, header: bytes) -> RecordingBroker:
        self.calls.append(("resolve_special", route, header))
        return self

    def resolve_once(
        self, channel: Channel, route: bytes, header: bytes, extra_queues: object, unique_keys: object
    ) -> Target:
        return self

    def pin(self, target: Target, header: bytes) -> tuple[Target, int]:
        return target, 0

    def authorize_tx_publish(self, channel: Channel, route: bytes, header: bytes) -> None:
        self.calls.append(("authorize_tx_publish", route))

    def publish(
        self, channel: ClientChannel, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool
    ) -> None:
        self.time += self.cost
        self.calls.append(("publish", channel.number, tag, route, header, body, mandatory))

    def call(
        self, channel: Channel, method: m.Method, done: Callable[[m.Method | AmqpError | None], None]
    ) -> None:
        self.calls.append(("call", channel.number, method))
        reply = self.replies.get(type(method))
        if reply is None and isinstance(method, m.QueueDeclare):
            reply = m.QueueDeclareOk(method.queue or "amq.gen-1", 0, 0)
        elif reply is None:
            reply = getattr(m, type(method).__name__ + "Ok")()
        self._reply_or_hold(lambda: done(reply))

    def consume(
        self,
        channel: Channel,
        consumer: Consumer,
        method: m.BasicConsume,
        done: Callable[[m.Method | AmqpError | None], None],
    ) -> None:
        self.calls.append(("consume", channel.number, method))
        consumer.queue = self.queue(method.queue)
        self.consumers.append(consumer)
        self._reply_or_hold(lambda: done(self.replies.get(m.BasicConsume)))

    def cancel(self, consumer: Consumer) -> None:
        self.calls.append(("cancel", consumer.tag))

    def get(
        self,
        channel: Channel,
        method: m.BasicGet,
        create_holder: Callable[[], Consumer],
        done: Callable[..., None],
    ) -> None:
        self.calls.append(("get", channel.number, method))
        reply = self.replies.get(m.BasicGet)
        if isinstance(reply, AmqpError):
            self._reply_or_hold(lambda: done(reply))
            return
        holder = create_holder()
        holder.queue = self.queue(method.queue)
        delivery = self.ready.pop(0) if self.ready else None
        self._reply_or_hold(lambda: done(delivery, len(self.ready), holder))

    def release(self, channel: Channel, consumers: Sequence[Consumer]) -> None:
        self.calls.append(("release", channel.number, [consumer.tag for consumer in consumers]))

    def closed(self, connection: Connection) -> None:
        self.calls.append(("closed",))

    def after_cleanup(self, connection: Connection, done: Callable[[], None]) -> None:
        self._reply_or_hold(done)

    def calls_of(self, kind: str) -> list[tuple[Any, ...]]:
        return [call for call in self.calls if call[0] == kind]

    def settled(self) -> list[tuple[str, int, Outcome]]:
        """Return one entry per position, so that tests do not depend on how acks are batched."""
        return [
            (tag, position, outcome)
            for queue in self.queues.values()
            for tag, positions, outcome in queue.settled
            for position in positions
        ]


def outstanding(consumer: Consumer) -> list[int]:
    """Return the consumer's unsettled positions in delivery order."""
    return consumer.channel.outstanding().get(consumer, [])


def protocol_error(call: Callable[..., object], *arguments: object) -> AmqpError | None:
    """Return the ``AmqpError`` that ``call`` raises, or None if it does not raise."""
    try:
        call(*arguments)
    except AmqpError as exc:
        return exc
    return None


Frame = tuple[int, int, bytes]


def split_frames(data: bytes) -> list[Frame]:
    """Return (type, channel, payload) for each frame. Fails if a frame is incomplete."""
    frames = []
    pos = 0
    while pos < len(data):
        kind, channel, size = FRAME.unpack_from(data, pos)
        end = pos + 7 + size
        assert data[end] == 0xCE
        frames.append((kind, channel, data[pos + 7 : end]))
        pos = end + 1
    return frames


def route(exchange: str, routing_key: str) -> bytes:
    return bytes((len(exchange),)) + exchange.encode() + bytes((len(routing_key),)) + routing_key.encode()


def delivery(position: int, body: bytes = b"hi", key: str = "q", redelivered: bool = False) -> Delivery:
    return (position, redelivered, route("", key), encode_header(BasicProperties(), len(body)), body)


def publish(
    channel: int,
    body: bytes = b"hello",
    *,
    exchange: str = "",
    routing_key: str = "q",
    mandatory: bool = False,
    immediate: bool = False,
    properties: BasicProperties | None = None,
    frame_max: int = 131072,
) -> bytes:
    """Return the encoded frames of a ``basic.publish``."""
    method = m.encode(m.BasicPublish(exchange, routing_key, mandatory, immediate))
    header = encode_header(properties or BasicProperties(), len(body))
    return b"".join(content_frames(channel, method, header, body, frame_max))


CLIENT_PROPERTIES: dict[str, object] = {
    "capabilities": {
        "authentication_failure_close": True,
        "basic.nack": True,
        "connection.blocked": True,
        "consumer_cancel_notify": True,
        "publisher_confirms": True,
    }
}

START_OK = m.ConnectionStartOk(CLIENT_PROPERTIES, "PLAIN", b"\0guest\0guest", "en_US")
TUNE_OK = m.ConnectionTuneOk(2047, 131072, 60)
OPEN = m.ConnectionOpen("/")


def handshake(
    start_ok: m.ConnectionStartOk = START_OK,
    tune_ok: m.ConnectionTuneOk = TUNE_OK,
    vhost: m.ConnectionOpen = OPEN,
) -> bytes:
    """Return all bytes that a client sends to open a connection."""
    return PROTOCOL_HEADER + b"".join(method_frame(0, method) for method in (start_ok, tune_ok, vhost))


class AmqpDriver:
    """A connection backed by a recording broker, with a clock that the test controls."""

    def __init__(self, broker: RecordingBroker | None = None, **settings: Any) -> None:
        self.broker = broker or RecordingBroker()
        numbers = count(1)
        self.now = 100.0
        self.wake_count = 0
        self.connection = Connection(
            self.broker,
            ConnectionSettings(token=lambda: f"token{next(numbers)}", **settings),
            peer="127.0.0.1:5",
            loopback=True,
            tls=False,
            now=self.now,
        )
        self.connection.wake = self._wake

    def _wake(self) -> None:
        self.wake_count += 1

    def receive(self, data: bytes) -> None:
        self.connection.receive(data, self.now)

    def output(self) -> bytes:
        return b"".join(self.connection.take_output())

    def frames(self) -> list[Frame]:
        return split_frames(self.output())

    def methods(self) -> list[tuple[int, m.Method]]:
        """Return (channel, method) for each method frame in the output, skipping content frames."""
        return [(number, m.decode_method(payload)) for kind, number, payload in self.frames() if kind == 1]

    def exchange(self, *sent: m.Method | bytes, channel: int = 1) -> list[m.Method]:
        """Send methods or raw bytes on a channel. Return the replies on that channel and channel 0."""
        for item in sent:
            self.receive(item if isinstance(item, bytes) else method_frame(channel, item))
        return [method for number, method in self.methods() if number in (0, channel)]

    def frame(self, kind: int, channel: int, payload: bytes) -> list[m.Method]:
        return self.exchange(frame(kind, channel, payload), channel=channel)

    def advance_time(self, seconds: float) -> None:
        self.now += seconds
        self.connection.tick(self.now)


def open_client(*channels: int, tune_ok: m.ConnectionTuneOk = TUNE_OK, **settings: Any) -> AmqpDriver:
    """Return a client with an open connection and open channels."""
    client = AmqpDriver(**settings)
    client.receive(handshake(tune_ok=tune_ok))
    for number in channels or (1,):
        client.receive(method_frame(number, m.ChannelOpen()))
    client.output()
    client.broker.calls.clear()
    client.wake_count = 0
    return client
