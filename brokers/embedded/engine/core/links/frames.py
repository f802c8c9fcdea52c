"""Parses the frames that a link receives from a broker, and encodes its publishes. The broker is not trusted.

Only a violation of the framing is an error. The content of a message never is: closing the connection would cost
every prefetched message a delivery attempt. The destination decides whether the properties are valid.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.core.amqp import constants as c
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.assembly import PUBLISH
from brokers.embedded.engine.core.amqp.errors import frame_error, syntax_error, unexpected_frame
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames
from brokers.embedded.engine.core.amqp.properties import HEADER, body_size
from brokers.embedded.engine.core.amqp.routes import join_route, split_route

MESSAGE_CHANNEL: Final = 1
"""The only channel of a link's connection that carries messages."""
FRAME_MAX: Final = 128 << 10
"""The max frame size, which bounds the parsing time. Twice as much is accepted: brokers add headers."""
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
    direct_queue: str | None = None
    """The only queue that receives the message, if ``route`` does not select it."""
    stream_header: bytes = b""
    """The header as a stream has delivered it, with the offset and the cursor."""
    is_mandatory: bool = True
    is_returned: bool = False
    is_done: bool = False
    """True once the message may be acknowledged to the source."""
    problem: str = ""
    """Why the message cannot be forwarded. Its content may then be incomplete."""
    consumer_tag: bytes = b""

    def describe_target(self) -> str:
        """Name the exchange or queue for the link's status. The routing key is client data, so it is left out."""
        exchange, key = ("", self.direct_queue) if self.direct_queue else split_route(self.route)
        return f"exchange {exchange!r}" if exchange else f"queue {key!r}"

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
        self._body_bytes = self._missing_bytes = 0
        self._skipped_bytes = 0
        """The part of an oversized frame that has yet to arrive."""

    @property
    def pending_bytes(self) -> int:
        """The size of the message or frame that is partly received, once it is complete."""
        message = self._message
        return self._body_bytes if message and message.header and not message.problem else len(self._rest)

    @property
    def has_partial_message(self) -> bool:
        return self._message is not None

    def feed(self, data: bytes) -> Iterator[tuple[int, m.Method | Message]]:
        """Yield each item that ``data`` completes, with its channel. Raise ``AmqpError`` for invalid input."""
        data = self._rest + data
        position = self._skipped_bytes
        length = len(data)
        unpack = FRAME.unpack_from
        while position + 7 <= length:
            kind, channel, size = unpack(data, position)
            end = position + 7 + size
            message = self._message
            if size > 2 * FRAME_MAX and message is not None and kind == c.FRAME_HEADER:
                # A header cannot be split into frames, so brokers exceed the negotiated size for it.
                message.problem = f"its properties have {size} bytes, and the limit is {2 * FRAME_MAX}"
                payload_end = position + 7 + HEADER.size
            elif size > 2 * FRAME_MAX or (end < length and data[end] != c.FRAME_END):
                # The text quotes no input, so that a link cannot be used to read from other services.
                raise frame_error("the peer does not speak AMQP 0-9-1; check the port and the use of TLS")
            else:
                payload_end = end
            if payload_end >= length:
                break
            payload = data[position + 7 : payload_end]
            position = end + 1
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
        self._skipped_bytes = max(0, position - length)

    def _parse_delivery(self, payload: bytes) -> Message:
        start = 5 + int.from_bytes(payload[4:5])
        route = payload[start + 9 :]
        key_start = 2 + int.from_bytes(route[:1])
        if key_start > len(route) or key_start + route[key_start - 1] != len(route):
            raise syntax_error("malformed exchange or routing key in basic.deliver")
        tag = int.from_bytes(payload[start : start + 8])
        return Message(tag, payload[start + 8] == 1, route, consumer_tag=payload[5:start])

    def _add_content(self, message: Message, kind: int, payload: bytes) -> bool:
        """Add a header or body frame to ``message``, and return whether it is complete."""
        if kind != (c.FRAME_BODY if message.header else c.FRAME_HEADER):
            raise unexpected_frame(f"frame of type {kind} within a message")
        if not message.header:
            message.header = payload
            self._body_bytes = self._missing_bytes = size = body_size(payload)
            if size > self._max_message_bytes:
                message.problem = f"its body has {size} bytes, and the limit is {self._max_message_bytes}"
            return not size
        self._missing_bytes -= len(payload)
        if self._missing_bytes < 0:
            raise syntax_error("content body is longer than the size in its header")
        if len(payload) == self._body_bytes:
            message.body = payload
        elif not message.problem:
            self._body += payload
            if not self._missing_bytes:
                message.body = bytes(self._body)
                self._body = bytearray()
        return not self._missing_bytes
