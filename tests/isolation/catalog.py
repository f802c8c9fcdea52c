"""The operations of each protocol with their documented limits, and the attacks that are generated from them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from encodings.punycode import generate_integers
from enum import StrEnum
from functools import cache
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT
from tests.isolation import wire
from tests.isolation.wire import (
    AMQP,
    ATTACKER,
    HTTP,
    KIB,
    MIB,
    MQTT,
    MQTT5,
    PERSISTENT_MQTT,
    STOMP,
    VHOST,
    WEB_MQTT,
    WEB_STOMP,
    Protocol,
    amqp,
    amqp_publish,
    mqtt_connect,
    mqtt_publish,
    remote_uri,
    websocket_frame,
)
from tests.sim.system.mqtt.codec import Type
from tests.unit.engine.stomp.client import frame as stomp

# The limits of docs/reference/limits.md, docs/guides/mqtt.md and docs/guides/stomp.md.
# Sizes leave room for the rest of the packet.
MESSAGE_BYTES: Final = 16 * MIB - KIB
FRAME_BYTES: Final = 127 * KIB
PACKET_BYTES: Final = 63 * KIB
"""The limit for the input before the login, for MQTT's control packets, and for STOMP's headers."""
STOMP_BODY_BYTES: Final = 4 * MIB - KIB
HANDSHAKE_FRAME_BYTES: Final = 3900
ARGUMENTS_BYTES: Final = 7 * KIB
CHANNELS: Final = 2046
CONSUMERS: Final = 10_000
QUEUES: Final = 40_000
BINDINGS: Final = 350_000
SUBSCRIPTIONS: Final = 10_000
CONNECTIONS: Final = 3000
"""Fewer than the limit, which a virtual host without ``max-connections`` may use up."""
UNLIMITED: Final = 1_000_000


class Access(StrEnum):
    ANONYMOUS = "anonymous"
    NONE = "none"
    READ = "read"
    WRITE = "write"
    CONFIGURE = "configure"
    SUBSCRIBE = "subscribe"
    """The least that an MQTT subscriber needs. It cannot publish."""
    POLICYMAKER = "policymaker"
    """The tag, without any permissions."""
    ALL = "all"

    @property
    def permissions(self) -> dict[str, str]:
        if self is Access.SUBSCRIBE:
            return {"configure": "^mqtt-subscription-", "write": "^mqtt-subscription-", "read": ".*"}
        return {name: ".*" if self in (name, Access.ALL) else "" for name in ("configure", "write", "read")}

    def includes(self, other: Access) -> bool:
        is_implied = other is Access.ANONYMOUS or (other is Access.NONE and self is not Access.ANONYMOUS)
        return is_implied or self in (other, Access.ALL)


class Mode(StrEnum):
    LARGEST = "largest"
    """Different instances of the largest size."""
    MOST = "most"
    """The largest number of different instances."""
    REPEATED = "repeated"
    """The same instance again and again."""
    ABANDONED = "abandoned"
    """Many connections that each omit the end of the largest instance."""
    UNREAD = "unread"
    """Different instances from a client that reads nothing after its login."""
    REFUSED = "refused"
    """All operations of a protocol for which the client lacks the permission, with reconnects."""


class Step(NamedTuple):
    """Numbered packets that the owner of the hostile virtual host sends on one connection."""

    protocol: Protocol
    encode: Callable[[int], bytes]
    repeats: int = 1


@dataclass(frozen=True)
class Operation:
    """An operation of a protocol. Its limits and flags determine the modes that apply to it."""

    name: str
    protocol: Protocol
    access: Access
    """The least access with which the node accepts the operation."""
    encode: Callable[[int, int], bytes]
    """Encodes an instance from its number, and the size of its variable part in bytes."""
    size: int = 16
    max_size: int = 0
    """0 if the size is fixed, or another operation covers it."""
    max_count: int = 0
    """0 if instances leave no state."""
    is_repeatable: bool = False
    is_buffered: bool = False
    """The node must hold the operation's start until its end arrives. One operation per parser is enough."""
    has_output: bool = False
    is_login: bool = False
    """Each instance includes the login, and has its own connection."""
    is_dropped: bool = False
    """The connection of a login is closed after the first reply."""
    connections: int = 1
    prelude: bytes = b""
    """Sent after the login."""
    before: tuple[Step, ...] = ()
    after: tuple[Step, ...] = ()
    duration_s: float = 1.0
    """The CPU time for sending, and again for ``after``, on the reference machine."""
    max_files: int = 8192
    """The node's file descriptor limit."""

    @property
    def has_background_work(self) -> bool:
        """Whether the node may look idle before it is done, because it waits for a timer or for the disk."""
        return self.protocol is HTTP or self.before is RETAINED

    @property
    def modes(self) -> list[Mode]:
        rules = {
            Mode.LARGEST: self.max_size,
            Mode.MOST: self.max_count,
            Mode.REPEATED: self.is_repeatable,
            Mode.ABANDONED: self.is_buffered,
            Mode.UNREAD: self.has_output,
        }
        return [mode for mode, applies in rules.items() if applies]


