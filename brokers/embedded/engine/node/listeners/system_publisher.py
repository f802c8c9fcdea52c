"""Publishes the broker's own messages to the firehose and event exchanges."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.core.routing.router import static_route

MAX_CACHED_ROUTES = 1024
MAX_HEADER_BYTES = 64 << 10
"""Clients close their connection if a content header exceeds the usual frame size."""
MAX_TRUNCATED_ITEMS = 16
MAX_TRUNCATED_ITEM_BYTES = 1024

_log = logging.getLogger(__name__)


class SystemPublisher:
    """Publishes to one system exchange at most once, without confirms. It never blocks or fails a client.

    ``description`` names the feature in the log. ``proxy(queue)`` returns this node's proxy of a queue.
    """

    def __init__(
        self, exchange: str, description: str, metadata: Metadata, proxy: Callable[[QueueInfo], QueueProxy]
    ) -> None:
        self._exchange = exchange
        self._description = description
        self._metadata = metadata
        self._proxy = proxy
        self._generation = metadata.generation
        self._routes: dict[tuple[str, str], tuple[QueueInfo, ...] | None] = {}
        """Results of ``static_route`` by vhost and routing key, valid for ``_generation``."""
        self._reported_vhosts = RecentDict[str, None]()

    def has_bindings(self, vhost: str) -> bool:
        """Return whether a message could reach a queue. The queues of a standby get only the primary's messages."""
        state = self._metadata.state
        virtual_host = state.vhosts.get(vhost)
        return (
            virtual_host is not None
            and bool(virtual_host.bindings_from(self._exchange))
            and state.site.is_writable
        )

    def publish(self, vhost: str, key: str, messages: Iterable[tuple[bytes, bytes | memoryview]]) -> None:
        """Publish ``messages`` (header, body), which share one routing budget.

        ``messages`` is not iterated if no binding can match ``key``.
        """
        if not self.has_bindings(vhost):
            return
        virtual_host = self._metadata.state.vhosts[vhost]
        budget = WorkBudget()
        route = join_route(self._exchange, key)
        try:
            static_queues = self._static_route(virtual_host, key, budget)
            for header, body in messages if static_queues != () else ():
                queues = static_queues or find_queues(
                    virtual_host, self._exchange, key, lazy_headers(header), budget=budget
                )
                for proxy in map(self._proxy, queues):
                    # A stalled queue must not hold up clients or fill the memory.
                    if not proxy.is_congested:
                        proxy.publishes.add(None, 0, route, header, body)
        except WorkLimitExceeded as error:
            if vhost not in self._reported_vhosts:
                self._reported_vhosts[vhost] = None
                _log.warning(
                    "%s of vhost '%s' drops messages that it cannot route: %s",
                    self._description,
                    vhost,
                    error.text,
                )

    def _static_route(self, vhost: VHost, key: str, budget: WorkBudget) -> tuple[QueueInfo, ...] | None:
        if self._generation != self._metadata.generation or len(self._routes) > MAX_CACHED_ROUTES:
            self._generation = self._metadata.generation
            self._routes.clear()
        cache_key = vhost.name, key
        if cache_key not in self._routes:
            # The empty route remains if the budget is exceeded, so that the attempt is not repeated.
            self._routes[cache_key] = ()
            self._routes[cache_key] = static_route(vhost, self._exchange, key, budget)
        return self._routes[cache_key]


def encode_bounded_header(properties: BasicProperties, body_size: int) -> bytes:
    """Encode a content header. Headers that are too large or too deeply nested are truncated.

    Clients choose these values, so dropping the message instead would let them hide their actions.
    """
    with suppress(ValueError):
        if len(header := encode_header(properties, body_size)) <= MAX_HEADER_BYTES:
            return header
    headers = {name: _truncate(value) for name, value in (properties.headers or {}).items()}
    return encode_header(replace(properties, headers=headers | {"truncated": True}), body_size)


def _truncate(value: object) -> object:
    match value:
        case str():
            return value[:MAX_TRUNCATED_ITEM_BYTES]
        case list():
            return [item for item in value[:MAX_TRUNCATED_ITEMS] if _is_small([item])]
        case dict():
            entries = islice(value.items(), MAX_TRUNCATED_ITEMS)
            return {name: item for name, item in entries if _is_small({name: item})}
    return value


def _is_small(value: object) -> bool:
    try:
        return len(encode_field("", value)) <= MAX_TRUNCATED_ITEM_BYTES
    except ValueError:
        return False
