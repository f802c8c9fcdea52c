"""The consistent-hash exchange (RabbitMQ's ``x-consistent-hash`` plugin).

Each message goes to one destination, which is stable for a given routing key, header or property while the
bindings are unchanged. The binding key is the weight.

Destinations are chosen by weighted rendezvous hashing (Thaler and Ravishankar, 1998; weights from
Schindelhauer and Schomaker, 2005): each binding scores the message, and the highest score wins. Adding or
removing a binding remaps only that binding's keys, shares follow the weights exactly, memory is constant per
binding, and all nodes make the same choice.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.messages.table_values import Arguments, to_json

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.topology import Binding, BindingKey, Destination
    from brokers.embedded.engine.core.routing.budget import WorkBudget
    from brokers.embedded.engine.core.routing.tables import Headers

CONSISTENT_HASH = "x-consistent-hash"
HASH_HEADER = "hash-header"
HASH_PROPERTY = "hash-property"
HASHABLE_PROPERTIES = ("correlation_id", "message_id", "timestamp")

_MASK = 2**64 - 1


def check_hash_arguments(arguments: Arguments) -> None:
    """Validate a declaration's arguments. Raise ``AmqpError`` 406 with the plugin's error text."""
    if HASH_PROPERTY not in arguments:
        return
    if HASH_HEADER in arguments:
        raise errors.precondition_failed("hash-header and hash-property are mutually exclusive")
    if arguments[HASH_PROPERTY] not in HASHABLE_PROPERTIES:
        raise errors.precondition_failed(f"Unsupported property: {arguments[HASH_PROPERTY]}")


def check_weight(key: str) -> None:
    """Raise ``AmqpError`` 406 unless the binding key is a positive integer."""
    weight = _parse_weight(key)
    if weight is None:
        raise errors.precondition_failed(f'The binding key must be an integer: <<"{key}">>')
    if weight < 1:
        raise errors.precondition_failed("The binding key must be greater than 0")


def _parse_weight(key: str) -> int | None:
    digits = key[1:] if key[:1] in ("+", "-") else key
    return int(key) if digits.isascii() and digits.isdigit() and len(digits) <= 18 else None


class ConsistentHashTable:
    """The bindings of one consistent-hash exchange."""

    def __init__(self, arguments: Arguments) -> None:
        self._header = arguments.get(HASH_HEADER)
        property_ = arguments.get(HASH_PROPERTY)
        self._property = (
            property_ if isinstance(property_, str) and property_ in HASHABLE_PROPERTIES else None
        )
        self._bindings: dict[BindingKey, tuple[int, float, Destination]] = {}

    def add(self, binding: Binding) -> None:
        weight = _parse_weight(binding.routing_key)
        if weight is None or weight < 1:
            return  # ignore a binding that predates this exchange type and has no valid weight
        seed = _hash(_to_bytes(f"{binding.kind.value}\0{binding.destination}\0{binding.routing_key}"))
        self._bindings[binding.key] = (seed, float(weight), binding.target)

    def remove(self, binding: Binding) -> None:
        self._bindings.pop(binding.key, None)

    def match(self, keys: Sequence[str], headers: Headers, budget: WorkBudget) -> Collection[Destination]:
        if not self._bindings:
            return ()
        if self._header is not None or self._property is not None:
            keys = keys[:1]  # the routing key is not hashed, so all keys give the same result
        values = [self._hash_input(key, headers) for key in keys]
        budget.spend(sum(4 + len(value) // 4 + 3 * len(self._bindings) for value in values))
        hashes = set(map(_hash, values))
        return {chosen for key in hashes if (chosen := self._choose(key)) is not None}

    def _choose(self, key: int) -> Destination | None:
        best_score = -1.0
        chosen = None
        for seed, weight, target in self._bindings.values():
            mixed = _mix(key ^ seed)
            score = -weight / math.log((mixed + 0.5) / 2**64) if mixed < _MASK else math.inf
            if score > best_score:
                best_score = score
                chosen = target
        return chosen

    def _hash_input(self, routing_key: str, headers: Headers) -> bytes:
        if self._header is not None:
            return _to_bytes(headers().get(str(self._header)))
        if self._property is not None:
            properties = getattr(headers(), "properties", None)
            return _to_bytes(getattr(properties, self._property, None))
        return routing_key.encode("utf-8", "surrogateescape")


class MessageHeaders(dict[str, object]):
    """A message's headers, with a reference to its properties."""

    def __init__(self, properties: object, headers: Mapping[str, object]) -> None:
        super().__init__(headers)
        self.properties = properties


def lazy_headers(header: bytes) -> Headers:
    """Return a function that decodes the message's headers on demand."""

    def read() -> MessageHeaders:
        properties = decode_properties(header)
        return MessageHeaders(properties, properties.headers or {})

    return read


def _to_bytes(value: object) -> bytes:
    """Convert a header value to bytes for hashing. A missing value hashes as empty."""
    if value is None:
        return b""
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    text = value if isinstance(value, str) else repr(to_json(value))
    return text.encode("utf-8", "surrogateescape")


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "big")


def _mix(value: int) -> int:
    """Spread the bits of a 64-bit number (the finalizer of SplitMix64; Steele, Lea and Flood, 2014)."""
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)
