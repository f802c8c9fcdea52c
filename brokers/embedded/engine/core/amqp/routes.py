"""Routes: the encoded exchange and routing key short strings of a ``basic.publish``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.errors import syntax_error
from brokers.embedded.engine.core.amqp.table import short_string

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import Target

PUBLISH_IDS: Final = (60, 40)
"""Class and method of ``basic.publish``."""

ROUTE_CACHE_CAPACITY: Final = 65_536
ROUTE_POOL_BYTES: Final = 64 << 20
"""Size of the route caches of all connections together, before scaling to the memory limit."""
ROUTE_OVERHEAD_BYTES: Final = 700
"""The memory of a cached route with the longest names, and of its target."""


class RouteCache(dict[bytes, "Target"]):
    """A connection's cache of recently used (exchange, routing key) pairs and their destination queues."""

    __slots__ = ("_free_capacity",)

    def __init__(self) -> None:
        super().__init__()
        self._free_capacity = ROUTE_CACHE_CAPACITY

    def store(self, route: bytes, target: Target, queue_count: int) -> None:
        """Cache the destinations of an encoded exchange and routing key. If the cache is full, clear it first."""
        size = 16 + queue_count  # a route takes as much memory as 16 queue references
        if size > self._free_capacity:
            self.clear()
        self._free_capacity -= size
        self[route] = target

    def memory_bytes(self) -> int:
        return ROUTE_OVERHEAD_BYTES * len(self) + 8 * (ROUTE_CACHE_CAPACITY - self._free_capacity)

    def clear(self) -> None:
        super().clear()
        self._free_capacity = ROUTE_CACHE_CAPACITY


def check_route(route: bytes) -> None:
    """Raise ``AmqpError`` 502 unless ``route`` is two short strings and the exchange name is UTF-8."""
    exchange_end = 1 + route[0] if route else 1
    if exchange_end >= len(route) or exchange_end + 1 + route[exchange_end] != len(route):
        raise syntax_error("malformed exchange or routing key in basic.publish").during(*PUBLISH_IDS)
    try:
        route[1:exchange_end].decode()
    except UnicodeDecodeError as exc:
        raise syntax_error("exchange of basic.publish is not UTF-8").during(*PUBLISH_IDS) from exc


def split_route(route: bytes) -> tuple[str, str]:
    """Decode the validated exchange name and routing key of a ``basic.publish``."""
    key_offset = 1 + route[0]
    exchange = route[1:key_offset]
    key = route[key_offset + 1 :]
    return exchange.decode("utf-8", "surrogateescape"), key.decode("utf-8", "surrogateescape")


def join_route(exchange: str, key: str) -> bytes:
    """Encode an exchange and routing key as two short strings.

    Raise ``ValueError`` if a part is too long or the exchange name is not valid UTF-8.
    """
    return short_string(exchange, "strict") + short_string(key)
