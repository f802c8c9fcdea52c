"""Convert between the lines of a message export and the broker's message format."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from msgspec import Struct

from brokers.embedded.engine.control.message_codec import (
    message_to_json,
    parse_payload,
    parse_properties,
    wire_headers_of,
)
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.protocol import ControlError, validate
from brokers.embedded.engine.core.amqp.constants import MAX_MESSAGE_BYTES as MAX_MESSAGE_BYTES
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import HEADERS, check_header, encode_header, property_offset
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import decode_table, encode_field
from brokers.embedded.engine.core.amqp.table_edit import encode_edited_table
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.queue.entries import message_prefix
from brokers.embedded.engine.core.routing.router import BCC, CC

MAX_HEADER_BYTES = 128_000
"""A content header must fit in one frame of 128 KiB, together with the header that an import adds."""
_EMPTY_TABLE = bytes(4)
_COPY_DROPPED_HEADERS = frozenset({CC, BCC, "x-death", "x-stream-offset", "x-delivery-count"})


class _Exported(Struct):
    payload: str
    payload_encoding: str = "string"
    exchange: str = ""
    routing_key: str = ""
    properties: Mapping[str, object] = {}
    headers: Mapping[str, object] = {}
    wire_headers: str | None = None


def to_exported(route: bytes, header: bytes, body: bytes) -> Message:
    """Return a stored message as a line of an export."""
    return message_to_json(route, header, body, len(body)) | wire_headers_of(header)


def encode_exported(row: dict[str, Any]) -> bytes:
    """Return an exported message as it is stored in a ``MessageBlock``. Raises ``ValueError`` if it is invalid."""
    try:
        message = validate(row, _Exported)
        body = parse_payload(message.payload, message.payload_encoding)
        header = _content_header(message, len(body))
        check_header(header)
        route = join_route(message.exchange, message.routing_key)
    except (ControlError, AmqpError) as error:
        raise ValueError(error.text) from error
    if row.get("masked"):
        raise ValueError("the message is masked; export it again with the permission unmask_messages")
    if row.get("truncated"):
        raise ValueError("the payload is truncated")
    if len(body) > MAX_MESSAGE_BYTES:
        raise ValueError(f"the body has {len(body):,} bytes, but the limit is {MAX_MESSAGE_BYTES:,}")
    if len(header) > MAX_HEADER_BYTES:
        raise ValueError(f"the properties have {len(header):,} bytes, but the limit is {MAX_HEADER_BYTES:,}")
    return b"".join((message_prefix(route, header), route, header, body))


def encode_copy(row: Message, body_bytes: int, added: Mapping[str, object]) -> bytes | None:
    """Return the content header with which a client can store an exported message in another queue.

    It has the ``added`` headers, but nothing that would route it further, make it expire, or name another origin.
    Return None if it is too large.
    """
    message = validate(dict(row), _Exported)
    message.properties = {
        name: value for name, value in message.properties.items() if name not in ("expiration", "user_id")
    }
    fields = {name: encode_field(name, value) for name, value in added.items()}
    header = rewrite_header(_content_header(message, body_bytes), fields, _COPY_DROPPED_HEADERS)
    return header if len(header) <= MAX_HEADER_BYTES else None


def _content_header(message: _Exported, body_bytes: int) -> bytes:
    values = dict(message.properties)
    if isinstance(timestamp := values.get("timestamp"), dict):
        values["timestamp"] = timestamp.get("$time")
    if message.headers:
        values["headers"] = message.headers
    properties = parse_properties(values)
    if not properties.headers or message.wire_headers is None:
        return encode_header(properties, body_bytes)
    # The values come from "headers", which the user may have edited. Only their types come from the wire format.
    original = base64.b64decode(message.wire_headers, validate=True)
    decode_table(original, 0, len(original))
    template = encode_header(replace(properties, headers={}), body_bytes)
    start = property_offset(template, HEADERS) or 0
    fields = encode_edited_table(properties.headers, original)
    return template[:start] + fields + template[start + len(_EMPTY_TABLE) :]
