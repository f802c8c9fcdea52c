"""Dead-letter headers and cycle detection.

The ``x-death`` header is an array with one table per (queue, reason), most recent first. Dead-lettering from
the same queue for the same reason increments ``count`` (https://www.rabbitmq.com/docs/dlx#effects). The rest
of the message is preserved byte for byte.

Clients may republish a message with its headers. Its earlier deaths then still count, but are ignored for
cycle detection. They are distinguished by field order, which clients ignore: ``count`` is normally the first
field, and is moved to the end on republish (see ``mark_republished``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from struct import Struct

from brokers.embedded.engine.core.amqp.constants import CLASS_BASIC
from brokers.embedded.engine.core.amqp.properties import (
    EXPIRATION,
    HEADER,
    HEADERS,
    REPLY_TO,
    decode_properties,
    property_offset,
)
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import (
    Timestamp,
    decode_table,
    encode_field,
    raw_fields,
    raw_values,
    short_string,
    value_end,
)
from brokers.embedded.engine.core.queue.entries import SettleOutcome

REASONS: Mapping[SettleOutcome, str] = {
    SettleOutcome.REJECT: "rejected",
    SettleOutcome.EXPIRE: "expired",
    SettleOutcome.DROP: "maxlen",
    SettleOutcome.LIMIT: "delivery_limit",
}
"""The ``x-death`` reason for each outcome that dead-letters a message."""

X_DEATH = "x-death"
ENCODED_X_DEATH = b"\x07x-death"
MAX_COUNT = 2**63 - 1
"""Counts saturate at this value, the largest signed 64-bit integer."""

_BEFORE_HEADERS = (0x8000, 0x4000)
"""The flags of the short-string properties that precede the headers table."""
_CHANGED_HEADERS = frozenset(
    {"CC"}
    | {
        f"x-{ordinal}-death-{name}"
        for ordinal in ("first", "last")
        for name in ("reason", "queue", "exchange")
    }
)
_INT64 = Struct(">q")
_size = Struct(">I")


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead letter ready to publish. ``keys`` holds its routing key followed by its CC keys.

    ``deaths`` lists (queue, reason) since a client last published the message, most recent first.
    """

    route: bytes
    header: bytes
    keys: tuple[str, ...]
    deaths: tuple[tuple[str, str], ...]


def encode_long_field(name: str, value: int) -> bytes:
    """Encode a table field as a 64-bit integer, which is the type that statically typed clients cast it to."""
    raw = name.encode()
    return bytes((len(raw),)) + raw + b"l" + _INT64.pack(value)


def rewrite_header(
    header: bytes,
    fields: Mapping[str, bytes],
    drop: frozenset[str] = frozenset(),
    *,
    expires: bool = True,
    reply_to: str | None = None,
) -> bytes:
    """Return a copy of a valid content header with ``fields`` added and the headers in ``drop`` removed.

    ``fields`` maps names to encoded fields, which replace headers of the same name. If ``expires`` is false,
    the ``expiration`` property is removed. ``reply_to`` replaces an existing ``reply_to`` property.
    """
    if reply_to is not None and (offset := property_offset(header, REPLY_TO)) is not None:
        header = header[:offset] + short_string(reply_to) + header[offset + 1 + header[offset] :]
    _, _, body_size, flags = HEADER.unpack_from(header)
    if not expires and (offset := property_offset(header, EXPIRATION)) is not None:
        header = header[:offset] + header[offset + 1 + header[offset] :]
        flags &= ~EXPIRATION
    start, end = _table_span(header, flags)
    table = header[start + 4 : end]
    for name in (*fields, *drop):
        if table and table.find(name.encode()) >= 0:  # Searching the table is much faster than parsing it.
            removed_keys = {removed.encode() for removed in (*fields, *drop)}
            table = b"".join(
                [header[low:high] for key, low, high in raw_fields(header, start) if key not in removed_keys]
            )
            break
    table += b"".join(fields.values())
    if table or end > start:
        table = _size.pack(len(table)) + table
        flags |= HEADERS
    return HEADER.pack(CLASS_BASIC, 0, body_size, flags) + header[HEADER.size : start] + table + header[end:]


def _table_span(header: bytes, flags: int) -> tuple[int, int]:
    """Return the (start, end) offsets of the headers table with its length. They are equal if it is absent."""
    start = HEADER.size
    for flag in _BEFORE_HEADERS:
        if flags & flag:
            start += 1 + header[start]
    return start, start + 4 + _size.unpack_from(header, start)[0] if flags & HEADERS else start


def with_delivery_count(header: bytes, count: int) -> bytes:
    """Return ``header`` with ``x-delivery-count`` set to the number of earlier deliveries."""
    return rewrite_header(header, {"x-delivery-count": encode_long_field("x-delivery-count", count)})


def mark_republished(header: bytes) -> bytes:
    """Return a validated ``header`` with its ``x-death`` entries excluded from cycle detection."""
    if b"x-death" not in header:
        return header
    result = bytearray(header)
    for start, end in array_values(header, X_DEATH.encode()):
        if header[start] == ord("F"):
            fields = sorted(raw_fields(header, start + 1), key=lambda field: field[0] == b"count")
            result[start + 5 : end] = b"".join([header[low:high] for _, low, high in fields])
    return bytes(result)


def death_fields_span(header: bytes) -> tuple[int, int]:
    """Return the (start, end) offsets of ``x-death`` and all later headers. They are equal if it is absent."""
    start, end = _table_span(header, HEADER.unpack_from(header)[3])
    start += 4
    while start < end and not header.startswith(ENCODED_X_DEATH, start):
        start = value_end(header, start + 1 + header[start])
    return min(start, end), end


