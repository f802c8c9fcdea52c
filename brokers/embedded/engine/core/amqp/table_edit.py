"""Encodes an edited field table with the wire types of the original.

Decoding a table loses the width of integers and floats. Consumers in statically typed languages depend on it: a
Java client that casts a header to ``Long`` fails on an ``Integer``.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from brokers.embedded.engine.core.amqp.table import (
    decode_table,
    encode_field,
    raw_fields,
    raw_values,
    short_string,
)

_INTEGER_FORMATS: Final = dict(zip(b"bBsuIilL", "bBhHiIqQ", strict=True))
_FLOAT_FORMATS: Final = dict(zip(b"fd", "fd", strict=True))


def encode_edited_table(table: Mapping[str, object], original: bytes) -> bytes:
    """Encode ``table``, which is an edit of the encoded table at the start of ``original``.

    Fields keep their order, unchanged values keep their bytes, and a changed number keeps its type if it fits.
    Raises ``ValueError`` for a value that a table cannot hold.
    """
    old_values = {
        name.decode("utf-8", "surrogateescape"): original[start + 1 + len(name) : end]
        for name, start, end in raw_fields(original, 0)
    }
    fields = [
        short_string(name) + _encode_edited(table[name], old)
        for name, old in old_values.items()
        if name in table
    ]
    fields += [encode_field(name, value) for name, value in table.items() if name not in old_values]
    return _with_length(b"".join(fields))


def _encode_edited(value: object, old: bytes) -> bytes:
    """Encode ``value`` in place of ``old``, an encoded value that starts with its type tag."""
    tag = old[:1]
    encoded = _encode_value(value)
    field = _with_length(b"\0" + old)
    if encoded == _encode_value(decode_table(field, 0, len(field))[0][""]):
        return old
    if tag == b"F" and isinstance(value, Mapping):
        return tag + encode_edited_table(value, old[1:])
    if tag == b"A" and isinstance(value, list):
        old_items = [old[start:end] for start, end in raw_values(old, 1)]
        items = [
            *map(_encode_edited, value, old_items, strict=False),
            *map(_encode_value, value[len(old_items) :]),
        ]
        return tag + _with_length(b"".join(items))
    if type(value) is int and old[0] in _INTEGER_FORMATS:
        with suppress(struct.error):  # a value that does not fit gets the default type
            return tag + struct.pack(f">{_INTEGER_FORMATS[old[0]]}", value)
    if type(value) in (int, float) and old[0] in _FLOAT_FORMATS:
        with suppress(OverflowError):
            return tag + struct.pack(f">{_FLOAT_FORMATS[old[0]]}", value)
    return encoded


def _encode_value(value: object) -> bytes:
    return encode_field("", value)[1:]


def _with_length(content: bytes) -> bytes:
    return len(content).to_bytes(4, "big") + content
