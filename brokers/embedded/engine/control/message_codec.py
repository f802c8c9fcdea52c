"""Converts messages to and from their representation in the control API."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Literal

from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.protocol import as_bad_params, bad_params
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import (
    HEADERS,
    BasicProperties,
    decode_properties,
    property_offset,
)
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import Timestamp, decode_table, encode_table
from brokers.embedded.engine.core.messages.search import MessageSearch
from brokers.embedded.engine.core.messages.table_values import arguments_from_json, arguments_to_json, to_json
from brokers.embedded.engine.core.metadata.handlers.names import check_properties

_PROPERTY_NAMES = tuple(field.name for field in fields(BasicProperties))


def message_to_json(route: bytes, header: bytes, body: bytes, max_body_bytes: int) -> Message:
    """Convert a message to JSON, truncating its body to ``max_body_bytes``."""
    return decoded_message_to_json(route, decode_properties(header), body, max_body_bytes)


def decoded_message_to_json(
    route: bytes, properties: BasicProperties, body: bytes, max_body_bytes: int
) -> Message:
    exchange, key = split_route(route)
    present = {name: value for name in _PROPERTY_NAMES if (value := getattr(properties, name)) is not None}
    truncated = body[:max_body_bytes]
    encoding: Literal["string", "base64"]
    try:
        payload = truncated.decode()
        encoding = "string"
    except UnicodeDecodeError:
        payload = base64.b64encode(truncated).decode("ascii")
        encoding = "base64"
    return {
        "exchange": _sanitize(exchange),
        "routing_key": _sanitize(key),
        "properties": {name: to_json(value) for name, value in present.items() if name != "headers"},
        "headers": arguments_to_json(properties.headers or {}),
        "payload": payload,
        "payload_encoding": encoding,
        "payload_bytes": len(body),
        "truncated": len(body) > max_body_bytes,
    }


def wire_headers_of(header: bytes) -> Message:
    """Return the field ``wire_headers`` of an export, unless the JSON form already determines all header types."""
    start = property_offset(header, HEADERS)
    if start is None:
        return {}
    headers, end = decode_table(header, start, len(header))
    encoded = header[start:end]
    return {} if encode_table(headers) == encoded else {"wire_headers": base64.b64encode(encoded).decode()}


def _sanitize(name: str) -> str:
    """Replace the bytes that are not valid UTF-8, which JSON cannot represent."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def parse_search(expression: str) -> MessageSearch:
    """Parse a search expression, or raise ControlError ``bad-params``. An empty one matches all messages."""
    with as_bad_params():
        return MessageSearch.parse(expression)


def parse_table(value: object, name: str) -> dict[str, object]:
    """Parse the JSON form of an AMQP field table (see ``table_values``), or raise ControlError ``bad-params``."""
    with as_bad_params(f"{name!r} is not a valid AMQP field table: "):
        decoded = arguments_from_json(value)
        encode_table(decoded)
    return decoded


def parse_payload(payload: str, encoding: str) -> bytes:
    """Decode ``payload``, or raise ControlError ``bad-params``."""
    if encoding == "string":
        with as_bad_params("'payload' is not a valid Unicode string: "):
            return payload.encode("utf-8", "surrogateescape")
    if encoding != "base64":
        raise bad_params(f"'payload_encoding' must be string or base64, not {encoding!r}")
    with as_bad_params("'payload' is not valid base64: "):
        return base64.b64decode(payload, validate=True)


def parse_properties(raw: Mapping[str, object], *, is_for_sender: bool = False) -> BasicProperties:
    """Convert JSON to message properties, or raise ControlError ``bad-params``.

    The error quotes a value only if it ``is_for_sender``, and is not stored with an operation.
    """
    types: dict[str, type] = dict.fromkeys((field.name for field in fields(BasicProperties)), str)
    types.update(headers=dict, delivery_mode=int, priority=int, timestamp=int)
    values: dict[str, Any] = {}
    for name, value in raw.items():
        expected_type = types.get(name)
        if expected_type is None or not isinstance(value, expected_type) or isinstance(value, bool):
            # The error is stored with the operation, whose viewers may not be allowed to read messages.
            raise bad_params(f"invalid {type(value).__name__} value for the AMQP message property {name!r}")
        values[name] = parse_table(value, name) if name == "headers" else value
    if "timestamp" in values:
        values["timestamp"] = Timestamp(values["timestamp"])
    properties = BasicProperties(**values)
    try:
        check_properties(properties)
    except AmqpError as error:
        raise bad_params(error.reply_text() if is_for_sender else error.text) from error
    return properties