def replace_last_fields(header: bytes, start: int, end: int, fields: bytes) -> bytes:
    """Replace the headers from the offset ``start`` to the ``end`` of the table with the encoded ``fields``."""
    table = _table_span(header, HEADER.unpack_from(header)[3])[0]
    size = _size.pack(start - table - 4 + len(fields))
    return b"".join((header[:table], size, header[table + 4 : start], fields, header[end:]))


def strip_deaths(header: bytes) -> bytes:
    """Return the part of a content header that a message shares with its dead letters."""
    # The constant field makes a missing table equal to an empty one.
    return rewrite_header(header, {X_DEATH: ENCODED_X_DEATH + b"V"}, _CHANGED_HEADERS, expires=False)


def has_died_in(header: bytes, queue: str) -> bool:
    """Return whether any entry of ``x-death`` names ``queue``."""
    field = encode_field("queue", queue)
    return field in header and any(
        field in header[start:end] for start, end in array_values(header, X_DEATH.encode())
    )


def build_dead_letter(
    route: bytes,
    header: bytes,
    *,
    queue: str,
    reason: str,
    seconds: int,
    exchange: str,
    key: str | None,
) -> DeadLetter:
    """Build the dead letter for a message that left ``queue`` at Unix time ``seconds``.

    It is routed to ``exchange`` with ``key``, or with its original keys if ``key`` is None. An explicit
    ``key`` removes the CC header. The ``expiration`` property is moved to ``original-expiration``, so that
    the message does not expire again.
    """
    properties = decode_properties(header)
    headers = properties.headers or {}
    original_exchange, original_key = split_route(route)
    cc_keys = _cc_keys(headers)
    death = {
        "reason": encode_field("reason", reason),
        "queue": encode_field("queue", queue),
        "time": encode_field("time", Timestamp(seconds)),
        "exchange": encode_field("exchange", original_exchange),
        "routing-keys": encode_field("routing-keys", [original_key, *cc_keys]),
    }
    if properties.expiration is not None:
        death["original-expiration"] = encode_field("original-expiration", properties.expiration)
    history = _DeathHistory(header)
    fields = {X_DEATH: history.encode_with(queue, reason, death)}
    for ordinal in ("first", "last"):
        if ordinal == "last" or not history.known:
            for name, value in (("reason", reason), ("queue", queue), ("exchange", original_exchange)):
                field = f"x-{ordinal}-death-{name}"
                fields[field] = encode_field(field, value)
    drop = frozenset() if key is None else frozenset({"CC"})
    target = original_key if key is None else key
    return DeadLetter(
        join_route(exchange, target),
        rewrite_header(header, fields, drop, expires=False),
        (target, *cc_keys) if key is None else (target,),
        ((queue, reason), *(death for death in history.recent if death != (queue, reason))),
    )


def is_cycle(queue: str, deaths: tuple[tuple[str, str], ...]) -> bool:
    """Return whether routing to ``queue`` would form a dead-letter cycle with no rejection in it."""
    for index, (name, _) in enumerate(deaths):
        if name == queue:
            return all(reason != "rejected" for _, reason in deaths[: index + 1])
    return False


def _cc_keys(headers: Mapping[str, object]) -> list[str]:
    cc_keys = headers.get("CC")
    return [key for key in cc_keys if isinstance(key, str)] if isinstance(cc_keys, list) else []


class _DeathHistory:
    """The parsed ``x-death`` header of a message. As in RabbitMQ, malformed entries are dropped."""

    def __init__(self, header: bytes) -> None:
        self._entries: dict[tuple[str, str], tuple[int, bytes]] = {}
        """Maps (queue, reason) to the count and the encoded table."""
        self.recent: list[tuple[str, str]] = []
        """The deaths since a client last published the message."""
        for start, end in array_values(header, X_DEATH.encode()):
            if header[start] == ord("F"):
                raw = header[start:end]
                table, _ = decode_table(raw, 1, len(raw))
                queue, reason, count = (table.get(name) for name in ("queue", "reason", "count"))
                if isinstance(queue, str) and isinstance(reason, str) and isinstance(count, int):
                    self._entries.setdefault((queue, reason), (count, raw))
                    if next(iter(table)) == "count":
                        self.recent.append((queue, reason))
        self.known = tuple(self._entries)

    def encode_with(self, queue: str, reason: str, death: Mapping[str, bytes]) -> bytes:
        """Return the encoded ``x-death`` field with one more death added."""
        existing = self._entries.pop((queue, reason), None)
        if existing is None:
            latest = _encode_death(1, death.values())
        else:
            count, raw = existing
            retained = [raw[low:high] for name, low, high in raw_fields(raw, 1) if name != b"count"]
            latest = _encode_death(min(count, MAX_COUNT - 1) + 1, retained)
        content = b"".join((latest, *(raw for _, raw in self._entries.values())))
        return b"\x07x-deathA" + _size.pack(len(content)) + content


def array_values(header: bytes, array_name: bytes) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) offsets of each value in an array header, if the header exists."""
    offset = property_offset(header, HEADERS)
    for name, start, _ in () if offset is None else raw_fields(header, offset):
        value = start + 1 + len(name)
        if name == array_name and header[value] == ord("A"):
            yield from raw_values(header, value + 1)


def _encode_death(count: int, fields: Iterable[bytes]) -> bytes:
    content = b"".join((encode_long_field("count", count), *fields))
    return b"F" + _size.pack(len(content)) + content
