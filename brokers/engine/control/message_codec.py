"""Converts messages to and from their representation in the control API."""

from __future__ import annotations

import base64
from dataclasses import fields
from typing import Any, Literal

from brokers.engine.control.message_rows import Message
from brokers.engine.control.params import Params, arguments, as_bad_params, text
from brokers.engine.control.protocol import bad_params
from brokers.engine.core.amqp.errors import AmqpError
from brokers.engine.core.amqp.properties import HEADERS, BasicProperties, decode_properties, property_offset
from brokers.engine.core.amqp.routes import split_route
from brokers.engine.core.amqp.table import Timestamp, decode_table, encode_table
from brokers.engine.core.messages.table_values import arguments_to_json, to_json
from brokers.engine.core.metadata.handlers.names import check_properties


def message_to_json(route: bytes, header: bytes, body: bytes, max_body_bytes: int) -> Message:
    """Convert a message to JSON, truncating its body to ``max_body_bytes``."""
    exchange, key = split_route(route)
    properties = decode_properties(header)
    present = {
        field.name: getattr(properties, field.name)
        for field in fields(properties)
        if getattr(properties, field.name) is not None
    }
    truncated = body[:max_body_bytes]
    encoding: Literal["string", "base64"]
    try:
        payload, encoding = truncated.decode(), "string"
    except UnicodeDecodeError:
        payload, encoding = base64.b64encode(truncated).decode("ascii"), "base64"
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


def parse_payload(params: Params) -> bytes:
    """Decode ``payload`` according to ``payload_encoding``, or raise ControlError ``bad-params``."""
    payload, encoding = text(params, "payload"), text(params, "payload_encoding", "string")
    if encoding == "string":
        return payload.encode("utf-8", "surrogateescape")
    if encoding != "base64":
        raise bad_params(f"'payload_encoding' must be string or base64, not {encoding!r}")
    with as_bad_params("'payload' is not valid base64: "):
        return base64.b64decode(payload, validate=True)


def parse_properties(raw: dict[str, object]) -> BasicProperties:
    """Convert JSON to message properties, or raise ControlError ``bad-params``."""
    types: dict[str, type] = dict.fromkeys((field.name for field in fields(BasicProperties)), str)
    types.update(headers=dict, delivery_mode=int, priority=int, timestamp=int)
    values: dict[str, Any] = {}
    for name, value in raw.items():
        expected_type = types.get(name)
        if expected_type is None or not isinstance(value, expected_type) or isinstance(value, bool):
            raise bad_params(f"invalid value {value!r:.200} for the AMQP message property {name!r}")
        values[name] = arguments(raw, name) if name == "headers" else value
    if "timestamp" in values:
        values["timestamp"] = Timestamp(values["timestamp"])
    properties = BasicProperties(**values)
    try:
        check_properties(properties)
    except AmqpError as error:
        raise bad_params(error.text) from error
    return properties
