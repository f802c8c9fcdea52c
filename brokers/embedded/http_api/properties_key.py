"""The ``properties_key`` that identifies a binding among those with the same source and destination.

Tools such as Terraform store it in their state, so it must equal RabbitMQ's. It consists of the routing key and a
hash of the arguments, for which RabbitMQ uses ``erlang:phash2/2``. Erlang guarantees that this function never
changes. It is based on Bob Jenkins' public domain hash *lookup2*.
"""

from __future__ import annotations

import struct
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from decimal import Decimal
from typing import Final
from urllib.parse import quote_plus, unquote_plus

from brokers.embedded.engine.core.messages.table_values import type_name

_MASK: Final = 0xFFFF_FFFF
_GOLDEN_RATIO: Final = 0x9E37_79B9
# The seed of each Erlang type is a multiple of the golden ratio.
_SMALL_INT, _NIL, _ATOM, _TUPLE, _NEGATIVE_INT, _POSITIVE_INT, _FLOAT, _BINARY = (
    factor * _GOLDEN_RATIO & _MASK for factor in (1, 2, 3, 9, 10, 11, 12, 13)
)
_SMALL_INT_LIMIT: Final = 2**27
_NIL_TAG: Final = 2


class _Atom(str):
    """An Erlang atom. The other terms are represented by bytes, numbers, tuples and lists."""

    __slots__ = ()


def properties_key(routing_key: str, arguments: Mapping[str, object]) -> str:
    """Return RabbitMQ's URL identifier of a binding: the routing key and a hash of the decoded ``arguments``."""
    key = _quote(routing_key)
    if not arguments:
        return key or "~"
    digest = _hash_term(_table_term(arguments), 0).to_bytes(4, "big")
    return f"{key}~{urlsafe_b64encode(digest).decode().rstrip('=')}"


def normalize_key(key: str) -> str:
    """Return a key from a request as ``properties_key`` encodes it. Clients often leave ``#`` unencoded."""
    return "~".join(_quote(unquote_plus(part, errors="surrogateescape")) for part in key.split("~"))


def _quote(text: str) -> str:
    return quote_plus(_encode(text)).replace("~", "%7E")


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _table_term(table: Mapping[str, object]) -> list[object]:
    return [(_encode(key), *_typed_term(table[key])) for key in sorted(table, key=_encode)]


def _typed_term(value: object) -> tuple[_Atom, object]:
    """Return RabbitMQ's type and term for a table value. Integers are ``long``, as when they come from JSON."""
    name = type_name(value)
    term = value
    match value:
        case None:
            term = _Atom("undefined")
        case bool():
            term = _Atom("true" if value else "false")
        case str():
            term = _encode(value)
        case Decimal():
            term = _encode(str(value))
        case Mapping():
            term = _table_term(value)
        case list():
            term = [_typed_term(item) for item in value]
    return _Atom("long" if name == "signedint" else name), term


def _hash_term(term: object, state: int) -> int:
    """Mix an Erlang ``term`` (a non-empty list or part of one) into the hash ``state``, and return the result."""
    match term:
        case _Atom():
            return _mix(_ATOM + _hash_atom(term), _ATOM, state)[2]
        case bytes():
            seed = _BINARY + state & _MASK
            return _hash_bytes(term, seed) if term else seed
        case int():
            return _hash_int(term, state)
        case float():
            high, low = struct.unpack(">II", struct.pack(">d", term or 0.0))
            return _mix(_FLOAT + high, _FLOAT + low, state)[2]
        case tuple():
            state = _mix(_TUPLE + len(term), _TUPLE, state)[2]
            for item in term:
                state = _hash_term(item, state)
            return state
        case list():
            for item in term:
                state = _hash_term(item, state)
            return _mix(_NIL + _NIL_TAG, _NIL, state)[2]
    raise TypeError(f"{term!r} does not represent an Erlang term")


def _hash_int(number: int, state: int) -> int:
    if not -_SMALL_INT_LIMIT <= number < _SMALL_INT_LIMIT:
        seed = _NEGATIVE_INT if number < 0 else _POSITIVE_INT
        high, low = divmod(abs(number), 2**32)
        return _mix(seed + low, seed + high, state)[2]
    if number < 0:
        state = _mix(_SMALL_INT - number, _SMALL_INT, state)[2]
    return _mix(_SMALL_INT + number, _SMALL_INT, state)[2]


def _hash_atom(name: str) -> int:
    """Return the PJW hash of an atom's name."""
    state = 0
    for byte in name.encode():
        state = (state << 4) + byte
        overflow = state & 0xF000_0000
        state ^= overflow >> 24 | overflow
    return state


def _hash_bytes(data: bytes, seed: int) -> int:
    """Return the lookup2 hash of ``data``."""
    a = _GOLDEN_RATIO
    b = _GOLDEN_RATIO
    c = seed
    blocks_end = len(data) - len(data) % 12
    for x, y, z in struct.iter_unpack("<III", data[:blocks_end]):
        a, b, c = _mix(a + x, b + y, c + z)
    x, y, z = struct.unpack("<III", data[blocks_end:].ljust(12, b"\0"))
    return _mix(a + x, b + y, c + (z << 8) + len(data))[2]


def _mix(a: int, b: int, c: int) -> tuple[int, int, int]:
    """Run the mixing step of the lookup2 hash on three 32-bit integers."""
    a = a & _MASK
    b = b & _MASK
    c = c & _MASK
    for first, second, third in ((13, 8, 13), (12, 16, 5), (3, 10, 15)):
        a = ((a - b - c) ^ (c >> first)) & _MASK
        b = ((b - c - a) ^ (a << second)) & _MASK
        c = ((c - a - b) ^ (b >> third)) & _MASK
    return a, b, c
