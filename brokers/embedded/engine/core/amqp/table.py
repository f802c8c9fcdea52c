"""AMQP field tables, with RabbitMQ's type tags.

RabbitMQ's tags differ from the specification's, and clients follow RabbitMQ
(https://www.rabbitmq.com/amqp-0-9-1-errata, section 3).

======  =====================================  =======================
tag     meaning                                Python type
======  =====================================  =======================
t       boolean                                bool
b B     signed, unsigned 8 bits                int
s u     signed, unsigned 16 bits               int
I i     signed, unsigned 32 bits               int
l L     signed, unsigned 64 bits               int
f d     IEEE 754, 32 and 64 bits               float
D       8 bits scale, 32 bits value            decimal.Decimal
S       long string                            str (surrogateescape)
A       array                                  list
T       Unix time in seconds, 64 bits          Timestamp
F       table                                  dict
V       void                                   None
x       byte array                             bytes
======  =====================================  =======================

An int is encoded as ``I`` if it fits, and otherwise as ``l`` or ``L``. Strings that are not valid UTF-8
survive a round trip (surrogateescape).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal

from brokers.embedded.engine.core.amqp.errors import AmqpError, syntax_error
from brokers.text.client_data import ClientData, quote

Table = dict[str, object]

MAX_DEPTH = 128
"""The maximum nesting of tables and arrays, including the outermost.

It is far above what clients use, and low enough for recursive code such as the JSON parser.
"""
MAX_VALUES = 16_384
"""The maximum number of values in a client's table, including nested ones. A value can be as small as one byte."""


