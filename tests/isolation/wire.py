"""The packets that the hostile tenant sends, and a remote broker for its links."""

from __future__ import annotations

import asyncio
import json
import struct
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.mqtt import packets
from brokers.embedded.engine.core.mqtt.packets import Property, encode_binary, encode_properties, with_length
from tests.cluster.harness import free_port
from tests.sim.system.mqtt.codec import Codec
from tests.unit.engine.stomp.client import frame as stomp

KIB: Final = 1 << 10
MIB: Final = 1 << 20
FRAME_BYTES: Final = 128 * KIB
VHOST: Final = "hostile"
ATTACKER: Final = "attacker"
OWNER: Final = "owner"
"""A user of the hostile virtual host with all permissions, who provides the queues and messages for an attack."""
PASSWORD: Final = "secret"
AMQP_HEADER: Final = b"AMQP\0\0\x09\x01"
MQTT5: Final = Codec(is_v5=True)


def amqp(*methods: m.Method, channel: int = 1) -> bytes:
    return b"".join(method_frame(channel, method) for method in methods)


def amqp_content(method: m.Method, size: int, channel: int = 1, **properties: Any) -> bytes:
    header = encode_header(BasicProperties(delivery_mode=2, **properties), size)
    return b"".join(content_frames(channel, m.encode(method), header, bytes(size), FRAME_BYTES))


def amqp_publish(size: int, key: str = "q", exchange: str = "", **properties: Any) -> bytes:
    return amqp_content(m.BasicPublish(exchange, key, mandatory=True), size, **properties)


def amqp_login(user: str, client_properties: dict[str, Any] | None = None) -> bytes:
    start = m.ConnectionStartOk(client_properties or {}, response=f"\0{user}\0{PASSWORD}".encode())
    handshake = amqp(start, m.ConnectionTuneOk(2047, FRAME_BYTES), m.ConnectionOpen(VHOST), channel=0)
    return AMQP_HEADER + handshake + amqp(m.ChannelOpen())


def mqtt_connect(
    user: str, client_id: str, expiry_s: int = 0, will_bytes: int = 0, delay_s: int = 0
) -> bytes:
    """Encode a CONNECT of MQTT 5. The session is persistent if it has an expiry interval."""
    flags = 0xC0 if expiry_s else 0xC2
    will = b""
    if will_bytes:
        flags |= 0x0C
        will = with_length(encode_properties([(Property.WILL_DELAY, delay_s)]))
        will += encode_binary("will") + encode_binary(bytes(will_bytes))
    head = encode_binary("MQTT") + bytes([5, flags, 0, 0])
    head += with_length(encode_properties([(Property.SESSION_EXPIRY, expiry_s)]))
    login = encode_binary(f"{VHOST}:{user}") + encode_binary(PASSWORD)
    return packets.encode_packet(packets.CONNECT, head + encode_binary(client_id) + will + login)


def mqtt_publish(topic: str, size: int, qos: int = 0, number: int = 0, is_retained: bool = False) -> bytes:
    return MQTT5.publish(topic, bytes(size), qos, number % 65_535 + 1, is_retained, False)


def stomp_login(user: str, command: str = "CONNECT", **headers: Any) -> bytes:
    return stomp(command, accept_version="1.2", host=VHOST, login=user, passcode=PASSWORD, **headers)


def upgrade(host: bytes = b"localhost", headers: bytes = b"") -> bytes:
    return (
        b"GET /ws HTTP/1.1\r\nHost: %b\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n%b"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n" % (host, headers)
    )


def websocket_frame(payload: bytes, first_byte: int = 0x82) -> bytes:
    """Encode a frame, by default a binary one. Its mask is zero, which leaves the payload unchanged."""
    size = len(payload)
    if size < 126:
        length = bytes([0x80 | size])
    else:
        length = struct.pack(">BH", 0xFE, size) if size < 1 << 16 else struct.pack(">BQ", 0xFF, size)
    return bytes([first_byte]) + length + bytes(4) + payload


def http_put(path: str, value: object) -> bytes:
    body = json.dumps(value).encode()
    login = b64encode(f"{ATTACKER}:{PASSWORD}".encode())
    return (
        b"PUT /api/%b HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic %b\r\n"
        b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
        % (path.encode(), login, len(body), body)
    )


class Protocol(NamedTuple):
    listener: str
    login: Callable[[str, int], bytes]
    """Encodes the login for a user and the number of the connection."""
    login_reply: bytes
    barrier: bytes = b""
    """A request whose reply shows that the node has read the earlier packets."""
    barrier_reply: bytes = b""


AMQP: Final = Protocol(
    "amqp",
    lambda user, _: amqp_login(user),
    amqp(m.ChannelOpenOk()),
    amqp(m.AccessRequest()),
    amqp(m.AccessRequestOk()),
)
MQTT: Final = Protocol(
    "mqtt", lambda user, n: mqtt_connect(user, f"{user}{n}"), b"\x20", b"\xc0\0", b"\xd0\0"
)
PERSISTENT_MQTT: Final = MQTT._replace(login=lambda user, n: mqtt_connect(user, f"{user}{n}", expiry_s=3600))
STOMP: Final = Protocol("stomp", lambda user, _: stomp_login(user), b"CONNECTED")
WEB_MQTT: Final = Protocol("web_mqtt", lambda user, n: websocket_frame(MQTT.login(user, n)), b"\x82")
WEB_STOMP: Final = Protocol("web_stomp", lambda user, _: websocket_frame(stomp_login(user)), b"CONNECTED")
HTTP: Final = Protocol("http", lambda user, _: b"", b"", b"", b"HTTP/1.1 ")


@cache
def get_remote_port() -> int:
    return free_port()


def remote_uri(size: int = 0, count: int = 0, is_finished: bool = True) -> str:
    """Return a URI that delivers ``count`` messages of ``size`` bytes to each consumer, and confirms nothing."""
    return f"amqp://u:p@127.0.0.1:{get_remote_port()}/{size}-{count}-{is_finished:d}?heartbeat=0"


async def serve_link(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Act as the broker at ``remote_uri``."""
    size = count = is_finished = 0
    with closing(writer), suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
        await reader.readexactly(len(AMQP_HEADER))
        writer.write(amqp(m.ConnectionStart(), channel=0))
        while True:
            kind, channel, length = struct.unpack(">BHI", await reader.readexactly(7))
            payload = await reader.readexactly(length + 1)
            request = m.decode_method(payload[:-1]) if kind == 1 else None
            if isinstance(request, m.ConnectionOpen):
                size, count, is_finished = map(int, request.virtual_host.split("-"))
            if isinstance(request, m.ConnectionStartOk):
                writer.write(amqp(m.ConnectionTune(0, FRAME_BYTES), channel=0))
            elif isinstance(request, m.QueueDeclare):
                writer.write(amqp(m.QueueDeclareOk(request.queue), channel=channel))
            elif isinstance(request, m.BasicConsume):
                writer.write(amqp(m.BasicConsumeOk("c"), channel=channel))
                for tag in range(1, count + 1):
                    message = memoryview(amqp_content(m.BasicDeliver("c", tag), size, channel))
                    message = message if is_finished else message[:-KIB]
                    for start in range(0, len(message), MIB):
                        writer.write(message[start : start + MIB])
                        await writer.drain()
            elif reply := getattr(m, f"{type(request).__name__}Ok", None):
                writer.write(amqp(reply(), channel=channel))
