"""AMQP framing: a 7-byte header (type, channel, size), the payload and an end octet (section 2.3)."""

from __future__ import annotations

import struct
from typing import Final

from brokers.embedded.engine.core.amqp.constants import (
    FRAME_BODY,
    FRAME_END,
    FRAME_HEADER,
    FRAME_HEARTBEAT,
    FRAME_METHOD,
    FRAME_OVERHEAD,
)
from brokers.embedded.engine.core.amqp.errors import AmqpError, frame_error, unexpected_frame
from brokers.embedded.engine.core.amqp.wire import Method, encode
from brokers.text.client_data import ClientData, ClientText, quote

FRAME: Final = struct.Struct(">BHI")
"""Type, channel, size of the payload."""

END: Final = bytes((FRAME_END,))


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return FRAME.pack(kind, channel, len(payload)) + payload + END


HEARTBEAT = frame(FRAME_HEARTBEAT, 0, b"")


def method_frame(channel: int, method: Method) -> bytes:
    return frame(FRAME_METHOD, channel, encode(method))


def content_frames(
    channel: int, method: bytes, header: bytes, body: bytes | memoryview, frame_max: int
) -> list[bytes | memoryview]:
    """Return the buffers for a message's method, header and body frames.

    ``method`` is the method frame's payload. ``frame_max`` is the negotiated frame size in bytes, or 0 for no
    limit.
    """
    out: list[bytes | memoryview] = [
        FRAME.pack(FRAME_METHOD, channel, len(method)),
        method,
        END + FRAME.pack(FRAME_HEADER, channel, len(header)),
        header,
    ]
    chunk_size = frame_max - FRAME_OVERHEAD if frame_max else len(body)
    if len(body) <= chunk_size:
        if body:
            out += (END + FRAME.pack(FRAME_BODY, channel, len(body)), body)
    else:
        for start in range(0, len(body), chunk_size):
            chunk = body[start : start + chunk_size]
            out += (END + FRAME.pack(FRAME_BODY, channel, len(chunk)), chunk)
    out.append(END)
    return out


def _describe_frame(kind: int, payload: bytes) -> ClientText:
    """Format the type of a frame and the start of its payload as in RabbitMQ's error texts."""
    extent = "all" if len(payload) <= 16 else "first 16"
    octets = ClientData(",".join(map(str, payload[:16])))
    return quote("type {kind}, {extent} octets = <<{octets}>>", kind=kind, extent=extent, octets=octets)


def frame_too_large(kind: int, size: int, frame_max: int) -> AmqpError:
    max_payload = frame_max - FRAME_OVERHEAD
    return frame_error(f"type {kind}, all octets = <<>>: {{frame_too_large,{size},{max_payload}}}")


def invalid_frame_end(kind: int, payload: bytes, marker: int) -> AmqpError:
    return frame_error(
        quote(
            "{frame}: {{invalid_frame_end_marker,{marker}}}",
            frame=_describe_frame(kind, payload),
            marker=marker,
        )
    )


def unknown_frame(kind: int, payload: bytes) -> AmqpError:
    return frame_error(quote("{frame}: unknown_frame", frame=_describe_frame(kind, payload)))


def frame_not_expected(kind: int, payload: bytes) -> AmqpError:
    return unexpected_frame(_describe_frame(kind, payload))
