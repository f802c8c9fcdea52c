"""The ``publish`` method of the control API."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_codec import parse_payload, parse_properties
from brokers.embedded.engine.control.protocol import as_bad_params, conflict, outcome_unknown
from brokers.embedded.engine.core.amqp.properties import encode_header
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.messages.dead_lettering import mark_republished
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.publisher import ConfirmedPublisher
from brokers.embedded.engine.node.cluster.rpc import check_exists
from brokers.embedded.engine.node.layers import ClusterLayer, MessagingLayer

MAX_RESPONSE_BYTES = 16 << 20
"""Maximum total size of the bodies in one response."""
CONFIRM_TIMEOUT_S = 15.0
"""Time for the target queues to commit a published message."""


class MessagesApi(ManagementApi):
    """Publishes messages on behalf of operators. ``publish_as_user`` handles the calls that have an ``actor``."""

    def __init__(
        self,
        cluster: ClusterLayer,
        messaging: MessagingLayer,
        publish_as_user: Callable[[api.Publish], Awaitable[api.Published]],
    ) -> None:
        super().__init__(cluster, messaging)
        self._publish_as_user = publish_as_user

    async def do_publish(self, command: api.Publish) -> api.Published:
        if command.actor is not None:
            return await self._publish_as_user(command)
        vhost, exchange = self._vhost(command.vhost), command.exchange
        body = parse_payload(command.payload, command.payload_encoding)
        properties = parse_properties(command.properties)
        check_exists(vhost, exchange=exchange or None)
        with as_bad_params():
            route = join_route(exchange, command.routing_key)
            header = mark_republished(encode_header(properties, len(body)))
        queues = find_queues(vhost, *split_route(route), lazy_headers(header))
        counters = self._broker.traffic.counters(vhost, exchange)
        self._queues.exchange_taps.observe(vhost, route, header, body)
        if not queues:
            counters.returned += 1
            return {"routed": False, "queues": []}
        counters.routed += 1
        counters.extra_copies += len(queues) - 1
        publisher = ConfirmedPublisher(self._queues)
        publisher.publish(0, queues, route, header, body)
        self._scheduler.wake()
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await publisher.drain()
        except TimeoutError:
            raise outcome_unknown(f"the message was not confirmed within {CONFIRM_TIMEOUT_S:g} s") from None
        if publisher.rejected:
            raise conflict("a queue is full and rejected the message")
        return {"routed": True, "queues": [queue.name for queue in queues if queue.type != DELAY_QUEUE]}
