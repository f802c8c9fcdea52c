"""Minimal clients that send exactly what a probe specifies, and nothing in the background."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final, Self
from uuid import uuid4

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import FRAME_METHOD, PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import FRAME, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties
from tests.bench import rawclient
from tests.sim.system.mqtt.codec import FIRST_ERROR_REASON, Codec, Packet, Type, encode_packet, encode_string
from tests.timeouts import WAIT_TIMEOUT_S

NO_PROPERTIES: Final = b"\0\0"


@dataclass(frozen=True)
class Ports:
    """A broker's ports on the loopback address."""

    amqp: int
    amqp_tls: int
    mqtt: int
    stomp: int
    web_mqtt: int


class RefusedError(ConnectionError):
    """The broker has answered with an error, or has closed the connection."""


def unique_name() -> str:
    return uuid4().hex


class Client:
    """A TCP connection. Use it as a context manager."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self.socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._input.close()
        self.socket.close()

    def read(self, size: int) -> bytes:
        data = self._input.read(size)
        if len(data) < size:
            raise RefusedError("the broker closed the connection")
        return data

    def read_until(self, terminator: bytes) -> bytes:
        data = bytearray()
        while not data.endswith(terminator):
            data += self.read(1)
        return bytes(data)

    def time_until_end(self, started_at: float, max_s: float, error: bytes | None = None) -> float:
        """Return the seconds from ``started_at`` until the connection ends or ``error`` arrives.

        Return infinity if neither happens within ``max_s``.
        """
        received = b""
        with suppress(ConnectionError):
            while error is None or error not in received:
                remaining_s = started_at + max_s - time.monotonic()
                if remaining_s <= 0:
                    return inf
                self.socket.settimeout(remaining_s)
                try:
                    data = self._input.read1()
                except TimeoutError:
                    return inf
                if not data:
                    break
                received += data
        return time.monotonic() - started_at


class AmqpClient(Client):
    def start(self, size: int = 0) -> None:
        """Authenticate. ``size`` pads the payload of ``connection.start-ok`` to this many bytes."""
        self.socket.sendall(PROTOCOL_HEADER)
        self.expect(m.ConnectionStart)
        start_ok = m.ConnectionStartOk({"padding": ""}, "PLAIN", b"\0guest\0guest")
        padding = "x" * (size - len(m.encode(start_ok)))
        self.send(m.ConnectionStartOk({"padding": padding}, "PLAIN", start_ok.response), 0)
        self.expect(m.ConnectionTune)

    def open(self, heartbeat_s: int = 0) -> None:
        """Log in, and open channel 1."""
        self.start()
        self.send(m.ConnectionTuneOk(2047, 131072, heartbeat_s), 0)
        self.send(m.ConnectionOpen("/"), 0)
        self.expect(m.ConnectionOpenOk)
        self.call(m.ChannelOpen(), m.ChannelOpenOk)

    def send(self, method: m.Method, channel: int = 1) -> None:
        self.socket.sendall(method_frame(channel, method))

    def _read_frame(self) -> tuple[int, bytes]:
        kind, _, size = FRAME.unpack(self.read(FRAME.size))
        return kind, self.read(size + 1)[:-1]

    def read_properties(self) -> BasicProperties:
        """Return the properties of the message whose method was just received."""
        return decode_properties(self._read_frame()[1])

    def receive(self) -> m.Method:
        """Return the next method, and skip content and heartbeats. Raise ``RefusedError`` for a close."""
        while True:
            kind, payload = self._read_frame()
            if kind == FRAME_METHOD:
                method = m.decode_method(payload)
                if isinstance(method, m.ChannelClose | m.ConnectionClose):
                    raise RefusedError(method.reply_text)
                return method

    def expect[MethodT: m.Method](self, kind: type[MethodT]) -> MethodT:
        method = self.receive()
        assert isinstance(method, kind), method
        return method

    def call[MethodT: m.Method](self, method: m.Method, reply: type[MethodT]) -> MethodT:
        self.send(method)
        return self.expect(reply)

    def declare(self, arguments: dict[str, object] | None = None) -> str:
        """Declare a durable queue, and return its name."""
        declare = m.QueueDeclare(unique_name(), durable=True, arguments=arguments or {})
        return self.call(declare, m.QueueDeclareOk).queue

    def publish(self, key: str, body: bytes = b"", properties: bytes = NO_PROPERTIES) -> None:
        """Publish a mandatory message to the default exchange. ``properties`` has the flags and their values."""
        self.send(m.BasicPublish("", key, mandatory=True))
        header = rawclient.frame(2, 1, struct.pack(">HHQ", 60, 0, len(body)) + properties)
        self.socket.sendall(header + rawclient.body_frames(body))

    def is_returned(self, key: str, body: bytes = b"", properties: bytes = NO_PROPERTIES) -> bool:
        """Publish in confirm mode, and return whether the message came back. A nack raises ``RefusedError``."""
        self.call(m.ConfirmSelect(), m.ConfirmSelectOk)
        self.publish(key, body, properties)
        reply = self.receive()
        if isinstance(reply, m.BasicNack):
            raise RefusedError("the broker rejected the message")
        if isinstance(reply, m.BasicReturn):
            self.expect(m.BasicAck)
        return isinstance(reply, m.BasicReturn)


class MqttClient(Client):
    """A client of MQTT 5."""

    codec: Final = Codec(is_v5=True)

    def open(self, client_id: str = "", keep_alive_s: int = 0, properties: bytes = b"") -> None:
        head = encode_string(b"MQTT") + struct.pack(">BBH", 5, 2, keep_alive_s)
        name = encode_string((client_id or unique_name()).encode())
        self.call(encode_packet(Type.CONNECT, head, self.codec.properties(properties), name))

    def call(self, request: bytes) -> Packet:
        """Send a packet, and return the reply. Raise ``RefusedError`` if that reports an error."""
        self.socket.sendall(request)
        data = b""
        while not (packets := self.codec.split(data)[0]):
            data += self.read(1)
        reply = packets[0]
        if reply.type is Type.DISCONNECT or reply.reason >= FIRST_ERROR_REASON:
            raise RefusedError(reply)
        return reply

    def publish(self, topic: str, payload: bytes = b"", properties: bytes = b"") -> None:
        """Publish with QoS 1, and wait for the acknowledgement."""
        parts = encode_string(topic.encode()), b"\0\1", self.codec.properties(properties), payload
        self.call(encode_packet(Type.PUBLISH, *parts, flags=2))


class StompClient(Client):
    def open(self, heartbeat_ms: int = 0, headers: str = "") -> None:
        self.call(f"CONNECT\naccept-version:1.2\nheart-beat:{heartbeat_ms},0\n{headers}\n\0".encode())

    def call(self, frame: bytes) -> None:
        """Send a frame, and wait for the next one. Raise ``RefusedError`` if that is an ERROR frame."""
        self.socket.sendall(frame)
        reply = self.read_until(b"\0").lstrip()
        if reply.startswith(b"ERROR"):
            raise RefusedError(reply)