class Timestamp(int):
    """An AMQP timestamp: 64-bit Unix time in whole seconds."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"Timestamp({int(self)})"


class Int64(int):
    """An integer that is always encoded as ``l``, for a receiver that requires that type."""

    __slots__ = ()


_U32 = struct.Struct(">I")
_DECIMAL = struct.Struct(">BI")
_TIMESTAMP = ord("T")
_SCALARS: dict[int, struct.Struct] = {
    ord(tag): struct.Struct(">" + code) for tag, code in zip("tbBsuIilLfdT", "?bBhHiIqQfdQ", strict=True)
}


def decode_table(buf: bytes, pos: int, end: int, depth: int = 0) -> tuple[Table, int]:
    """Decode the length-prefixed table at ``pos``, reading no further than ``end``.

    ``depth`` is the number of enclosing tables. Return the table and the offset after it, or raise
    ``AmqpError`` 502 if it is malformed. Lengths are checked before use, so allocations are bounded by the
    input size.
    """
    depth += 1
    pos, stop = _read_span(buf, pos, end, depth, "table")
    table: Table = {}
    while pos < stop:
        key_end = pos + 1 + buf[pos]
        if key_end >= stop:
            raise _overrun_error("field name", pos)
        key = buf[pos + 1 : key_end].decode("utf-8", "surrogateescape")
        table[key], pos = _decode_value(buf, key_end, stop, depth)
    return table, pos


def _read_span(buf: bytes, pos: int, end: int, depth: int, description: str) -> tuple[int, int]:
    if depth > MAX_DEPTH:
        raise syntax_error(f"tables nested deeper than {MAX_DEPTH} levels")
    if pos + 4 > end:
        raise _overrun_error(description, pos)
    start = pos + 4
    stop = start + int.from_bytes(buf[pos:start], "big")
    if stop > end:
        raise _overrun_error(description, pos)
    return start, stop


def _overrun_error(description: str, pos: int) -> AmqpError:
    return syntax_error(f"{description} at octet {pos} is longer than its container")


def _unknown_type_error(kind: int, pos: int) -> AmqpError:
    return syntax_error(f"unknown field type 0x{kind:02x} at octet {pos} of a table")


def _decode_value(buf: bytes, pos: int, end: int, depth: int) -> tuple[object, int]:
    kind = buf[pos]
    pos += 1
    scalar = _SCALARS.get(kind)
    if scalar is not None:
        value_end = pos + scalar.size
        if value_end > end:
            raise _overrun_error("field value", pos)
        value = scalar.unpack_from(buf, pos)[0]
        return (Timestamp(value) if kind == _TIMESTAMP else value), value_end
    decoder = _DECODERS.get(kind)
    if decoder is None:
        raise _unknown_type_error(kind, pos - 1)
    return decoder(buf, pos, end, depth)


def _decode_decimal(buf: bytes, pos: int, end: int, depth: int) -> tuple[object, int]:
    if pos + 5 > end:
        raise _overrun_error("field value", pos)
    scale, value = _DECIMAL.unpack_from(buf, pos)
    return Decimal((0, tuple(int(digit) for digit in str(value)), -scale)), pos + 5


def _decode_string(buf: bytes, pos: int, end: int, depth: int) -> tuple[object, int]:
    start, stop = _read_span(buf, pos, end, 1, "long string")
    return buf[start:stop].decode("utf-8", "surrogateescape"), stop


def _decode_octets(buf: bytes, pos: int, end: int, depth: int) -> tuple[object, int]:
    start, stop = _read_span(buf, pos, end, 1, "octets")
    return bytes(buf[start:stop]), stop


def _decode_array(buf: bytes, pos: int, end: int, depth: int) -> tuple[object, int]:
    pos, stop = _read_span(buf, pos, end, depth + 1, "array")
    values: list[object] = []
    while pos < stop:
        value, pos = _decode_value(buf, pos, stop, depth + 1)
        values.append(value)
    return values, pos


_DECODERS: dict[int, Callable[[bytes, int, int, int], tuple[object, int]]] = {
    ord("D"): _decode_decimal,
    ord("S"): _decode_string,
    ord("A"): _decode_array,
    ord("F"): decode_table,
    ord("V"): lambda buf, pos, end, depth: (None, pos),
    ord("x"): _decode_octets,
}


_SIZED = -1
_TABLE = -2
_ARRAY = -3
_WIDTHS: dict[int, int] = {kind: scalar.size for kind, scalar in _SCALARS.items()} | {
    ord("D"): _DECIMAL.size,
    ord("V"): 0,
    ord("S"): _SIZED,
    ord("x"): _SIZED,
    ord("F"): _TABLE,
    ord("A"): _ARRAY,
}
"""The value size in bytes for each type tag. Negative values mark types with a 32-bit length prefix."""


def check_table(buf: bytes, pos: int, end: int) -> int:
    """Validate a table without decoding it, and return the offset after it.

    Raise ``AmqpError`` 502 if malformed.
    """
    pos, stop = _read_span(buf, pos, end, 1, "table")
    _check_fields(buf, pos, stop, 1, True)
    return stop


def check_value_count(buf: bytes, pos: int, end: int) -> None:
    """Raise ``AmqpError`` 502 if the table at ``pos`` has more than ``MAX_VALUES`` values."""
    if end - pos <= MAX_VALUES:
        return
    spans = [(*_read_span(buf, pos, check_table(buf, pos, end), 1, "table"), True)]
    count = 0
    for pos, stop, has_names in spans:
        while pos < stop:
            tag = pos + (1 + buf[pos] if has_names else 0)
            pos = value_end(buf, tag)
            count += 1
            if count > MAX_VALUES:
                raise syntax_error(f"a table has more than {MAX_VALUES} values, including nested ones")
            if (width := _WIDTHS[buf[tag]]) in (_TABLE, _ARRAY):
                spans.append((tag + 5, pos, width == _TABLE))


def _check_fields(buf: bytes, pos: int, stop: int, depth: int, has_names: bool) -> None:
    if depth > MAX_DEPTH:
        raise syntax_error(f"tables nested deeper than {MAX_DEPTH} levels")
    widths = _WIDTHS
    while pos < stop:
        start = pos
        if has_names:
            pos += 1 + buf[pos]
            if pos >= stop:
                raise _overrun_error("field name", start)
        width = widths.get(buf[pos])
        pos += 1
        if width is None:
            raise _unknown_type_error(buf[pos - 1], pos - 1)
        if width < 0:
            width, kind = int.from_bytes(buf[pos : pos + 4], "big"), width
            pos += 4
            if pos + width > stop:
                raise _overrun_error("field value", start)
            if kind != _SIZED:
                _check_fields(buf, pos, pos + width, depth + 1, kind == _TABLE)
        pos += width
    if pos > stop:
        raise _overrun_error("field value", stop)


def raw_fields(buf: bytes, pos: int) -> Iterator[tuple[bytes, int, int]]:
    """Yield (name, start, end) for each field of the validated table at ``pos``."""
    stop = pos + 4 + int.from_bytes(buf[pos : pos + 4], "big")
    pos += 4
    while pos < stop:
        start = pos
        value = pos + 1 + buf[pos]
        pos = value_end(buf, value)
        yield buf[start + 1 : value], start, pos


def raw_values(buf: bytes, pos: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end), including the type tag, for each value of the validated array at ``pos``."""
    stop = pos + 4 + int.from_bytes(buf[pos : pos + 4], "big")
    pos += 4
    while pos < stop:
        start, pos = pos, value_end(buf, pos)
        yield start, pos


