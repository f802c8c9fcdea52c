"""Applies a shovel's destination, properties and forward headers to its messages."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from brokers.embedded.engine.core.amqp.properties import (
    HEADERS,
    decode_properties,
    decode_selected_headers,
    encode_header,
    property_offset,
)
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import encode_field, encode_table
from brokers.embedded.engine.core.links.definitions import ShovelDefinition
from brokers.embedded.engine.core.links.frames import Message
from brokers.embedded.engine.core.links.hops import prepend_hop
from brokers.embedded.engine.core.messages.dead_lettering import encode_long_field, rewrite_header

MOVE_PREFIX: Final = "mqconsole-move-"
"""The name prefix of the exchanges through which the console moves messages to another broker."""
_ORIGINAL_EXCHANGE: Final = "x-moved-from-exchange"
_ORIGINAL_EXCHANGE_BYTES: Final = _ORIGINAL_EXCHANGE.encode()
_HISTORY: Final = "x-shovelled"
_TIMESTAMP: Final = "x-shovelled-timestamp"
_RECORDED_SETTINGS: Final = ("queue", "exchange", "exchange_key")


class ShovelRewriter:
    def __init__(self, shovel: ShovelDefinition, name: str, vhost: str, cluster_name: str) -> None:
        self._shovel = shovel
        exchange = shovel.dest_exchange
        key = shovel.dest_exchange_key
        self._exchange, self._key = (exchange, key) if shovel.dest_queue is None else ("", shovel.dest_queue)
        self._last_routes = (b"", b"")
        self._hop = {
            "shovelled-by": cluster_name,
            "shovel-type": "dynamic",
            "shovel-name": name,
            "shovel-vhost": vhost,
        }
        for setting in (f"{end}_{suffix}" for end in ("src", "dest") for suffix in _RECORDED_SETTINGS):
            if value := getattr(shovel, setting):
                self._hop[setting.replace("_", "-")] = value

    def rewrite(
        self, message: Message, source_uri: str, destination_uri: str, clock: Callable[[], float]
    ) -> None:
        """Edit ``message`` in place. The URIs must have no credentials, and ``clock`` returns Unix seconds."""
        shovel = self._shovel
        (self._keep_route if shovel.dest_keep_route else self._replace_route)(message)
        header = message.header
        message.is_mandatory = not shovel.dest_drop_unroutable
        fields = {}
        if shovel.dest_add_forward_headers:
            hop = self._hop | {"src-uri": source_uri, "dest-uri": destination_uri}
            fields[_HISTORY] = prepend_hop(header, _HISTORY, encode_table(hop))
        if shovel.dest_add_timestamp_header:
            fields[_TIMESTAMP] = encode_long_field(_TIMESTAMP, int(clock()))
        if fields:
            header = rewrite_header(header, fields)
        if shovel.dest_publish_properties:
            # The headers are copied as bytes: decoding can fail, and loses the width of numbers.
            table = b""
            if start := property_offset(header, HEADERS):
                end = start + 4 + int.from_bytes(header[start : start + 4])
                header, table = header[:start] + bytes(4) + header[end:], header[start + 4 : end]
            properties = replace(decode_properties(header), headers=None, **shovel.dest_publish_properties)
            header = rewrite_header(encode_header(properties, len(message.body)), {"": table})
        message.header = header

    def _replace_route(self, message: Message) -> None:
        if message.route != self._last_routes[0]:
            exchange, key = split_route(message.route)
            exchange = exchange if self._exchange is None else self._exchange
            self._last_routes = message.route, join_route(exchange, key if self._key is None else self._key)
        message.route = self._last_routes[1]
        if self._key is not None and b"CC" in message.header:
            # These keys would route copies to other queues, possibly back to the source.
            message.header = rewrite_header(message.header, {}, frozenset({"CC", "BCC"}))

    def _keep_route(self, message: Message) -> None:
        """Keep the exchange where the destination permits that, and otherwise record it in a header."""
        shovel = self._shovel
        header = message.header
        exchange, key = split_route(message.route)
        if _ORIGINAL_EXCHANGE_BYTES in header:
            original = decode_selected_headers(header, [_ORIGINAL_EXCHANGE]).get(_ORIGINAL_EXCHANGE)
            # Any publisher can set the header, so it counts only for a message that a move has published.
            if exchange.startswith(MOVE_PREFIX) and isinstance(original, str):
                with suppress(ValueError):  # An invalid name must not block the messages behind it.
                    exchange = split_route(join_route(original, key))[0]
            header = rewrite_header(header, {}, frozenset({_ORIGINAL_EXCHANGE}))
        reaches_only_queue = (exchange, key) == ("", shovel.dest_queue) and not (
            b"CC" in header and decode_selected_headers(header, ["CC", "BCC"])
        )
        if shovel.dest_exchange is not None and not reaches_only_queue:
            header = rewrite_header(header, {_ORIGINAL_EXCHANGE: encode_field(_ORIGINAL_EXCHANGE, exchange)})
            exchange = shovel.dest_exchange
        message.route = join_route(exchange, key)
        message.header = header
        message.direct_queue = shovel.direct_queue
