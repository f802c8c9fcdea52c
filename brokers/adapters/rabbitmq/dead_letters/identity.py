"""Identifies the dead letters that RabbitMQ delivers, and determines their causes.

Messages in RabbitMQ queues have no stable offset. A message's ``position`` (its ID) is therefore a hash of the
message's content, and the end of a queue is defined by the latest dead-letter time and the message count.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from django.utils.crypto import salted_hmac

from brokers.adapters.amqp.client import DeliveredMessage
from brokers.adapters.interfaces.dead_letters import END_POSITION, WHOLE_MESSAGE_BYTES
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.control.dead_letter_causes import Cause, cause_details, cause_from_headers
from brokers.embedded.engine.control.message_codec import message_to_json, wire_headers_of
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.republishing import REDRIVE_ID_HEADER, original_as_json
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import encode_field

DELIVERY_COUNT_HEADERS: Final = frozenset({"x-delivery-count", "x-acquired-count"})
"""Headers in which a quorum queue counts deliveries. They change every time a message is read."""
_EPOCH_OFFSET_S: Final = 1_577_836_800
"""2020-01-01 as a Unix timestamp. ``QueueEnd`` encodes times relative to it, to save bits."""
_MAX_ENCODED_INDEX: Final = (1 << 22) - 1
"""The largest message count that fits in the 22 bits that an encoded ``QueueEnd`` has for it."""
_CONTENT_BYTES: Final = 6
_COPY_BITS: Final = 15
"""The two parts of an ID from ``identify_in_batch``."""


@dataclass(frozen=True, slots=True)
class UnackedMessage:
    """A delivered, unacked message. ``queue_index`` counts from the head of the queue, starting at 1."""

    delivery: DeliveredMessage
    position: int
    digest: bytes
    """A hash of the message's route, properties and body, which is equal for identical messages."""
    queue_index: int
    cause: Cause
    dead_lettered_at: int
    """The Unix time at which the message was dead-lettered, or 0 if RabbitMQ did not record it."""
    at: int | None
    """The dead-letter time, or else the publisher's timestamp."""
    deliveries: int
    """The number of earlier deliveries, if the queue counts them."""

    @property
    def route(self) -> bytes:
        """The exchange and routing key in wire format."""
        return join_route(self.delivery.exchange, self.delivery.routing_key)

    @property
    def cursor(self) -> int:
        """The pagination cursor for this message: its index in the queue and the low 32 bits of its hash."""
        return self.queue_index << 32 | self.position & 0xFFFFFFFF

    @staticmethod
    def parse_cursor(cursor: int) -> tuple[int, int]:
        """Split a pagination cursor into a message's index in the queue and the low 32 bits of its hash."""
        return cursor >> 32, cursor & 0xFFFFFFFF

    def to_message(self, max_body_bytes: int) -> Message:
        """Convert to the adapter's ``Message``, with the first ``max_body_bytes`` of the body."""
        headers = decode_properties(self.delivery.header).headers or {}
        row = message_to_json(self.route, self.delivery.header, self.delivery.body, max_body_bytes)
        if max_body_bytes >= WHOLE_MESSAGE_BYTES:
            row |= wire_headers_of(self.delivery.header)
        return {
            **row,
            "position": self.position,
            # Shown instead of the position, which is only a hash.
            "place": self.queue_index,
            "at": self.at,
            "state": "ready",
            "redelivered": self.delivery.redelivered,
            "group": self.cause.identity,
            "cause": self.cause._asdict() | cause_details(headers, self.delivery.routing_key),
        }

    def original(self) -> Message:
        """Return the complete dead letter, so that it can be saved before a user redrives an edited version.

        Raises ``RequestRejected`` if it is too large.
        """
        try:
            complete = original_as_json(self.route, self.delivery.header, self.delivery.body)
        except ControlError as error:
            raise RequestRejected(error.text) from error
        return {**complete, "position": self.position}