def _table(size: int) -> dict[str, Any]:
    """Return a table of about ``size`` bytes with at most 200 values."""
    count = min(200, size // 16)
    return {f"k{number}": "v" * (size // count - 12) for number in range(count)}


def _dense_table(size: int) -> dict[str, Any]:
    """Return a table of about ``size`` bytes with as many values as possible."""
    return {"a": [None] * size}


def _declare(name: str = "q", **arguments: Any) -> bytes:
    table = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    return amqp(m.QueueDeclare(name, durable=True, arguments=table))


def _send(data: bytes, count: int = 1, protocol: Protocol = AMQP) -> Step:
    return Step(protocol, lambda _: data, count)


def _fill(count: int, size: int, key: str = "q", exchange: str = "", **properties: Any) -> Step:
    return Step(AMQP, lambda _: amqp_publish(size, key, exchange, **properties), count)


def _policy(name: str, definition: dict[str, Any]) -> bytes:
    return wire.http_put(f"policies/{VHOST}/{name}", {"pattern": "^q", "definition": definition})


def _parameter(component: str, number: int, value: dict[str, str]) -> bytes:
    return wire.http_put(f"parameters/{component}/{VHOST}/p{number}", {"value": value})


def _shovel(number: int, source: str) -> bytes:
    value = {"src-uri": source, "src-queue": "q", "dest-uri": remote_uri(), "dest-queue": "q"}
    return _parameter("shovel", number, value)


def _subscribe(
    make_filter: Callable[[int], str], per_packet: int, qos: int = 1
) -> Callable[[int, int], bytes]:
    return lambda n, _: MQTT5.subscribe(1, [make_filter(n * per_packet + i) for i in range(per_packet)], qos)


def _overlapping_filter(number: int) -> str:
    """Return one of 16,384 filters that match ``DEEP_TOPIC``."""
    return "/".join("+" if number >> bit & 1 else "a" for bit in range(14)) + "/#"


@cache
def _idna_label(size: int) -> bytes:
    """Return the ASCII form of consecutive CJK characters, whose decoding takes quadratic time."""
    return b"xn--" + generate_integers(0, [0x4E00 - 128, *range(2, size // 3 + 1)])


def _on_channel(number: int, *methods: m.Method) -> bytes:
    return amqp(m.ChannelOpen(), *methods, channel=2 + number % CHANNELS)


DEEP_TOPIC: Final = "/".join("a" * 14)
QUEUE: Final = (_send(_declare()),)
BACKLOG: Final = (*QUEUE, _fill(20_000, 16))
LARGE_BACKLOG: Final = (*QUEUE, _fill(150, MIB))
DEAD_LETTER_ARGUMENTS: Final[dict[str, Any]] = {"dead_letter_exchange": "", "dead_letter_routing_key": "dead"}
DEAD_LETTERING: Final = _send(_declare("dead") + _declare(**DEAD_LETTER_ARGUMENTS))
FANOUT: Final = Step(AMQP, lambda n: _declare(f"q{n}") + amqp(m.QueueBind(f"q{n}", "amq.fanout")), 300)
MANY_QUEUES: Final = Step(AMQP, lambda n: amqp(m.QueueDeclare(f"q{n}", durable=True, nowait=True)), 1000)
MANY_EXCHANGES: Final = Step(AMQP, lambda n: amqp(m.ExchangeDeclare(f"q{n}", durable=True)), 300)
DELAYED: Final = _send(
    amqp(m.ExchangeDeclare("x", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"}))
    + _declare()
    + amqp(m.QueueBind("q", "x"))
)
RETAINED: Final = (Step(MQTT, lambda n: mqtt_publish(f"{DEEP_TOPIC}/{n}", 64 * KIB, 1, n, True), 16),)
MANY_RETAINED: Final = (Step(MQTT, lambda n: mqtt_publish(f"{DEEP_TOPIC}/{n}", 16, 1, n, True), 5000),)
MQTT_FLOOD: Final = (Step(MQTT, lambda n: mqtt_publish(DEEP_TOPIC, 32 * KIB), 10_000),)
MQTT_QOS1_FLOOD: Final = (Step(MQTT, lambda n: mqtt_publish(DEEP_TOPIC, 32 * KIB, 1, n), 10_000),)
MQTT_BURST: Final = (Step(MQTT, lambda n: mqtt_publish(DEEP_TOPIC, KIB, 1, n), 20),)
MQTT_ACKNOWLEDGEMENTS: Final = (Type.PUBACK, Type.PUBREC, Type.PUBREL, Type.PUBCOMP)
CONSUME: Final = amqp(m.BasicConsume("q", "c"))
STOMP_CONSUME: Final = stomp("SUBSCRIBE", id="c", destination="/amq/queue/q", ack="client")

# fmt: off
AMQP_OPERATIONS: Final = (
    Operation("start-ok", AMQP, Access.ANONYMOUS,
              lambda n, size: wire.AMQP_HEADER + amqp(m.ConnectionStartOk(_dense_table(size)), channel=0),
              max_size=HANDSHAKE_FRAME_BYTES, is_login=True, is_buffered=True, is_repeatable=True),
    Operation("connection", AMQP, Access.NONE, lambda n, size: wire.amqp_login(ATTACKER, _dense_table(size)),
              max_size=HANDSHAKE_FRAME_BYTES, max_count=CONNECTIONS, is_login=True, duration_s=2),
    Operation("connection-close", AMQP, Access.NONE,
              lambda n, _: wire.amqp_login(ATTACKER) + amqp(m.ConnectionClose(), m.ConnectionCloseOk(), channel=0),
              is_login=True, is_repeatable=True),
    Operation("update-secret", AMQP, Access.NONE,
              lambda n, size: amqp(m.ConnectionUpdateSecret(bytes(size)), channel=0),
              max_size=FRAME_BYTES, is_buffered=True),
    Operation("heartbeat", AMQP, Access.NONE, lambda n, _: HEARTBEAT, is_repeatable=True, connections=16),
    Operation("channel", AMQP, Access.NONE,
              lambda n, _: _on_channel(n // 50), max_count=50 * CHANNELS, connections=50),
    Operation("channel-close", AMQP, Access.NONE, lambda n, _: _on_channel(0, m.ConfirmSelect(), m.ChannelClose()),
              is_repeatable=True),
    Operation("channel-error", AMQP, Access.NONE,
              lambda n, _: _on_channel(0, m.QueueDeclare("missing", passive=True), m.ChannelCloseOk()),
              is_repeatable=True),
    Operation("channel-settings", AMQP, Access.NONE,
              lambda n, _: amqp(m.ChannelFlow(), m.AccessRequest(), m.BasicQos(0, 9), m.BasicCancelOk("c")),
              has_output=True, connections=16),
    Operation("exchange", AMQP, Access.CONFIGURE,
              lambda n, size: amqp(m.ExchangeDeclare(f"x{n}", durable=True, nowait=True, arguments=_table(size))),
              max_size=ARGUMENTS_BYTES, max_count=UNLIMITED),
    Operation("exchange-delete", AMQP, Access.CONFIGURE,
              lambda n, _: amqp(m.ExchangeDeclare("x"), m.ExchangeDelete("x")), is_repeatable=True),
    Operation("exchange-chain", AMQP, Access.ALL,
              lambda n, _: amqp(m.ExchangeDeclare(f"x{n}", "fanout", auto_delete=True, nowait=True),
                                m.ExchangeBind(f"x{n}", f"x{n - 1}" if n else "amq.fanout", nowait=True)),
              max_count=BINDINGS, after=(_fill(100, 16, "", "amq.fanout"),)),
    Operation("exchange-unbind", AMQP, Access.ALL,
              lambda n, _: amqp(m.ExchangeBind("amq.fanout", "amq.topic"),
                                m.ExchangeUnbind("amq.fanout", "amq.topic")),
              is_repeatable=True),
    Operation("queue", AMQP, Access.CONFIGURE,
              lambda n, size: amqp(m.QueueDeclare(f"q{n}", durable=True, nowait=True, arguments=_table(size))),
              max_size=ARGUMENTS_BYTES, max_count=QUEUES, connections=32, duration_s=2),
    Operation("exclusive-queue", AMQP, Access.CONFIGURE,
              lambda n, _: amqp(m.QueueDeclare(f"q{n}", exclusive=True, nowait=True)),
              max_count=QUEUES, connections=32, duration_s=2),
    Operation("queue-delete", AMQP, Access.CONFIGURE, lambda n, _: _declare() + amqp(m.QueueDelete("q")),
              is_repeatable=True, before=BACKLOG),
    Operation("purge", AMQP, Access.READ, lambda n, _: amqp(m.QueuePurge("q")), is_repeatable=True, before=BACKLOG),
    Operation("topic-binding", AMQP, Access.ALL,
              lambda n, size: amqp(m.QueueBind("q", "amq.topic", f"{n}.#" + ".*" * (size // 2), nowait=True)),
              max_size=240, max_count=BINDINGS, connections=32, before=QUEUE, duration_s=2),
    Operation("headers-binding", AMQP, Access.ALL,
              lambda n, size: amqp(m.QueueBind("q", "amq.headers", nowait=True,
                                               arguments={"n": n, **_table(size)})),
              max_size=ARGUMENTS_BYTES, connections=32, before=QUEUE,
              after=(_fill(200, 16, "", "amq.headers", headers=_table(ARGUMENTS_BYTES)),)),
    Operation("unbind", AMQP, Access.ALL,
              lambda n, _: amqp(m.QueueBind("q", "amq.topic"), m.QueueUnbind("q", "amq.topic")),
              is_repeatable=True, before=QUEUE),
    Operation("publish", AMQP, Access.WRITE, lambda n, size: amqp_publish(size), prelude=amqp(m.ConfirmSelect()),
              max_size=MESSAGE_BYTES, max_count=UNLIMITED, is_buffered=True, connections=4, before=QUEUE),
    Operation("publish-4mib", AMQP, Access.WRITE, lambda n, size: amqp_publish(size), size=4 * MIB,
              is_repeatable=True, is_buffered=True, connections=32, before=QUEUE),
    Operation("publish-headers", AMQP, Access.WRITE,
              lambda n, size: amqp_publish(0, "", "amq.match", headers={"CC": ["q"] * 1024, **_dense_table(size)}),
              max_size=FRAME_BYTES - 8 * KIB,
              before=(*QUEUE, _send(amqp(m.QueueBind("q", "amq.match", arguments={"a": 1}))))),
    Operation("publish-returned", AMQP, Access.WRITE,
              lambda n, _: amqp_publish(MIB), has_output=True, connections=64),
    Operation("publish-transient", AMQP, Access.ALL, lambda n, size: amqp_publish(size),
              prelude=amqp(m.QueueDeclare("q", exclusive=True)), max_size=MIB, max_count=UNLIMITED),
    Operation("publish-fanout", AMQP, Access.WRITE, lambda n, size: amqp_publish(size, "", "amq.fanout"),
              max_size=MIB, max_count=UNLIMITED, before=(FANOUT,)),
    Operation("publish-delayed", AMQP, Access.WRITE,
              lambda n, size: amqp_publish(size, "", "x", headers={"x-delay": 1500}),
              max_size=4 * MIB, max_count=UNLIMITED, before=(DELAYED,), duration_s=2),
    Operation("publish-overflow", AMQP, Access.WRITE, lambda n, size: amqp_publish(size), max_size=4 * MIB,
              before=(_send(_declare("dead") + _declare(max_length=1, **DEAD_LETTER_ARGUMENTS)),)),
    Operation("transaction", AMQP, Access.WRITE, lambda n, size: amqp_publish(size), prelude=amqp(m.TxSelect()),
              max_size=4 * MIB, max_count=UNLIMITED, before=QUEUE),
    Operation("commit", AMQP, Access.WRITE,
              lambda n, _: amqp_publish(16) * 20_000 + amqp(m.TxRollback() if n % 2 else m.TxCommit()),
              prelude=amqp(m.TxSelect()), max_count=100, before=QUEUE),
    Operation("consumer", AMQP, Access.READ,
              lambda n, size: amqp(m.BasicConsume("q", f"c{n}", nowait=True, arguments=_dense_table(size))),
              max_size=FRAME_BYTES, max_count=4 * CONSUMERS, connections=4, before=QUEUE, duration_s=2),
    Operation("consume", AMQP, Access.READ, lambda n, _: amqp(m.BasicConsume("q", f"c{n}", no_ack=n % 2 == 0)),
              has_output=True, max_count=64, connections=64, before=LARGE_BACKLOG),
    Operation("cancel", AMQP, Access.READ, lambda n, _: CONSUME + amqp(m.BasicCancel("c")),
              is_repeatable=True, before=BACKLOG),
    Operation("get", AMQP, Access.READ, lambda n, _: amqp(m.BasicGet("q")), max_count=UNLIMITED, before=BACKLOG),
    Operation("get-large", AMQP, Access.READ, lambda n, _: amqp(m.BasicGet("q")),
              has_output=True, connections=64, before=LARGE_BACKLOG),
    Operation("ack", AMQP, Access.READ,
              lambda n, _: amqp(m.BasicGet("q"), m.BasicAck(n + 1) if n % 2 else m.BasicReject(n + 1)),
              max_count=20_000, before=BACKLOG),
    Operation("requeue", AMQP, Access.READ,
              lambda n, _: amqp(m.BasicNack(0, multiple=True), m.BasicRecover(True), m.BasicRecoverAsync(True)),
              prelude=CONSUME, is_repeatable=True, before=BACKLOG),
)
MQTT_OPERATIONS: Final = (
    Operation("connect", MQTT, Access.ANONYMOUS, lambda n, size: mqtt_connect("unknown", f"c{n}", will_bytes=size),
              max_size=PACKET_BYTES, is_login=True, is_buffered=True),
    Operation("session", MQTT, Access.NONE, lambda n, _: mqtt_connect(ATTACKER, f"{n:0233}", expiry_s=3600),
              max_count=CONNECTIONS, is_login=True, is_repeatable=True, duration_s=2),
    Operation("disconnect", MQTT, Access.NONE, lambda n, _: mqtt_connect(ATTACKER, "") + MQTT5.disconnect(),
              is_login=True, is_repeatable=True),
    Operation("will", MQTT, Access.WRITE, lambda n, size: mqtt_connect(ATTACKER, f"c{n}", will_bytes=size),
              max_size=PACKET_BYTES, max_count=CONNECTIONS, is_login=True, duration_s=2),
    Operation("delayed-will", MQTT, Access.WRITE, lambda n, size: mqtt_connect(ATTACKER, f"c{n}", 3600, size, 3600),
              max_size=PACKET_BYTES, is_login=True, is_dropped=True, duration_s=3),
    Operation("ping", MQTT, Access.NONE, lambda n, _: MQTT.barrier, has_output=True, connections=16),
    Operation("acknowledge", MQTT, Access.NONE,
              lambda n, _: b"".join(MQTT5.acknowledge(kind, 1) for kind in MQTT_ACKNOWLEDGEMENTS),
              is_repeatable=True),
    Operation("publish", MQTT, Access.WRITE, lambda n, size: mqtt_publish("t", size, 1, n),
              max_size=MESSAGE_BYTES, is_buffered=True, has_output=True, duration_s=3),
    Operation("publish-qos2", PERSISTENT_MQTT, Access.WRITE, lambda n, _: mqtt_publish("t", 16, 2, n // 100),
              max_count=100 * 1024, connections=100),
    Operation("retain", MQTT, Access.WRITE, lambda n, size: mqtt_publish(f"{n:0255}", size, 1, n, True),
              max_size=4 * MIB, max_count=UNLIMITED, is_repeatable=True),
    Operation("subscribe-qos0", MQTT, Access.SUBSCRIBE, _subscribe(lambda n: "#", 1, qos=0),
              has_output=True, max_count=1, after=MQTT_FLOOD, duration_s=2),
    Operation("subscribe-no-puback", MQTT, Access.SUBSCRIBE, _subscribe(lambda n: "#", 1),
              max_count=1, after=MQTT_QOS1_FLOOD, duration_s=2),
    Operation("subscribe-fanout", PERSISTENT_MQTT, Access.SUBSCRIBE, _subscribe(lambda n: "#", 1),
              max_count=1000, connections=1000, after=MQTT_BURST, duration_s=2),
    Operation("subscribe-retained", PERSISTENT_MQTT, Access.SUBSCRIBE, _subscribe(_overlapping_filter, 1000),
              max_count=1, before=RETAINED, duration_s=3),
    Operation("subscribe-retained-transient", MQTT, Access.SUBSCRIBE, _subscribe(_overlapping_filter, 1000),
              max_count=1, before=RETAINED),
    Operation("resubscribe-retained", PERSISTENT_MQTT, Access.SUBSCRIBE, _subscribe(lambda n: "#", 1),
              is_repeatable=True, before=RETAINED, duration_s=3),
    Operation("subscribe-retained-scan", MQTT, Access.SUBSCRIBE, _subscribe(lambda n: f"+/{n}", 1000),
              max_count=10, before=MANY_RETAINED),
    Operation("subscribe-overlapping", MQTT, Access.SUBSCRIBE, _subscribe(_overlapping_filter, 1000),
              max_count=SUBSCRIPTIONS // 1000, after=MQTT_BURST, duration_s=3),
    Operation("subscribe-deep", MQTT, Access.SUBSCRIBE, _subscribe(lambda n: f"{n}" + "/" * 248, 250),
              max_count=SUBSCRIPTIONS // 250, duration_s=3),
    Operation("subscribe-shared", MQTT, Access.SUBSCRIBE, _subscribe(lambda n: f"$share/{n}/#", 1000),
              max_count=SUBSCRIPTIONS // 1000, after=MQTT_BURST, duration_s=3),
    Operation("unsubscribe", PERSISTENT_MQTT, Access.SUBSCRIBE,
              lambda n, _: MQTT5.subscribe(1, ["t"], 1) + MQTT5.unsubscribe(2, "t"), is_repeatable=True),
)
STOMP_OPERATIONS: Final = (
    Operation("connect", STOMP, Access.ANONYMOUS,
              lambda n, size: wire.stomp_login("unknown", padding="\\" * (size // 2)),
              max_size=PACKET_BYTES, is_login=True, is_buffered=True),
    Operation("disconnect", STOMP, Access.NONE,
              lambda n, _: wire.stomp_login(ATTACKER, "STOMP") + stomp("DISCONNECT"),
              is_login=True, is_repeatable=True),
    Operation("send", STOMP, Access.WRITE,
              lambda n, size: stomp("SEND", b"x" * size, destination="/amq/queue/q", receipt=n),
              max_size=STOMP_BODY_BYTES, is_buffered=True, has_output=True, before=QUEUE),
    Operation("send-headers", STOMP, Access.WRITE,
              lambda n, size: stomp("SEND", b"", destination="/topic/t",
                                    **{f"h{i}": ":" * 25 for i in range(size // 66)}),
              max_size=PACKET_BYTES),
    Operation("subscribe", STOMP, Access.ALL, lambda n, _: stomp("SUBSCRIBE", id=n, destination="/topic/#"),
              max_count=CONSUMERS, connections=8, after=(_fill(20, KIB, "t", "amq.topic"),)),
    Operation("consume", STOMP, Access.READ, lambda n, _: stomp("SUBSCRIBE", id=n, destination="/amq/queue/q"),
              has_output=True, connections=64, before=LARGE_BACKLOG),
    Operation("unsubscribe", STOMP, Access.READ, lambda n, _: STOMP_CONSUME + stomp("UNSUBSCRIBE", id="c"),
              is_repeatable=True, before=BACKLOG),
    Operation("acknowledge", STOMP, Access.READ, lambda n, _: stomp("ACK", id=n) + stomp("NACK", id=n),
              prelude=STOMP_CONSUME, is_repeatable=True, before=BACKLOG),
    Operation("begin", STOMP, Access.NONE, lambda n, size: stomp("BEGIN", transaction=f"{n:0{size}}"),
              max_size=PACKET_BYTES, max_count=UNLIMITED),
    Operation("transaction", STOMP, Access.WRITE,
              lambda n, size: stomp("SEND", b"x" * size, destination="/topic/t", transaction="t"),
              prelude=stomp("BEGIN", transaction="t"), max_size=STOMP_BODY_BYTES, max_count=UNLIMITED),
    Operation("commit", STOMP, Access.WRITE,
              lambda n, _: stomp("BEGIN", transaction="t")
              + stomp("SEND", destination="/topic/t", transaction="t") * 10_000
              + stomp("ABORT" if n % 2 else "COMMIT", transaction="t"), max_count=100),
)
WEBSOCKET_OPERATIONS: Final = (
    Operation("upgrade-host", WEB_MQTT, Access.ANONYMOUS, lambda n, size: wire.upgrade(_idna_label(size)),
              max_size=29 * KIB, is_login=True),
    Operation("upgrade-headers", WEB_STOMP, Access.ANONYMOUS,
              lambda n, size: wire.upgrade(headers=b"a:b\r\n" * (size // 5)),
              max_size=PACKET_BYTES, is_login=True, is_buffered=True, is_repeatable=True),
    Operation("upgrade-extensions", WEB_MQTT, Access.ANONYMOUS,
              lambda n, size: wire.upgrade(headers=b"Sec-WebSocket-Extensions: %b\r\n" % (b"a," * (size // 2))),
              max_size=PACKET_BYTES, is_login=True),
    Operation("binary", WEB_MQTT, Access.WRITE, lambda n, size: websocket_frame(mqtt_publish("t", size)),
              max_size=MESSAGE_BYTES, is_buffered=True, duration_s=3),
    Operation("ping", WEB_MQTT, Access.NONE,
              lambda n, _: websocket_frame(bytes(125), 0x89), has_output=True, connections=16),
    Operation("continuation", WEB_STOMP, Access.NONE, lambda n, _: websocket_frame(b"\n", 0x00),
              prelude=websocket_frame(b"\n", 0x01), is_repeatable=True, connections=16),
    Operation("consume", WEB_STOMP, Access.READ,
              lambda n, _: websocket_frame(stomp("SUBSCRIBE", id=n, destination="/amq/queue/q")),
              has_output=True, connections=64, before=LARGE_BACKLOG),
)
HTTP_OPERATIONS: Final = (
    Operation("policy", HTTP, Access.POLICYMAKER, lambda n, _: _policy(f"p{n}", {"max-length": n + 1}),
              max_count=3000, before=(MANY_QUEUES,)),
    Operation("drop-large", HTTP, Access.POLICYMAKER, lambda n, _: _policy("p", {"max-length": 0}),
              max_count=1, before=(DEAD_LETTERING, _fill(150, 4 * MIB)), duration_s=2),
    Operation("drop-small", HTTP, Access.POLICYMAKER, lambda n, _: _policy("p", {"max-length": 0}),
              max_count=1, before=(DEAD_LETTERING, _fill(50_000, 16))),
    Operation("shovel-unfinished", HTTP, Access.POLICYMAKER,
              lambda n, _: _shovel(n, remote_uri(110 * MIB, 1, False)),
              max_count=3, duration_s=2),
    Operation("shovel-unconfirmed", HTTP, Access.POLICYMAKER, lambda n, _: _shovel(n, remote_uri(MIB, 50)),
              max_count=20, duration_s=2),
    Operation("shovel-idle", HTTP, Access.POLICYMAKER, lambda n, _: _shovel(n, remote_uri()),
              max_count=600, connections=8, max_files=1024, duration_s=8),
    Operation("federation", HTTP, Access.POLICYMAKER,
              lambda n, _: _parameter("federation-upstream", n, {"uri": remote_uri()}),
              prelude=_policy("p", {"federation-upstream-set": "all"}), max_count=5, before=(MANY_EXCHANGES,),
              max_files=1024, duration_s=3),
)
# fmt: on
OPERATIONS: Final = (
    *AMQP_OPERATIONS,
    *MQTT_OPERATIONS,
    *STOMP_OPERATIONS,
    *WEBSOCKET_OPERATIONS,
    *HTTP_OPERATIONS,
)


class Attack(NamedTuple):
    name: str
    operations: tuple[Operation, ...]
    mode: Mode
    access: Access


def _generate_attacks() -> Iterator[Attack]:
    """Yield each operation in its modes with the least access, and one attack for each lack of access.

    More access than necessary does not change an operation, and the mode does not change its refusal.
    """
    for operation in OPERATIONS:
        for mode in operation.modes:
            name = f"{operation.protocol.listener}.{operation.name}.{mode}.{operation.access}"
            yield Attack(name, (operation,), mode, operation.access)
    for listener in ("amqp", "mqtt", "stomp"):
        for access in (Access.ANONYMOUS, Access.NONE, Access.READ, Access.WRITE, Access.CONFIGURE):
            refused = tuple(
                operation
                for operation in OPERATIONS
                if operation.protocol.listener == listener and operation.size < KIB and not operation.is_login
                if not access.includes(operation.access)
            )
            yield Attack(f"{listener}.any.{Mode.REFUSED}.{access}", refused, Mode.REFUSED, access)


ATTACKS: Final = {attack.name: attack for attack in _generate_attacks()}
