"""AMQP field table values: type names, comparison and a lossless JSON encoding.

Queue, exchange and binding arguments are stored as JSON in metadata commands and snapshots. JSON cannot
represent bytes, decimals, timestamps, infinity or NaN, so these are encoded as objects with a single key that
starts with ``$``.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from brokers.embedded.engine.core.amqp.table import Timestamp

Arguments = Mapping[str, object]

_INT32 = range(-(2**31), 2**31)


def type_name(value: object) -> str:
    """Return RabbitMQ's name for the type of a table value, for use in error messages.

    Decoding discards the width of integers, so an integer is reported as ``signedint`` if it fits in 32 bits
    and as ``long`` otherwise.
    """
    match value:
        case None:
            return "void"
        case bool():
            return "bool"
        case Timestamp():
            return "timestamp"
        case int():
            return "signedint" if value in _INT32 else "long"
        case str():
            return "longstr"
        case bytes() | bytearray():
            return "binary"
        case float():
            return "double"
        case Decimal():
            return "decimal"
        case Mapping():
            return "table"
        case list() | tuple():
            return "array"
    raise TypeError(f"{value!r} of type {type(value).__name__} is not an AMQP table value")


def type_class(value: object) -> str:
    """Return the value's comparison class. Integers and decimals share one class; floats have another."""
    name = type_name(value)
    if name in ("signedint", "long", "decimal"):
        return "int"
    return "float" if name == "double" else name


def values_equal(left: object, right: object) -> bool:
    """Return whether two table values have the same type class and value (1, 1.0 and true all differ).

    NaN equals itself here, so that an identical redeclaration is accepted.
    """
    return type_class(left) == type_class(right) and (left == right or to_json(left) == to_json(right))


def to_json(value: object) -> object:
    """Encode a table value for JSON. Raise ``TypeError`` if an AMQP table cannot hold the value."""
    if value is None or type(value) in (str, int):  # Most values need none of the slower checks.
        return value
    match value:
        case Timestamp():
            return {"$time": int(value)}
        case float() if not math.isfinite(value):
            return {"$float": str(value)}
        case bool() | int() | str() | float():
            return value
        case bytes() | bytearray():
            return {"$bytes": base64.b64encode(value).decode("ascii")}
        case Decimal():
            return {"$decimal": str(value)}
        case Mapping():
            table = {str(key): to_json(item) for key, item in value.items()}
            return {"$table": table} if any(key.startswith("$") for key in table) else table
        case list() | tuple():
            return [to_json(item) for item in value]
    raise TypeError(f"{value!r} of type {type(value).__name__} is not an AMQP table value")


def from_json(value: object) -> object:
    """Decode the output of ``to_json``. Raise ``ValueError`` for an unknown ``$`` key."""
    if isinstance(value, list):
        return [from_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    if len(value) == 1:
        ((key, item),) = value.items()
        match key:
            case "$bytes":
                return base64.b64decode(item)
            case "$decimal":
                return Decimal(item)
            case "$float":
                return float(item)
            case "$time":
                return Timestamp(item)
            case "$table":
                return {name: from_json(inner) for name, inner in item.items()}
        if key.startswith("$"):
            raise ValueError(
                f"unknown encoding {key!r} of an AMQP table value; it may have been written by a "
                "newer version"
            )
    return {key: from_json(item) for key, item in value.items()}


def arguments_to_json(arguments: Arguments) -> dict[str, object]:
    """Encode an argument table as a JSON object."""
    return {key: to_json(value) for key, value in arguments.items()}


def fields_to_json(instance: object) -> dict[str, Any]:
    """Encode the fields of a dataclass, including argument tables, as a JSON object in field order."""
    fields: dict[str, Any] = {}
    for name in instance.__match_args__:  # type: ignore[attr-defined]  # all dataclasses have it
        value = getattr(instance, name)
        if isinstance(value, dict):
            value = arguments_to_json(value)
        fields[name] = [*value] if isinstance(value, tuple) else value
    return fields


def arguments_from_json(value: object) -> dict[str, object]:
    """Decode the output of ``arguments_to_json``. Raise ``ValueError`` if it is malformed."""
    if not isinstance(value, dict):
        raise ValueError(f"arguments must be an object, not {type(value).__name__}")
    try:
        return {str(key): from_json(item) for key, item in value.items()}
    except (TypeError, AttributeError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"malformed arguments ({type(error).__name__})") from error


def to_compact_json(value: object, *, sort_keys: bool = False) -> str:
    """Serialize to compact, standard JSON. Raise ``ValueError`` for NaN or infinity."""
    return json.dumps(value, separators=(",", ":"), sort_keys=sort_keys, allow_nan=False)


def is_same_json(left: object, right: object) -> bool:
    """Return whether two JSON values are equal, apart from key order. In Python, 1, 1.0 and true are equal too."""
    return to_compact_json(left, sort_keys=True) == to_compact_json(right, sort_keys=True)


def canonical_json(arguments: Arguments) -> str:
    """Return an encoding that is independent of key order, used to identify a binding's arguments."""
    return to_compact_json(arguments_to_json(arguments), sort_keys=True) if arguments else ""


def string_argument(arguments: Arguments, key: str) -> str | None:
    """Return the argument ``key``, or None if it is missing or not a string."""
    value = arguments.get(key)
    return value if isinstance(value, str) else None