class MessageIdentifier:
    """Derives IDs for delivered messages from their content, and numbers them in queue order."""

    def __init__(self, removed_count: int = 0) -> None:
        self._queue_index = removed_count
        self._copies: Counter[bytes] = Counter()
        # Users see the IDs. Without a key, they could find a masked value by hashing candidates.
        self._key = salted_hmac("message-id", "", algorithm="sha256").digest()

    def read(self, delivery: DeliveredMessage) -> UnackedMessage:
        """Compute the ID, queue index and dead-letter cause of the next delivered message."""
        properties = decode_properties(delivery.header)
        headers: Mapping[str, object] = properties.headers or {}
        stable_headers = sorted(
            (name, repr(value)) for name, value in headers.items() if name not in DELIVERY_COUNT_HEADERS
        )
        other_properties = [getattr(properties, name) for name in properties.__slots__ if name != "headers"]
        text = repr((delivery.exchange, delivery.routing_key, stable_headers, other_properties))
        digest = blake2b(text.encode("utf-8", "surrogateescape"), digest_size=16, key=self._key)
        digest.update(delivery.body)
        content_hash = digest.digest()
        self._copies[content_hash] += 1
        self._queue_index += 1
        dead_lettered_at = _dead_letter_time(headers)
        return UnackedMessage(
            delivery,
            _hash_position(content_hash, self._copies[content_hash]),
            content_hash,
            self._queue_index,
            cause_from_headers(headers, delivery.routing_key, delivery.body),
            dead_lettered_at,
            int(dead_lettered_at or properties.timestamp or 0) or None,
            max(
                (count for name in DELIVERY_COUNT_HEADERS if isinstance(count := headers.get(name), int)),
                default=0,
            ),
        )

    def count_copies(self, message: UnackedMessage) -> int:
        """Return how many of the messages read so far are identical to ``message``."""
        return self._copies[message.digest]


@dataclass(frozen=True, slots=True)
class QueueEnd:
    """A cutoff that separates the messages in a queue at one point in time from later arrivals.

    It is encoded as one integer, which is larger for later cutoffs.
    """

    dead_lettered_at: int
    """The Unix time after which no included message was dead-lettered."""
    queue_index: int
    """The highest queue index of an included message."""

    @classmethod
    def from_queue(cls, latest: int, messages: int, are_all_dated: bool) -> QueueEnd:
        """Return a cutoff that separates a queue's current dead letters from later arrivals.

        The queue holds ``messages`` messages, the newest of which was dead-lettered at Unix time ``latest``.
        """
        return cls(latest if are_all_dated and latest else max(latest, int(time.time())), messages)

    @classmethod
    def parse(cls, number: int | None) -> QueueEnd:
        """Decode the cutoff between a queue's existing and later messages from its integer form (``number``)."""
        if number is None or number >= END_POSITION:
            return cls(1 << 62, 1 << 62)
        queue_index = number & _MAX_ENCODED_INDEX
        return cls(
            (number >> 22) + _EPOCH_OFFSET_S, queue_index if queue_index < _MAX_ENCODED_INDEX else 1 << 62
        )

    @property
    def number(self) -> int:
        """The cutoff between existing and later messages as one integer, which callers treat as a queue offset."""
        return max(0, self.dead_lettered_at - _EPOCH_OFFSET_S) << 22 | min(
            self.queue_index, _MAX_ENCODED_INDEX
        )

    def includes(self, message: UnackedMessage) -> bool:
        """Return whether a message was already in the queue at the time of this cutoff."""
        return message.dead_lettered_at <= self.dead_lettered_at and message.queue_index <= self.queue_index


def encode_redrive_id_header(run: str) -> bytes:
    """Return the encoded header field that marks the messages sent by the redrive operation with ID ``run``."""
    return encode_field(REDRIVE_ID_HEADER, run)


def identify_in_batch(batch: Iterable[UnackedMessage], in_doubt: Collection[int]) -> dict[int, int]:
    """Map each position to an ID, which consists of the message's digest and a number among identical messages.

    Identical messages cannot be told apart, so the first ones get the IDs that are ``in_doubt``. A position would
    not do: it counts the identical messages that were read before, and have been removed since.
    """
    doubts: defaultdict[int, list[int]] = defaultdict(list)
    for message_id in in_doubt:
        doubts[message_id >> _COPY_BITS].append(message_id)
    last_ids: dict[int, int] = {}
    ids = {}
    for message in batch:
        content = int.from_bytes(message.digest[:_CONTENT_BYTES], "big")
        last_ids.setdefault(content, max(doubts[content], default=content << _COPY_BITS))
        if doubts[content]:
            ids[message.position] = doubts[content].pop()
        else:
            last_ids[content] += 1
            ids[message.position] = last_ids[content]
    return ids


def _hash_position(digest: bytes, copy: int) -> int:
    """Derive a 49-bit message ID from a content hash and the message's number among identical messages.

    It is never 0, which denotes the first page.
    """
    hashed = blake2b(digest + copy.to_bytes(8, "big"), digest_size=8).digest()
    return (int.from_bytes(hashed, "big") >> 15) or 1


def _dead_letter_time(headers: Mapping[str, object]) -> int:
    deaths = headers.get("x-death")
    latest = deaths[0] if isinstance(deaths, list) and deaths else None
    timestamp = latest.get("time") if isinstance(latest, dict) else None
    return timestamp if isinstance(timestamp, int) and timestamp > 0 else 0
