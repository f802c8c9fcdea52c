"""A minimal AMQP client, so that benchmarks measure the broker and not the client.

It uses blocking sockets and prebuilt frames, and counts acks and confirms in the raw bytes.
"""

from __future__ import annotations

import socket
import struct

from tests.timeouts import WAIT_TIMEOUT_S

_FRAME_HEADER = struct.Struct(">BHI")
FRAME_END = b"\xce"
MAX_BODY_FRAME_BYTES = 131_000


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    """Encode a frame."""
    return _FRAME_HEADER.pack(kind, channel, len(payload)) + payload + FRAME_END


def method(class_id: int, method_id: int, arguments: bytes = b"", channel: int = 1) -> bytes:
    """Encode a method frame."""
    return frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)


def short(text: str) -> bytes:
    """Encode a short string."""
    raw = text.encode()
    return bytes((len(raw),)) + raw


def long(raw: bytes) -> bytes:
    """Encode a long string or table."""
    return struct.pack(">I", len(raw)) + raw


def _tune_ok(heartbeat_s: int) -> bytes:
    return method(10, 31, struct.pack(">HIH", 2047, 131072, heartbeat_s), 0)


START_OK = method(10, 11, long(b"") + short("PLAIN") + long(b"\x00guest\x00guest") + short("en_US"), 0)
TUNE_OK = _tune_ok(0)


def publish_head(exchange: str, routing_key: str, properties: bytes, body_size: int) -> bytes:
    """Encode a basic.publish and its content header. ``properties`` holds the flags and their values."""
    arguments = b"\x00\x00" + short(exchange) + short(routing_key) + b"\x00"
    return method(60, 40, arguments) + frame(2, 1, struct.pack(">HHQ", 60, 0, body_size) + properties)


def body_frames(body: bytes) -> bytes:
    """Encode a message body."""
    starts = range(0, len(body), MAX_BODY_FRAME_BYTES)
    return b"".join(frame(3, 1, body[at : at + MAX_BODY_FRAME_BYTES]) for at in starts)


def publish(queue: str, properties: bytes, body: bytes) -> bytes:
    """Encode a message for the default exchange."""
    return publish_head("", queue, properties, len(body)) + body_frames(body)


def split(buffer: bytes) -> tuple[list[tuple[int, bytes]], bytes]:
    """Return the complete frames as (type, payload), and the remaining bytes."""
    complete_frames = []
    offset = 0
    while len(buffer) - offset >= 8:
        kind, _, size = _FRAME_HEADER.unpack_from(buffer, offset)
        if len(buffer) - offset < size + 8:
            break
        complete_frames.append((kind, buffer[offset + 7 : offset + 7 + size]))
        offset += size + 8
    return complete_frames, buffer[offset:]


class RawClient:
    """A connection with channel 1 open."""

    def __init__(self, port: int, host: str = "127.0.0.1", vhost: str = "/", heartbeat_s: int = 0) -> None:
        self.socket = socket.create_connection((host, port), timeout=WAIT_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = b""
        self._pending_frames: list[tuple[int, bytes]] = []
        self.socket.sendall(b"AMQP\x00\x00\x09\x01")
        self.expect(10, 10)
        self.socket.sendall(START_OK)
        self.expect(10, 30)
        self.socket.sendall(_tune_ok(heartbeat_s))
        self.socket.sendall(method(10, 40, short(vhost) + short("") + b"\x00", 0))
        self.expect(10, 41)
        self.call(20, 10, short(""), 20, 11)

    def call(self, class_id: int, method_id: int, arguments: bytes, reply_class: int, reply: int) -> bytes:
        """Send a method and return the arguments of its reply."""
        self.socket.sendall(method(class_id, method_id, arguments))
        return self.expect(reply_class, reply)

    def declare(self, queue: str, arguments: bytes = b"") -> None:
        """Declare a durable queue."""
        self.call(50, 10, b"\x00\x00" + short(queue) + b"\x02" + long(arguments), 50, 11)

    def confirm(self) -> None:
        """confirm.select"""
        self.call(85, 10, b"\x00", 85, 11)

    def consume(self, queue: str, prefetch: int) -> None:
        """basic.qos and basic.consume."""
        self.call(60, 10, struct.pack(">IHB", 0, prefetch, 0), 60, 11)
        self.socket.sendall(method(60, 20, b"\x00\x00" + short(queue) + short("c") + b"\x00" + long(b"")))
        self.expect(60, 21)

    def publish_frames(self, queue: str, body: bytes, persistent: bool = True) -> bytes:
        """Encode a basic.publish to the default exchange."""
        return publish(queue, b"\x10\x00\x02" if persistent else b"\x00\x00", body)

    def frames(self) -> list[tuple[int, bytes]]:
        """Return the frames of one socket read as (type, payload)."""
        if self._pending_frames:
            pending, self._pending_frames = self._pending_frames, []
            return pending
        data = self.socket.recv(1 << 20)
        if not data:
            raise ConnectionError("the broker closed the connection")
        complete_frames, self._buffer = split(self._buffer + data)
        return complete_frames

    def receive(self) -> bytes:
        """Wait for a delivery whose body fits into one frame, and return the body."""
        self.expect(60, 60)
        while True:
            frames = self.frames()
            for at, (kind, payload) in enumerate(frames, 1):
                if kind == 3:
                    self._pending_frames = frames[at:]
                    return payload

    def expect(self, class_id: int, method_id: int) -> bytes:
        """Wait for a method and return its arguments. Raise ``RuntimeError`` if another one arrives."""
        while True:
            frames = self.frames()
            for at, (kind, payload) in enumerate(frames, 1):
                if kind == 8:
                    continue
                actual = struct.unpack_from(">HH", payload)
                if kind != 1 or actual != (class_id, method_id):
                    raise RuntimeError(f"expected {class_id}.{method_id}, got {actual}: {payload[4:]!r}")
                self._pending_frames = frames[at:]
                return payload[4:]
