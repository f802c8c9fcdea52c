"""Converts AMQP field tables to and from the JSON of RabbitMQ's management API.

That JSON is lossy: it has no timestamps, decimals or byte arrays. The control API uses the lossless encoding of
``engine.core.messages.table_values`` instead.
"""

from __future__ import annotations

import math
from base64 import b64encode
from collections.abc import Mapping
from decimal import Decimal
from typing import Annotated, Any

from pydantic import BeforeValidator

from brokers.embedded.engine.core.amqp.table import encode_table
from brokers.embedded.engine.core.messages.table_values import arguments_from_json, arguments_to_json
from brokers.embedded.http_api.errors import bad_request


def _empty_list_to_object(value: object) -> object:
    return {} if value == [] else value


JsonObject = Annotated[dict[str, Any], BeforeValidator(_empty_list_to_object)]
"""An object in a request body. Erlang and PHP clients encode an empty one as ``[]``."""


def table_to_control(table: Mapping[str, object]) -> dict[str, object]:
    """Encode a table from a request for a control call. Raises ``ApiError`` 400 if AMQP cannot represent it."""
    try:
        encode_table(table)  # Also limits the depth of the recursion below.
    except ValueError as error:
        raise bad_request(str(error)) from None
    if _contains_null(table):
        raise bad_request("null_not_allowed")
    return arguments_to_json(table)


def table_from_control(table: object) -> dict[str, object]:
    """Format a table from a control call's result for a response."""
    return _format_table(arguments_from_json(table))


def format_value(value: object) -> object:
    """Format a decoded AMQP value for a response."""
    match value:
        case None:
            return "undefined"
        case str():
            return format_text(value)
        case bytes():
            return _format_bytes(value)
        case Decimal():
            return float(value)
        case float() if not math.isfinite(value):
            return str(value)
        case Mapping():
            return _format_table(value)
        case list():
            return [format_value(item) for item in value]
    return value


def format_text(text: str) -> str:
    """Format an AMQP string, which need not be valid UTF-8."""
    return _format_bytes(text.encode("utf-8", "surrogateescape"))


def _format_table(table: Mapping[str, object]) -> dict[str, object]:
    return {format_text(key): format_value(value) for key, value in table.items()}


def _format_bytes(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"Not UTF-8, base64 is: {b64encode(data).decode()}"


def _contains_null(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(map(_contains_null, value.values()))
    if isinstance(value, list):
        return any(map(_contains_null, value))
    return value is None
