"""Hypothesis strategies for client input: boundary values of every AMQP field type.

The strategies cover every argument, header and property that the broker reads. A value is in wire format,
starting with its type tag, so the broker decodes it as it would a client's. For a client library that takes
the tag and payload separately, pass ``value[:1]`` and ``value[1:]``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Any

from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.constants import CLASS_BASIC
from brokers.embedded.engine.core.amqp.properties import HEADER, PROPERTIES
from brokers.embedded.engine.core.amqp.table import decode_table, encode_field

Fields = Mapping[bytes, bytes]
"""The names and encoded values of a field table."""

NUMBERS = (
    0,
    1,
    2,
    3,
    20,
    1000,
    *(2**bits + by for bits in (7, 8, 15, 16, 31, 32, 53, 63, 64) for by in (-1, 0, 1)),
)
_INTEGERS = dict(zip("bBsuIilLT", "bBhHiIqQQ", strict=True))
_FLOATS = ("0", "-0.0", "1", "1.5", "-1", "1e10", "3e38", "nan", "inf", "-inf")
TEXTS = (
    "",
    "0",
    "-1",
    "+5",
    " 7",
    "5.0",
    "1e3",
    "0x10",
    "1_000",
    "²",
    "٣",
    "true",
    "null",
    "NaN",
    "1,2",
    "0,0",
    "²,0",
    "9" * 20,
    "9" * 5000,
    "1," * 400 + "1",
    "é" * 127,
    "k" * 255,
    "k" * 256,
    "é" * 128,
    "k" * 300,
    "$table",
    "{}",
    "line\r\nend",
    "\0",
    "*.#",
    "#.#.#.#.*",
)
_OCTETS = (*(text.encode() for text in TEXTS), b"\xff", b"\xed\xb3\xbf", b"a\xc3", b"\xff" * 255)
DEPTHS = (2, 15, 16, 17, 30, 32, 100)


def long_string(octets: bytes, tag: bytes = b"S") -> bytes:
    """Encode a length-prefixed value: string (``S``), bytes (``x``), array (``A``) or table (``F``)."""
    return tag + len(octets).to_bytes(4, "big") + octets


def field(name: bytes, value: bytes) -> bytes:
    """Encode one table field."""
    return bytes((len(name),)) + name + value


def table(fields: Fields) -> bytes:
    """Encode a field table with its length prefix."""
    return long_string(b"".join(field(name, value) for name, value in fields.items()), b"")


def read(fields: Fields) -> dict[str, Any]:
    """Decode the fields as the broker does."""
    raw = table(fields)
    return decode_table(raw, 0, len(raw))[0]


def encode_value(value: object) -> bytes:
    """Encode a Python value as the broker does."""
    return encode_field("", value)[1:]


def nested(depth: int, wrap: Iterable[bytes] = (b"F",)) -> bytes:
    """Encode a value nested ``depth`` levels deep, cycling through the container tags in ``wrap``."""
    value = b"V"
    tags = list(wrap)
    for level in range(depth):
        tag = tags[level % len(tags)]
        value = long_string(field(b"d", value) if tag == b"F" else value, tag)
    return value


def _is_in_range(layout: Struct, number: int) -> bool:
    bits = 8 * layout.size
    return (
        -(2 ** (bits - 1)) <= number < 2 ** (bits - 1)
        if layout.format[1].islower()
        else 0 <= number < 2**bits
    )


integers = st.sampled_from(
    [
        tag.encode() + layout.pack(number)
        for tag, layout in ((tag, Struct(f">{code}")) for tag, code in _INTEGERS.items())
        for number in (*NUMBERS, *(-number for number in NUMBERS))
        if _is_in_range(layout, number)
    ]
)
floats = st.sampled_from(
    [tag.encode() + Struct(f">{tag}").pack(float(number)) for tag in "fd" for number in _FLOATS]
)
decimals = st.builds(
    lambda places, number: b"D" + bytes((places,)) + number.to_bytes(4, "big"),
    st.sampled_from((0, 1, 2, 255)),
    st.sampled_from((0, 1, 1000, 2**31, 2**32 - 1)),
)
strings = st.builds(long_string, st.sampled_from(_OCTETS), st.sampled_from((b"S", b"S", b"S", b"x")))
deep = st.builds(nested, st.sampled_from(DEPTHS), st.sampled_from(((b"F",), (b"A",), (b"F", b"A"))))
scalars = st.one_of(strings, integers, floats, decimals, st.sampled_from((b"V", b"t\0", b"t\1", b"t\2")))
names = st.sampled_from((b"", b"n", b"x-note", b"$table", b"$bytes", b"$float", b"\xff", b"k" * 255))
values = st.recursive(
    scalars | deep,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3).map(lambda items: long_string(b"".join(items), b"A")),
        st.dictionaries(names, inner, max_size=3).map(lambda fields: b"F" + table(fields)),
    ),
    max_leaves=6,
)
"""Any field table value."""


def _plausible(*choices: object) -> st.SearchStrategy[bytes]:
    return st.sampled_from([encode_value(choice) for choice in choices])


_LIMIT_VALUES = (0, 1, 2, 100, 2**31 - 1, 2**31, 2**63 - 1)
_DURATIONS_MS = (0, 1, 1000, 315_360_000_000, 315_360_000_001)
QUEUE_ARGUMENTS: Mapping[bytes, st.SearchStrategy[bytes]] = {
    b"x-queue-type": _plausible("classic", "quorum", "stream"),
    b"x-message-ttl": _plausible(*_DURATIONS_MS),
    b"x-expires": _plausible(*_DURATIONS_MS),
    b"x-max-length": _plausible(*_LIMIT_VALUES),
    b"x-max-length-bytes": _plausible(*_LIMIT_VALUES),
    b"x-max-in-memory-length": _plausible(*_LIMIT_VALUES),
    b"x-max-in-memory-bytes": _plausible(*_LIMIT_VALUES),
    b"x-overflow": _plausible("drop-head", "reject-publish", "reject-publish-dlx"),
    b"x-dead-letter-exchange": _plausible("", "dlx", "amq.headers"),
    b"x-dead-letter-routing-key": _plausible("dead", "k" * 255, "k" * 256),
    b"x-dead-letter-strategy": _plausible("at-most-once", "at-least-once"),
    b"x-delivery-limit": _plausible(-1, *_LIMIT_VALUES),
    b"x-retry-attempts": _plausible(*_LIMIT_VALUES),
    b"x-retry-backoff": _plausible("0", "1,2", "9" * 12, "9" * 20, "²"),
    b"x-group-header": _plausible("", "g", "k" * 255, "k" * 256),
    b"x-max-priority": _plausible(0, 1, 10, 255, 256),
    b"x-single-active-consumer": _plausible(True, False),
    b"x-message-deduplication": _plausible(True, False),
    b"x-cache-size": _plausible(*_LIMIT_VALUES),
    b"x-cache-ttl": _plausible(*_LIMIT_VALUES),
    b"x-consumer-timeout": _plausible(*_LIMIT_VALUES),
    b"x-retention-bytes": _plausible(*_LIMIT_VALUES),
    b"x-retention-ms": _plausible(*_LIMIT_VALUES),
    b"x-quorum-initial-group-size": _plausible(*_LIMIT_VALUES),
    b"x-queue-leader-locator": _plausible("client-local", "balanced"),
    b"x-queue-master-locator": _plausible("client-local", "min-masters"),
    b"x-queue-mode": _plausible("default", "lazy"),
    b"x-queue-version": _plausible(1, 2),
    b"x-max-age": _plausible("1h", "9" * 20 + "Y"),
    b"x-name-prefix": _plausible("mine", "k" * 65),
}
"""The ``queue.declare`` arguments that the broker recognizes, each with plausible values."""
EXCHANGE_ARGUMENTS: Mapping[bytes, st.SearchStrategy[bytes]] = {
    b"alternate-exchange": _plausible("", "amq.fanout", "k" * 300),
    b"x-delayed-type": _plausible("direct", "topic", "headers", "x-consistent-hash"),
    b"hash-header": _plausible("n", "x-death"),
    b"hash-property": _plausible("correlation_id", "message_id", "timestamp", "__class__"),
    b"x-message-deduplication": _plausible(True),
    b"x-cache-size": _plausible(*_LIMIT_VALUES),
    b"x-cache-ttl": _plausible(*_LIMIT_VALUES),
}
BINDING_ARGUMENTS: Mapping[bytes, st.SearchStrategy[bytes]] = {
    b"x-match": _plausible("all", "any", "all-with-x", "any-with-x"),
    b"n": values,
    b"x-death": values,
}
CONSUMER_ARGUMENTS: Mapping[bytes, st.SearchStrategy[bytes]] = {
    b"x-priority": _plausible(0, 5, -5, 2**31, 2**63 - 1),
    b"x-consumer-timeout": _plausible(*_LIMIT_VALUES),
    b"x-stream-offset": _plausible("first", "last", "next", "1h", 0, 2**63 - 1),
    b"x-cancel-on-ha-failover": _plausible(True),
}
_routing_keys = st.lists(strings | values, max_size=3).map(lambda keys: long_string(b"".join(keys), b"A"))
_death = st.dictionaries(
    st.sampled_from(
        (b"count", b"queue", b"reason", b"exchange", b"routing-keys", b"time", b"original-expiration")
    ),
    _plausible("q", "rejected", "expired", "dlx", 1, 2**63 - 1, -5) | _routing_keys | values,
    max_size=7,
)
_deaths = st.lists(_death.map(lambda fields: b"F" + table(fields)) | values, max_size=4)
HEADERS: Mapping[bytes, st.SearchStrategy[bytes]] = {
    b"x-death": _deaths.map(lambda deaths: long_string(b"".join(deaths), b"A")),
    b"x-first-death-queue": strings,
    b"x-last-death-reason": strings,
    b"x-delivery-count": integers,
    b"x-delay": _plausible(0, 1, 1000, -1, 2**32 - 1, 2**32, 2**63 - 1, "5", 5.0, float("inf")),
    b"CC": _routing_keys,
    b"BCC": _routing_keys,
    b"x-deduplication-header": strings | integers,
    b"x-cache-ttl": _plausible(*_LIMIT_VALUES, "5"),
    b"x-stream-offset": integers,
    b"x-restored-from": strings,
    b"x-replayed-from": values,
    b"x-redriven-from": strings,
    b"x-redrive-id": strings,
    b"x-exception-message": strings,
    b"n": values,
}
"""Message headers that the broker reads or writes."""


def tables_of(
    known: Mapping[bytes, st.SearchStrategy[bytes]], max_fields: int = 6
) -> st.SearchStrategy[dict[bytes, bytes]]:
    """Generate tables of ``known`` fields, mostly with plausible values, mixed with unknown fields."""
    plausible = st.sampled_from(sorted(known)).flatmap(lambda name: st.tuples(st.just(name), known[name]))
    mistyped = st.tuples(st.sampled_from(sorted(known)), values)
    return st.lists(
        st.one_of(plausible, plausible, mistyped, st.tuples(names, values)), max_size=max_fields
    ).map(dict)


queue_arguments = tables_of(QUEUE_ARGUMENTS)
exchange_arguments = tables_of(EXCHANGE_ARGUMENTS, 4)
binding_arguments = tables_of(BINDING_ARGUMENTS, 3)
consumer_arguments = tables_of(CONSUMER_ARGUMENTS, 3)
message_headers = tables_of(HEADERS)

_short_strings = st.sampled_from([octets[:255] for octets in _OCTETS])
_properties = {
    name: {
        -1: message_headers.map(table),
        0: _short_strings.map(lambda octets: bytes((len(octets),)) + octets),
        1: st.sampled_from([bytes((number,)) for number in (0, 1, 2, 5, 9, 10, 128, 255)]),
        8: st.sampled_from([number.to_bytes(8, "big") for number in (0, 1, 2**31, 2**53, 2**63, 2**64 - 1)]),
    }[width]
    for _, name, width in PROPERTIES
}
_properties["expiration"] = st.one_of(
    st.sampled_from([bytes((len(text),)) + text for text in (b"0", b"1", b"1000", b"315360000000")]),
    _properties["expiration"],
)


def content_header(properties: Mapping[str, bytes], body_size: int = 0) -> bytes:
    """Return the payload of a content header frame. ``properties`` must already be encoded."""
    flags = sum(flag for flag, name, _ in PROPERTIES if name in properties)
    parts = [properties[name] for _, name, _ in PROPERTIES if name in properties]
    return HEADER.pack(CLASS_BASIC, 0, body_size, flags) + b"".join(parts)


properties = st.fixed_dictionaries(
    {}, optional={name: strategy for name, strategy in _properties.items() if name != "user_id"}
)
"""Encoded message properties by name. Omits ``user_id``, which must match the authenticated user."""
content_headers = properties.map(content_header)