def value_end(buf: bytes, tag_offset: int) -> int:
    """Return the end offset of the value whose type tag is at ``tag_offset``."""
    width = _WIDTHS[buf[tag_offset]]
    pos = tag_offset + 1
    return pos + width if width >= 0 else pos + 4 + int.from_bytes(buf[pos : pos + 4], "big")


def short_string(text: str, errors: str = "surrogateescape") -> bytes:
    """Encode an AMQP short string. Raise ``ValueError`` if it exceeds 255 bytes."""
    raw = text.encode("utf-8", errors)
    if len(raw) > 255:
        raise ValueError(
            quote(
                "{start}... has {size} octets; a short string is limited to 255",
                start=ClientData(repr(text[:40])),
                size=len(raw),
            )
        )
    return bytes((len(raw),)) + raw


def encode_field(name: str, value: object) -> bytes:
    """Encode one table field. Raise ``ValueError`` for an unsupported value."""
    return _encode_table({name: value}, 1)[4:]


def encode_table(table: Mapping[str, object]) -> bytes:
    """Encode a table with its length prefix. Raise ``ValueError`` for an unsupported value."""
    return _encode_table(table, 1)


def _encode_table(table: Mapping[str, object], depth: int) -> bytes:
    if depth > MAX_DEPTH:
        raise ValueError(f"tables nested deeper than {MAX_DEPTH} levels cannot be sent")
    parts: list[bytes] = []
    for key, value in table.items():
        parts += (short_string(key), _encode_value(value, depth))
    content = b"".join(parts)
    return _U32.pack(len(content)) + content


def _encode_value(value: object, depth: int) -> bytes:
    if isinstance(value, str):
        raw = value.encode("utf-8", "surrogateescape")
        return b"S" + _U32.pack(len(raw)) + raw
    if isinstance(value, bool):
        return b"t\x01" if value else b"t\x00"
    if isinstance(value, int):
        return _encode_int(value)
    if value is None:
        return b"V"
    if isinstance(value, float):
        return b"d" + _SCALARS[ord("d")].pack(value)
    if isinstance(value, bytes | bytearray | memoryview):
        raw = bytes(value)
        return b"x" + _U32.pack(len(raw)) + raw
    if isinstance(value, Mapping):
        return b"F" + _encode_table(value, depth + 1)
    if isinstance(value, list | tuple):
        if depth >= MAX_DEPTH:
            raise ValueError(f"tables nested deeper than {MAX_DEPTH} levels cannot be sent")
        content = b"".join([_encode_value(item, depth + 1) for item in value])
        return b"A" + _U32.pack(len(content)) + content
    if isinstance(value, Decimal):
        return _encode_decimal(value)
    raise ValueError(f"a field table cannot hold a value of type {type(value).__name__}")


def _encode_int(value: int) -> bytes:
    if isinstance(value, Timestamp):
        tag = b"T"
    elif -(2**31) <= value < 2**31 and not isinstance(value, Int64):
        tag = b"I"
    elif -(2**63) <= value < 2**63:
        tag = b"l"
    else:
        tag = b"L"
    try:
        raw = _SCALARS[tag[0]].pack(value)
    except struct.error as exc:
        raise ValueError("an integer does not fit into 64 bits") from exc
    return tag + raw


def _encode_decimal(value: Decimal) -> bytes:
    sign, digits, exponent = value.as_tuple()
    number = int("".join(map(str, digits)) or "0")
    if isinstance(exponent, int) and 0 < exponent <= 10:
        number = number * 10**exponent
        exponent = 0
    if sign or not isinstance(exponent, int) or not -255 <= exponent <= 0 or number >= 2**32:
        raise ValueError("a number is not a valid AMQP decimal: 32 bits unsigned, up to 255 places")
    return b"D" + _DECIMAL.pack(-exponent, number)
