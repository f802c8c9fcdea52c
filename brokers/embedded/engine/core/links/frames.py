"""Parses the frames that a link receives from a broker, and encodes its publishes. The broker is not trusted."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.core.amqp import constants as c
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.assembly import PUBLISH
from brokers.embedded.engine.core.amqp.errors import error, frame_error, syntax_error, unexpected_frame
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames
from brokers.embedded.engine.core.amqp.properties import body_size, check_header
from brokers.embedded.engine.core.amqp.routes import check_route, join_route

MESSAGE_CHANNEL: Final = 1
"""The only channel of a link's connection that carries messages."""
FRAME_MAX: Final = 128 << 10
"""Bounds the time for parsing one frame. Twice as much is accepted, because brokers add headers."""
_DELIVER: Final = b"\x00\x3c\x00\x3c"
_PUBLISH: Final = PUBLISH + b"\0\0"


@dataclass(slots=True, eq=False)
class Message:
    """A delivered or returned message. For ``route`` and ``header``, see ``core.client.Delivery``."""

    tag: int
    """The delivery tag, or 0 for a returned message."""
    is_redelivered: bool
    route: bytes
    header: bytes = b""
    body: bytes = b""
    is_mandatory: bool = True
    is_returned: bool = False
    is_done: bool = False
    """True once the message may be acknowledged to the source."""

    def encode_publish(self, frame_max: int) -> list[bytes | memoryview]:
        method = _PUBLISH + self.route + (b"\1" if self.is_mandatory else b"\0")
        body = self.body if len(self.body) < frame_max else memoryview(self.body)
        return content_frames(MESSAGE_CHANNEL, method, self.header, body, frame_max)


class FrameReader:
    """Turns a byte stream into methods and messages. It buffers at most one frame and one message."""

    def __init__(self, max_message_bytes: int = c.MAX_MESSAGE_BYTES) -> None:
        self._max_message_bytes = max_message_bytes
        self._rest = b""
        self._message: Message | None = None
        self._body = bytearray()
        self._body_bytes = 0
        self._checked_route = join_route("", "")
        self._checked_header: bytes | None = None

    @property
    def pending_bytes(self) -> int:
        """The size of the message or frame that is partly received, once it is complete."""
        return self._body_bytes if self._message is not None and self._message.header else len(self._rest)

    def feed(self, data: bytes) -> Iterator[tuple[int, m.Method | Message]]:
        """Yield each item that ``data`` completes, with its channel. Raise ``AmqpError`` for invalid input."""
        data, position = self._rest + data, 0
        length, unpack = len(data), FRAME.unpack_from
        while position + 7 <= length:
            kind, channel, size = unpack(data, position)
            end = position + 7 + size
            if size > 2 * FRAME_MAX and self._message is not None:
                raise error(c.Reply.CONTENT_TOO_LARGE, f"a message has a frame of {size} bytes")
            # The text quotes no input, so that a link cannot be used to read from other services.
            if size > 2 * FRAME_MAX or (end < length and data[end] != c.FRAME_END):
                raise frame_error("the peer does not speak AMQP 0-9-1; check the port and the use of TLS")
            if end >= length:
                break
            payload, position = data[position + 7 : end], end + 1
            message = self._message
            if message is not None and channel == MESSAGE_CHANNEL:
                if self._add_content(message, kind, payload):
                    self._message = None
                    yield channel, message
            elif kind != c.FRAME_METHOD:
                if kind != c.FRAME_HEARTBEAT:
                    raise unexpected_frame(f"frame of type {kind} on channel {channel}")
            elif payload[:4] == _DELIVER:
                self._message = self._parse_delivery(payload)
            elif isinstance(method := m.decode_method(payload), m.BasicReturn):
                self._message = Message(0, False, join_route(method.exchange, method.routing_key))
            else:
                yield channel, method
        self._rest = data[position:]

    def _parse_delivery(self, payload: bytes) -> Message:
        start = 5 + int.from_bytes(payload[4:5])
        route = payload[start + 9 :]
        if route != self._checked_route:
            check_route(route)
            self._checked_route = route
        return Message(int.from_bytes(payload[start : start + 8]), payload[start + 8] == 1, route)

    def _add_content(self, message: Message, kind: int, payload: bytes) -> bool:
        """Add a header or body frame to ``message``, and return whether it is complete."""
        if kind != (c.FRAME_BODY if message.header else c.FRAME_HEADER):
            raise unexpected_frame(f"frame of type {kind} within a message")
        if not message.header:
            if payload != self._checked_header:
                check_header(payload)
                self._checked_header, self._body_bytes = payload, body_size(payload)
                if self._body_bytes > self._max_message_bytes:
                    raise error(
                        c.Reply.CONTENT_TOO_LARGE,
                        f"message size {self._body_bytes} exceeds {self._max_message_bytes} bytes",
                    )
            message.header = payload
            return not self._body_bytes
        if len(payload) != self._body_bytes or self._body:
            self._body += payload
            if len(self._body) < self._body_bytes:
                return False
            payload, self._body = bytes(self._body), bytearray()
            if len(payload) > self._body_bytes:
                raise syntax_error("content body is longer than the size in its header")
        message.body = payload
        return True
