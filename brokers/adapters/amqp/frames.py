"""Reads AMQP frames from the socket of an untrusted broker and assembles them into messages."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.core.amqp.constants import (
    CLASS_CONNECTION,
    FRAME_BODY,
    FRAME_END,
    FRAME_HEADER,
    FRAME_HEARTBEAT,
    FRAME_METHOD,
    FRAME_MIN_SIZE,
    FRAME_OVERHEAD,
)
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import FRAME
from brokers.embedded.engine.core.amqp.methods import BasicDeliver, Method, decode_method
from brokers.embedded.engine.core.amqp.properties import body_size, check_header
from brokers.system import clock

MAX_BODY_BYTES: Final = 128 << 20
"""The largest body that the client reads. This is RabbitMQ's default limit."""
_RECV_BYTES: Final = 256 * 1024


class ProtocolViolation(Exception):
    """The peer violated the protocol. The message names the rule and never quotes received data."""


class MessageTooLarge(Exception):
    """A message body exceeds ``MAX_BODY_BYTES``."""


@dataclass(frozen=True, slots=True)
class MethodWithContent:
    """An AMQP method with its content header and body. The body is kept only for ``basic.deliver``."""

    method: Method
    header: bytes
    body: bytes


class FrameSocket:
    """Reads and writes the frames of channels 0 and 1 of one connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.max_payload_bytes = FRAME_MIN_SIZE - FRAME_OVERHEAD
        self.closed = False
        self._socket = sock
        self._buffer = b""
        self._offset = 0
        self._method: Method | None = None
        self._header = b""
        self._remaining_bytes = 0
        self._body_parts: list[bytes] = []

    @property
    def has_partial_data(self) -> bool:
        """True if part of a frame or message has been received."""
        return self._method is not None or len(self._buffer) > self._offset

    def next(self, deadline: float) -> Method | MethodWithContent | None:
        """Return the next method, with its content if it has any, or None for a heartbeat.

        Raises ``TimeoutError`` if it is incomplete at ``deadline`` (monotonic clock); the next call resumes
        reading. ``ProtocolViolation``, ``MessageTooLarge``, ``EOFError`` and ``OSError`` are fatal.
        """
        while True:
            frame_type, channel, payload = self._read_frame(deadline)
            if frame_type == FRAME_HEARTBEAT:
                return None
            try:
                received = (
                    self._handle_method_frame(channel, payload)
                    if frame_type == FRAME_METHOD
                    else self._handle_content_frame(frame_type, payload)
                )
            except AmqpError as error:
                # Omit the error's text, which may quote untrusted data.
                raise ProtocolViolation(f"malformed frame of type {frame_type}") from error
            if received is not None:
                return received

    def send(self, data: bytes, timeout: float) -> None:
        """Send all of ``data`` within ``timeout`` seconds, or raise ``OSError``."""
        self._socket.settimeout(timeout)
        self._socket.sendall(data)

    def close(self) -> None:
        """Close the socket and discard partially received data."""
        self.closed = True
        self._socket.close()
        self._buffer = b""
        self._offset = 0
        self._body_parts = []

    def _handle_method_frame(self, channel: int, payload: bytes) -> Method | MethodWithContent | None:
        if self._method is not None:
            raise ProtocolViolation("method frame in the middle of a message")
        method = decode_method(payload)
        if (method.class_id == CLASS_CONNECTION) != (channel == 0):
            raise ProtocolViolation(f"{method.name} on channel {channel}")
        if not method.content:
            return method
        self._method = method
        self._header = b""
        self._remaining_bytes = 0
        return None

    def _handle_content_frame(self, frame_type: int, payload: bytes) -> MethodWithContent | None:
        """Process a content header or body frame, and return the message once it is complete."""
        if self._method is None or (frame_type == FRAME_HEADER) != (not self._header):
            raise ProtocolViolation("unexpected content frame")
        if frame_type == FRAME_HEADER:
            check_header(payload)
            self._remaining_bytes = body_size(payload)
            self._header = payload
            if self._remaining_bytes > MAX_BODY_BYTES:
                raise MessageTooLarge(
                    f"message of {self._remaining_bytes:,} bytes is too large; the maximum is "
                    f"{MAX_BODY_BYTES >> 20} MiB"
                )
        else:
            if not 0 < len(payload) <= self._remaining_bytes:
                raise ProtocolViolation("body size does not match the content header")
            self._remaining_bytes -= len(payload)
            if isinstance(self._method, BasicDeliver):
                self._body_parts.append(payload)
        if self._remaining_bytes:
            return None
        received = MethodWithContent(self._method, self._header, b"".join(self._body_parts))
        self._method = None
        self._body_parts = []
        return received

    def _read_frame(self, deadline: float) -> tuple[int, int, bytes]:
        self._fill_buffer(FRAME.size, deadline)
        frame_type, channel, size = FRAME.unpack_from(self._buffer, self._offset)
        if frame_type not in (FRAME_METHOD, FRAME_HEADER, FRAME_BODY, FRAME_HEARTBEAT):
            raise ProtocolViolation("the received data is not an AMQP frame")
        if channel > 1 or (channel == 0 and frame_type in (FRAME_HEADER, FRAME_BODY)):
            raise ProtocolViolation(f"frame of type {frame_type} on channel {channel}, which is not open")
        if size > self.max_payload_bytes:
            raise ProtocolViolation(
                f"frame of {size:,} bytes exceeds the negotiated maximum of {self.max_payload_bytes:,}"
            )
        self._fill_buffer(FRAME.size + size + 1, deadline)
        start = self._offset + FRAME.size
        end = start + size
        if self._buffer[end] != FRAME_END:
            raise ProtocolViolation("missing frame-end marker")
        self._offset = end + 1
        return frame_type, channel, self._buffer[start:end]

    def _fill_buffer(self, size: int, deadline: float) -> None:
        """Read until the buffer holds ``size`` unconsumed bytes."""
        while len(self._buffer) - self._offset < size:
            remaining_s = deadline - clock.monotonic()
            if remaining_s <= 0:
                raise TimeoutError
            self._socket.settimeout(remaining_s)
            data = self._socket.recv(_RECV_BYTES)
            if not data:
                raise EOFError("closed by the peer")
            self._buffer = self._buffer[self._offset :] + data
            self._offset = 0
