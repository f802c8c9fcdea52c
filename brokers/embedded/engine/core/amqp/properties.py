"""The content header: class, weight, body size, property flags and basic properties (section 4.2.6.1).

The broker forwards headers unchanged, and ``check_header`` only verifies that consumers can parse them.
Headers are decoded only where a property is needed, such as in headers exchanges and the console.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Collection
from dataclasses import dataclass, fields

from brokers.embedded.engine.core.amqp.constants import CLASS_BASIC
from brokers.embedded.engine.core.amqp.errors import AmqpError, precondition_failed, syntax_error
from brokers.embedded.engine.core.amqp.table import (
    Table,
    Timestamp,
    check_table,
    decode_table,
    encode_table,
    raw_fields,
    short_string,
)
from brokers.text.client_data import ClientData, ClientText, quote

HEADER = struct.Struct(">HHQH")
"""Class, weight, size of the body, property flags."""

USER_ID = 0x0010
"""The flag of the property ``user_id``."""
HEADERS = 0x2000
"""The flag of the property ``headers``."""
DELIVERY_MODE = 0x1000
"""The flag of the property ``delivery_mode``."""
REPLY_TO = 0x0200
"""The flag of the property ``reply_to``."""
TIMESTAMP = 0x0040
"""The flag of the property ``timestamp``."""


@dataclass(frozen=True, slots=True)
class BasicProperties:
    """A message's properties in wire order. Absent properties are None."""

    content_type: str | None = None
    content_encoding: str | None = None
    headers: Table | None = None
    delivery_mode: int | None = None
    priority: int | None = None
    correlation_id: str | None = None
    reply_to: str | None = None
    expiration: str | None = None
    message_id: str | None = None
    timestamp: Timestamp | None = None
    type: str | None = None
    user_id: str | None = None
    app_id: str | None = None
    cluster_id: str | None = None


_STRING = 0
_TABLE = -1
_NON_STRING_WIDTHS = {"headers": _TABLE, "delivery_mode": 1, "priority": 1, "timestamp": 8}
PROPERTIES: list[tuple[int, str, int]] = [
    (0x8000 >> bit, field.name, _NON_STRING_WIDTHS.get(field.name, _STRING))
    for bit, field in enumerate(fields(BasicProperties))
]
"""(flag, name, width in bytes) of each property. The width is 0 for a short string and -1 for a table."""

_KNOWN_FLAGS = sum(flag for flag, _, _ in PROPERTIES)
_widths_by_flags: dict[int, tuple[int, ...]] = {0: ()}


def _property_widths(flags: int) -> tuple[int, ...]:
    """Return the widths of the properties in ``flags``. The cache has at most 2**14 entries."""
    widths = _widths_by_flags.get(flags)
    if widths is None:
        if flags & ~_KNOWN_FLAGS:
            raise syntax_error(f"unknown property flags 0x{flags & ~_KNOWN_FLAGS:04x} in a content header")
        widths = _widths_by_flags[flags] = tuple(width for flag, _, width in PROPERTIES if flags & flag)
    return widths


def _parse_fixed_part(header: bytes) -> tuple[int, int]:
    """Return (body size, property flags)."""
    if len(header) < HEADER.size:
        raise syntax_error(f"content header has {len(header)} octets; expected at least {HEADER.size}")
    class_id, weight, body_size, flags = HEADER.unpack_from(header)
    if class_id != CLASS_BASIC or weight != 0:
        raise syntax_error(f"content header of class {class_id}, weight {weight}; expected {CLASS_BASIC}, 0")
    return body_size, flags


def check_header(header: bytes) -> None:
    """Raise ``AmqpError`` 502 unless ``header`` (a content header frame's payload) can be decoded."""
    _, flags = _parse_fixed_part(header)
    pos = HEADER.size
    end = len(header)
    for width in _property_widths(flags):
        if width == _STRING:
            if pos >= end:
                raise _truncated_error()
            pos += 1 + header[pos]
        elif width == _TABLE:
            pos = check_table(header, pos, end)
        else:
            pos += width
    if pos > end:
        raise _truncated_error()
    if pos != end:
        raise syntax_error(f"{end - pos} octets too many after the properties of a content header")


