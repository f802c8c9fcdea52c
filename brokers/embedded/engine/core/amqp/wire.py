"""Method encoding and decoding. A method is a frozen dataclass whose annotations give the wire types.

``@method(50, 10)`` registers a class, and its annotations define the arguments in wire order. Reserved
arguments are class variables: they are encoded with their default value and skipped when decoding.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from inspect import get_annotations
from typing import Annotated, Any, ClassVar, dataclass_transform, get_args, get_origin

from brokers.embedded.engine.core.amqp.errors import AmqpError, command_invalid, syntax_error
from brokers.embedded.engine.core.amqp.table import Table, check_value_count, decode_table, encode_table
from brokers.text.client_data import ClientData, quote

Bit = Annotated[bool, "bit"]
Octet = Annotated[int, "octet"]
Short = Annotated[int, "short"]
Long = Annotated[int, "long"]
LongLong = Annotated[int, "longlong"]
ShortString = Annotated[str, "shortstr"]
"""A UTF-8 short string. Invalid UTF-8 is a syntax error."""
RoutingKey = Annotated[str, "key"]
"""A short string that may contain any bytes, preserved with surrogateescape."""
LongString = Annotated[bytes, "longstr"]
FieldTable = Annotated[Table, "table"]

_INTEGER_SIZES = {"octet": 1, "short": 2, "long": 4, "longlong": 8}


class Method:
    """The base class of AMQP methods. If ``content`` is true, a content header and body follow the method."""

    __slots__ = ()
    class_id: ClassVar[int]
    method_id: ClassVar[int]
    name: ClassVar[str]
    """The name in the specification, such as ``queue.declare-ok``."""
    content: ClassVar[bool] = False
    _wire: ClassVar[list[tuple[str, str, bool]]]


_BY_ID: dict[int, type[Method]] = {}


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def method[M: Method](
    class_id: int, method_id: int, *, content: bool = False
) -> Callable[[type[M]], type[M]]:
    """Turn a class into a frozen, slotted dataclass, and register it under its class and method IDs."""

    def register(cls: type[M]) -> type[M]:
        method_cls = dataclass(frozen=True, slots=True)(cls)
        method_cls.class_id = class_id
        method_cls.method_id = method_id
        method_cls.name = _spec_name(method_cls.__name__)
        method_cls.content = content
        method_cls._wire = _layout(method_cls)
        _BY_ID[class_id << 16 | method_id] = method_cls
        return method_cls

    return register


def _spec_name(name: str) -> str:
    words = "".join(f"-{letter.lower()}" if letter.isupper() else letter for letter in name)[1:]
    return words.replace("-", ".", 1)


def _layout(cls: type[Method]) -> list[tuple[str, str, bool]]:
    """Return (argument name, wire type, is reserved) for each argument in wire order."""
    layout = []
    hints: dict[str, Any] = get_annotations(cls)
    for name, hint in hints.items():
        reserved = get_origin(hint) is ClassVar
        layout.append((name, get_args(get_args(hint)[0] if reserved else hint)[1], reserved))
    return layout


def decode_method(payload: bytes) -> Method:
    """Decode the payload of a method frame.

    Raises:
        AmqpError: 503 COMMAND_INVALID for an unknown method, or 502 SYNTAX_ERROR for malformed, missing or
            extra arguments.
    """
    if len(payload) < 4:
        raise syntax_error(f"method frame has {len(payload)} octets; expected at least 4")
    cls = _BY_ID.get(int.from_bytes(payload[:4], "big"))
    if cls is None:
        class_id, method_id = struct.unpack_from(">HH", payload)
        raise command_invalid(f"unknown method {class_id}.{method_id}").during(class_id, method_id)
    try:
        return cls(*_decode_arguments(cls, payload))
    except AmqpError as exc:
        exc.during(cls.class_id, cls.method_id)
        raise


def _decode_arguments(cls: type[Method], payload: bytes) -> list[Any]:
    arguments: list[Any] = []
    pos = 4
    end = len(payload)
    bits = bit = 0
    for name, kind, reserved in cls._wire:
        value: object
        if kind == "bit":
            if not bit:
                if pos >= end:
                    raise _truncated_error(cls, name)
                bits = payload[pos]
                bit = 1
                pos += 1
            value = bits & bit != 0
            bit = bit << 1 & 0xFF
        else:
            bit = 0
            value, pos = _decode_argument(cls, name, kind, payload, pos, end)
        if not reserved:
            arguments.append(value)
    if pos != end:
        raise syntax_error(f"{end - pos} octets too many after the arguments of {cls.name}")
    return arguments


def _decode_argument(
    cls: type[Method], name: str, kind: str, payload: bytes, pos: int, end: int
) -> tuple[object, int]:
    if kind == "table":
        check_value_count(payload, pos, end)
        return decode_table(payload, pos, end)
    size = _INTEGER_SIZES.get(kind)
    if size is not None:
        value_end = pos + size
        if value_end > end:
            raise _truncated_error(cls, name)
        return int.from_bytes(payload[pos:value_end], "big"), value_end
    width = 4 if kind == "longstr" else 1
    start = pos + width
    value_end = start + int.from_bytes(payload[pos:start], "big")
    if start > end or value_end > end:
        raise _truncated_error(cls, name)
    raw = payload[start:value_end]
    if kind == "longstr":
        return raw, value_end
    try:
        return raw.decode("utf-8", "surrogateescape" if kind == "key" else "strict"), value_end
    except UnicodeDecodeError as exc:
        raise syntax_error(f"{name} of {cls.name} is not UTF-8") from exc


def _truncated_error(cls: type[Method], name: str) -> AmqpError:
    return syntax_error(f"{cls.name} ends before the end of its argument {name}")


def encode(method: Method) -> bytes:
    """Encode the payload of a method frame.

    Raise ``ValueError`` if an argument does not fit its wire type, such as a short string over 255 bytes.
    """
    parts = [struct.pack(">HH", method.class_id, method.method_id)]
    bits = bit = 0
    for name, kind, _ in method._wire:
        value = getattr(method, name)
        if kind == "bit":
            bits |= bit if value else 0
            if bit:
                bit <<= 1
            else:
                bits = int(bool(value))
                bit = 2
            continue
        if bit:
            parts.append(bytes((bits,)))
            bits = bit = 0
        parts.append(_encode_argument(method, name, kind, value))
    if bit:
        parts.append(bytes((bits,)))
    return b"".join(parts)


def _encode_argument(method: Method, name: str, kind: str, value: Any) -> bytes:
    if kind == "table":
        return encode_table(value)
    size = _INTEGER_SIZES.get(kind)
    try:
        if size is not None:
            return int(value).to_bytes(size, "big")
        if kind == "longstr":
            return len(value).to_bytes(4, "big") + bytes(value)
        raw: bytes = value.encode("utf-8", "surrogateescape" if kind == "key" else "strict")
        return bytes((len(raw),)) + raw
    except (OverflowError, ValueError) as exc:
        data = ClientData(repr(value)[:160])
        text = quote(
            "{name} of {method} does not fit a {kind}: {data}",
            name=name,
            method=method.name,
            kind=kind,
            data=data,
        )
        raise ValueError(text) from exc
