"""The ``publish`` method of the control API."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from brokers.engine.control.message_codec import parse_payload, parse_properties
from brokers.engine.control.params import Params, as_bad_params, table, text
from brokers.engine.control.protocol import conflict, outcome_unknown
from brokers.engine.core.amqp.properties import encode_header
from brokers.engine.core.amqp.routes import join_route, split_route
from brokers.engine.core.messages.dead_lettering import mark_republished
from brokers.engine.core.metadata.topology import DEFAULT_EXCHANGE, DELAY_QUEUE
from brokers.engine.core.routing.consistent_hash import lazy_headers
from brokers.engine.core.routing.router import route as find_queues
from brokers.engine.management.publisher import ConfirmedPublisher
from brokers.engine.node.cluster.rpc import Api, Committer, Method, check_exists

if TYPE_CHECKING:
    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.node.listeners.broker import NodeBroker
    from brokers.engine.node.queues.manager import Queues
    from brokers.engine.node.scheduler import Scheduler

DEFAULT_MAX_BODY_BYTES = 64 * 1024
"""Default number of bytes of a body that a response includes."""
MAX_RESPONSE_BYTES = 16 << 20
"""Maximum total size of the bodies in one response."""
CONFIRM_TIMEOUT_S = 15.0
"""Time for the target queues to commit a published message."""


class MessagesApi(Api):
    """Publishes messages on behalf of operators. ``publish_as_user`` handles the calls that have an ``actor``."""

    def __init__(
        self,
        metadata: Metadata,
        committer: Committer,
        scheduler: Scheduler,
        queues: Queues,
        broker: NodeBroker,
        publish_as_user: Method,
    ) -> None:
        super().__init__(metadata)
        self._scheduler = scheduler
        self._queues = queues
        self._broker = broker
        self._publish_as_user = publish_as_user
        self._await_result = committer.await_result

    async def do_publish(self, params: Params) -> object:
        """Publish one message, and return when all target queues have committed it."""
        if "actor" in params:
            return await self._publish_as_user(params)
        await self._await_result(self._broker.await_lease)
        vhost, exchange = self._vhost(params), text(params, "exchange", DEFAULT_EXCHANGE)
        body = parse_payload(params)
        properties = parse_properties(table(params, "properties", {}))
        check_exists(vhost, exchange=exchange or None)
        with as_bad_params():
            route = join_route(exchange, text(params, "routing_key", ""))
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
