"""Collects the messages that a scan selects. A sink is copied to the reader and back, so its size is bounded."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import ClassVar, Final, NamedTuple

from brokers.embedded.engine.control.dead_letter_causes import (
    Cause,
    OriginKey,
    cause_details,
    cause_from_headers,
    classify,
    find_last_death,
)
from brokers.embedded.engine.control.message_codec import decoded_message_to_json, wire_headers_of
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.core.amqp.properties import (
    DELIVERY_MODE,
    EXPIRATION,
    BasicProperties,
    decode_properties,
    decode_selected_headers,
    property_offset,
)
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.dead_lettering import has_died_in, strip_deaths
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADER
from brokers.embedded.engine.core.queue.priorities import PRIORITY_FLAG

MAX_SINK_BYTES: Final = 4 << 20
"""The last message may exceed this."""
MAX_SUMMARY_ROUTES: Final = 1000
MAX_BLOCK_CAUSES: Final = 255
"""A label is one byte, and 0 means no message."""
DIGEST_BYTES: Final = 7
_PERSISTENT: Final = 2
_DEDUPLICATION_HEADER: Final = DEDUPLICATION_HEADER.encode()


class StoredMessage(NamedTuple):
    """A message that a queue holds or retains. ``stamp`` is its publish time in Unix milliseconds."""

    position: int
    stamp: int
    route: bytes
    header: bytes
    body: bytes


@dataclass
class Sink:
    """Counts up to ``limit`` messages."""

    decodes: ClassVar[bool] = False
    """True if adding one message can take long."""
    limit: int = 1 << 62
    count: int = 0
    is_full: bool = False

    def add(self, message: StoredMessage) -> None:
        self.count += 1
        self.is_full = self.count >= self.limit


@dataclass
class MessageBatch(Sink):
    messages: list[StoredMessage] = field(default_factory=list)
    size_bytes: int = 0

    def add(self, message: StoredMessage) -> None:
        super().add(message)
        self.messages.append(message)
        self.size_bytes += len(message.header) + len(message.body)
        self.is_full |= self.size_bytes >= MAX_SINK_BYTES


@dataclass
class Totals(Sink):
    """The statistics from which a plan predicts the effect of republishing the messages."""

    body_bytes: int = 0
    origin_key: OriginKey | None = None
    has_one_key: bool = False
    """True if all messages are known to have the key of the first one."""
    counts: Counter[str] = field(default_factory=Counter)
    sizes: Counter[str] = field(default_factory=Counter)
    """The number of messages, and their body bytes, by routing key or else by ``origin_key``."""
    priorities: set[int] = field(default_factory=set)
    has_deduplication_header: bool = False
    persistent: int = 0
    without_expiration: int = 0

    def add(self, message: StoredMessage) -> None:
        super().add(message)
        _, _, route, header, body = message
        self.body_bytes += len(body)
        key = next(iter(self.counts)) if self.has_one_key and self.counts else self._find_key(route, header)
        if key in self.counts or len(self.counts) < MAX_SUMMARY_ROUTES:
            self.counts[key] += 1
            self.sizes[key] += len(body)
        offset = property_offset(header, DELIVERY_MODE)
        if offset is not None and header[offset] == _PERSISTENT:
            self.persistent += 1
        if property_offset(header, EXPIRATION) is None:
            self.without_expiration += 1
        offset = property_offset(header, PRIORITY_FLAG)
        self.priorities.add(0 if offset is None else header[offset])
        self.has_deduplication_header |= _DEDUPLICATION_HEADER in header

    def _find_key(self, route: bytes, header: bytes) -> str:
        death = None if self.origin_key is None else find_last_death(header)
        if self.origin_key == "queue":
            return "" if death is None else death.queue
        return split_route(route)[1] if death is None else death.routing_key


@dataclass
class Digests(Sink):
    """Hashes each message so that it equals its dead letters. See ``DigestMessages``."""

    decodes: ClassVar[bool] = True
    died_in: str = ""
    positions: list[int] = field(default_factory=list)
    digests: list[int] = field(default_factory=list)

    def add(self, message: StoredMessage) -> None:
        if self.died_in and not has_died_in(message.header, self.died_in):
            return
        super().add(message)
        digest = blake2b(strip_deaths(message.header), digest_size=DIGEST_BYTES)
        digest.update(message.body)
        self.positions.append(message.position)
        self.digests.append(int.from_bytes(digest.digest()))


@dataclass
class Rows(Totals):
    """Converts the messages for the control API, except for their states, which only the node knows."""

    decodes: ClassVar[bool] = True
    max_body_bytes: int = 0
    has_wire_headers: bool = False
    only_headers: tuple[str, ...] | None = None
    rows: list[Message] = field(default_factory=list)
    size_bytes: int = 0

    def add(self, message: StoredMessage) -> None:
        super().add(message)
        position, stamp, route, header, body = message
        if self.only_headers is None:
            row = self._convert(route, header, body)
        else:
            properties = BasicProperties(headers=decode_selected_headers(header, self.only_headers))
            row = decoded_message_to_json(route, properties, body, self.max_body_bytes)
        row |= {"position": position, "at": stamp / 1000}
        self.rows.append(row)
        self.size_bytes += len(row["payload"]) + len(header)
        self.is_full |= self.size_bytes >= MAX_SINK_BYTES

    def _convert(self, route: bytes, header: bytes, body: bytes) -> Message:
        properties = decode_properties(header)
        key = split_route(route)[1]
        cause = cause_from_headers(properties.headers or {}, key, body)
        details = cause_details(properties.headers or {}, key)
        row = decoded_message_to_json(route, properties, body, self.max_body_bytes)
        row |= {"group": cause.identity, "cause": cause._asdict() | details}
        return row | wire_headers_of(header) if self.has_wire_headers else row


@dataclass
class CauseLabels(Sink):
    """Labels each position from ``first`` on with the number of its dead-letter cause. Add the newest first."""

    decodes: ClassVar[bool] = True
    first: int = 0
    labels: bytearray = field(default_factory=bytearray)
    causes: dict[Cause, tuple[int, str]] = field(default_factory=dict)
    """The label of each cause, and its exception text, which is exact until two messages differ."""
    seconds: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The position and the time (ms) of the first message that arrived in each second."""

    def add(self, message: StoredMessage) -> None:
        cause, exception = classify(*message[2:])
        label, shared_exception = self.causes.setdefault(cause, (len(self.causes) + 1, exception))
        if shared_exception != exception:
            self.causes[cause] = label, cause.exception
        self.labels[message.position - self.first] = label
        self.seconds[message.stamp // 1000] = message[:2]
        self.is_full = len(self.causes) == MAX_BLOCK_CAUSES