def _truncated_error() -> AmqpError:
    return syntax_error("content header ends before the end of its properties")


def property_offset(header: bytes, property_flag: int) -> int | None:
    """Return the offset of a property in a validated header, or None if the property is absent."""
    flags = HEADER.unpack_from(header)[3]
    if not flags & property_flag:
        return None
    pos = HEADER.size
    for flag, _, width in PROPERTIES:
        if flag == property_flag:
            break
        if flags & flag:
            if width == _STRING:
                pos += 1 + header[pos]
            elif width == _TABLE:
                pos += 4 + int.from_bytes(header[pos : pos + 4], "big")
            else:
                pos += width
    return pos


def decode_selected_headers(header: bytes, names: Collection[str]) -> Table:
    """Decode only the headers in ``names`` from a validated content header, skipping all others."""
    encoded_names = {name.encode() for name in names}
    offset = property_offset(header, HEADERS) if any(name in header for name in encoded_names) else None
    if offset is None:
        return {}
    content = b"".join(
        [header[start:end] for name, start, end in raw_fields(header, offset) if name in encoded_names]
    )
    return decode_table(len(content).to_bytes(4, "big") + content, 0, 4 + len(content))[0]


def decode_properties(header: bytes) -> BasicProperties:
    """Decode the payload of a content header frame. Raise ``AmqpError`` 502 if it is malformed."""
    check_header(header)
    _, flags = _parse_fixed_part(header)
    pos = HEADER.size
    values: dict[str, object] = {}
    for flag, name, width in PROPERTIES:
        if not flags & flag:
            continue
        if width == _STRING:
            start = pos + 1
            pos = start + header[pos]
            values[name] = header[start:pos].decode("utf-8", "surrogateescape")
        elif width == _TABLE:
            values[name], pos = decode_table(header, pos, len(header))
        else:
            number = int.from_bytes(header[pos : pos + width], "big")
            values[name] = Timestamp(number) if name == "timestamp" else number
            pos += width
    return BasicProperties(**values)  # type: ignore[arg-type]  # each value has its field's type (see PROPERTIES)


def body_size(header: bytes) -> int:
    """Return the body size in bytes."""
    return _parse_fixed_part(header)[0]


def encode_header(properties: BasicProperties, body_size: int) -> bytes:
    """Encode the payload of a content header frame. Raise ``ValueError`` if a property does not fit its type."""
    flags = 0
    parts: list[bytes] = [b""]
    for flag, name, width in PROPERTIES:
        value = getattr(properties, name)
        if value is None:
            continue
        flags |= flag
        if width == _STRING:
            try:
                parts.append(short_string(value))
            except ValueError as exc:
                raise ValueError(
                    quote("property {name}: {error}", name=name, error=ClientText.from_error(exc))
                ) from exc
        elif width == _TABLE:
            parts.append(encode_table(value))
        else:
            try:
                parts.append(int(value).to_bytes(width, "big"))
            except OverflowError as exc:
                raise ValueError(f"property {name} does not fit {width} octets") from exc
    parts[0] = HEADER.pack(CLASS_BASIC, 0, body_size, flags)
    return b"".join(parts)


EXPIRATION = 0x0100
"""The flag of the property ``expiration``."""
MAX_TTL_MS = 315_360_000_000
"""Ten years, which is also the limit for a queue's message TTL."""

_NUMBER = re.compile(r"([+-]?[0-9]+)(.*)", re.DOTALL)


def parse_expiration(text: str) -> int:
    """Parse an ``expiration`` in milliseconds. Raise RabbitMQ's 406 error if it is invalid or out of range."""
    match = _NUMBER.fullmatch(text)
    if match is None:
        problem = quote("no_integer")
    elif match[2]:
        problem = quote('{{leftover_string,"{rest}"}}', rest=ClientData(match[2]))
    elif len(match[1]) <= 20 and 0 <= int(match[1]) <= MAX_TTL_MS:
        return int(match[1])
    else:
        kind = "negative" if match[1].startswith("-") else "too_large"
        problem = quote("{{value_{kind},{number}}}", kind=kind, number=ClientData(match[1]))
    raise precondition_failed(
        quote(
            "invalid expiration '{value}': {problem}", value=ClientData(text, "expiration"), problem=problem
        )
    )
