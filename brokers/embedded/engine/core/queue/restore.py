"""Build batches of restored messages. Batches are numbered for exactly-once enqueueing, and messages are tagged."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import HEADER, HEADERS, check_header, decode_properties
from brokers.embedded.engine.core.messages.blocks import MessageBlock
from brokers.embedded.engine.core.messages.dead_lettering import encode_long_field, rewrite_header
from brokers.embedded.engine.core.messages.formats import MessageFormat, message_format
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADERS
from brokers.embedded.engine.core.queue.entries import encode_batch, message_prefix, split_messages
from brokers.embedded.engine.core.routing.delayed import DELAY_HEADER, get_delay_ms

RESTORED_FROM: Final = "x-restored-from"
"""The header that records a restored message's source and original position."""

_NAME: Final = RESTORED_FROM.encode()
_DROPPED_HEADERS: Final = tuple(name.encode() for name in DEDUPLICATION_HEADERS)
_BEFORE_HEADERS: Final = (0x8000, 0x4000)
"""The flags of the short-string properties that precede the headers table."""


class RestoredBatch(NamedTuple):
    """An encoded batch for the queue leader, and its message count."""

    data: bytes
    messages: int


def build_restored_batch(
    blocks: Sequence[MessageBlock], origin: int, serial: int, source: str | None, now_ms: int | None = None
) -> RestoredBatch:
    """Encode the messages in ``blocks`` as batch number ``serial`` (1-based) of the sender ``origin``.

    Unless ``source`` is None, it is stored in ``x-restored-from`` with the original position, and
    deduplication headers are removed so that the messages are not dropped as duplicates. For messages held in
    a delayed exchange, pass the current Unix time as ``now_ms``, so that they wait only for their remaining
    delay.

    Raises:
        ValueError: If a message is one that a client could not have published.
    """
    ends: list[int] = []
    parts: list[bytes] = []
    size = flags = body_bytes = 0
    add = parts.extend
    for block in blocks:
        for position, (route, header, body) in enumerate(split_messages(block.ends, block.data), block.first):
            if len(route) < 2 or 1 + route[0] > len(route):
                raise ValueError(f"the message at position {position} has an invalid routing key")
            try:
                if message_format(header) is MessageFormat.AMQP_0_9_1:
                    check_header(header)
            except (AmqpError, ValueError) as error:
                raise ValueError(
                    f"the message at position {position} has an invalid header: {error}"
                ) from error
            if now_ms is not None:
                header = _with_remaining_delay(header, block.stamp, now_ms)
            if source is not None:
                header = _add_source_header(header, encode_restored_from_field(source, position))
            prefix = message_prefix(route, header)
            add((prefix, route, header, body))
            size += len(prefix) + len(route) + len(header) + len(body)
            ends.append(size)
            flags |= header[12]
            body_bytes += len(body)
    return RestoredBatch(encode_batch(origin, serial, ends, parts, flags << 8, body_bytes), len(ends))


def _add_source_header(header: bytes, field: bytes) -> bytes:
    if any(name in header for name in _DROPPED_HEADERS):
        return rewrite_header(header, {RESTORED_FROM: field}, DEDUPLICATION_HEADERS)
    return with_field(header, _NAME, field)


def encode_restored_from_field(source: str, position: int) -> bytes:
    """Return the encoded ``x-restored-from`` field."""
    content = f"{source}@{position}".encode()
    return b"".join((bytes((len(_NAME),)), _NAME, b"S", len(content).to_bytes(4, "big"), content))


def with_field(header: bytes, name: bytes, field: bytes) -> bytes:
    """Return a validated content header with an encoded field added to, or replaced in, its headers table.

    This is a fast version of ``dead_lettering.rewrite_header`` for bulk use. It parses only the properties before
    the table.
    """
    flags = header[12]
    offset = HEADER.size
    for flag in _BEFORE_HEADERS:
        if flags << 8 & flag:
            offset += 1 + header[offset]
    if not flags << 8 & HEADERS:
        flags |= HEADERS >> 8
        table, rest = b"", offset
    else:
        rest = offset + 4 + int.from_bytes(header[offset : offset + 4], "big")
        table = header[offset + 4 : rest]
        if name in table:
            return rewrite_header(header, {name.decode(): field})
    length = (len(table) + len(field)).to_bytes(4, "big")
    return b"".join((header[:12], bytes((flags,)), header[13:offset], length, table, field, header[rest:]))


def _with_remaining_delay(header: bytes, stamp: int, now: int) -> bytes:
    delay_ms = get_delay_ms(decode_properties(header).headers or {})
    remaining_ms = max(0, min(delay_ms, stamp + delay_ms - now))  # the source cluster's clock may be ahead
    return rewrite_header(header, {DELAY_HEADER: encode_long_field(DELAY_HEADER, remaining_ms)})
