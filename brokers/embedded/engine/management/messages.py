"""Publishes and fetches messages for operators and for users of the management HTTP API."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_codec import parse_payload, parse_properties
from brokers.embedded.engine.control.protocol import (
    MAX_DATA_BYTES,
    ControlError,
    as_bad_params,
    bad_params,
    conflict,
    outcome_unknown,
    timed_out,
    unavailable,
)
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import encode_header
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.messages.dead_lettering import mark_republished
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.queue.arguments import EXACT_COUNT
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.management.base import ManagementApi, waiting_since
from brokers.embedded.engine.management.publisher import ConfirmedPublisher
from brokers.embedded.engine.node.cluster.rpc import check_exists
from brokers.embedded.engine.node.listeners.direct import Content, DirectConnection
from brokers.embedded.engine.node.pacing import Pacer

MAX_RESPONSE_BYTES = 16 << 20
"""Maximum total size of the bodies in one response."""
HEADER_WEIGHT: Final = 8
"""A header counts this many times toward that size, because one byte of it can become 12 bytes of JSON."""
CONFIRM_TIMEOUT_S = 15.0
"""Time for the target queues to commit a published message."""
MAX_GET_COUNT: Final = 10_000
GET_TIME_LIMIT_S: Final = 10.0
"""After this time, ``get_messages`` returns the messages fetched so far."""
GET_TIMEOUT_S: Final = 17.0
"""Longer than a request waits for a queue without a leader, so that the caller receives that error."""
SETTLE_TIMEOUT_S: Final = 3.0

_log = logging.getLogger(__name__)

_Fetched = list[tuple[m.BasicGetOk, Content]]


class MessagesApi(ManagementApi):
    """Publishes and fetches messages. A call with an ``actor`` runs as that user, on an in-process connection."""

    async def do_publish(self, command: api.Publish) -> api.Published:
        if command.actor is not None:
            return await self._publish_as_user(command)
        vhost = self._vhost(command.vhost)
        exchange = command.exchange
        body = parse_payload(command.payload, command.payload_encoding)
        properties = parse_properties(command.properties)
        check_exists(vhost, exchange=exchange or None)
        with as_bad_params():
            route = join_route(exchange, command.routing_key)
            header = mark_republished(encode_header(properties, len(body)))
        queues = find_queues(vhost, *split_route(route), lazy_headers(header))
        counters = self._broker.traffic.counters(vhost, exchange)
        self._queues.exchange_taps.observe(vhost, route, header, body)
        publisher = ConfirmedPublisher(self._queues)
        if not (queues := publisher.select_receiving(queues, route, header)):
            counters.returned += 1
            return api.Published(routed=False, queues=[])
        counters.routed += 1
        counters.extra_copies += len(queues) - 1
        publisher.publish(0, queues, route, header, body)
        self._scheduler.wake()
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await publisher.drain()
        except TimeoutError:
            raise outcome_unknown(f"the message was not confirmed within {CONFIRM_TIMEOUT_S:g} s") from None
        if publisher.rejected:
            raise conflict(
                "a queue is full or fenced, and rejected the message; other queues may have stored it"
            )
        return api.Published(
            routed=True, queues=[queue.name for queue in queues if queue.type != DELAY_QUEUE]
        )

    async def _publish_as_user(self, command: api.Publish) -> api.Published:
        """Handle a ``publish`` call that has an ``actor``: publish a mandatory message, and await its confirm."""
        method = m.BasicPublish(command.exchange, command.routing_key, mandatory=True)
        body = parse_payload(command.payload, command.payload_encoding)
        with as_bad_params():
            m.encode(method)
            header = encode_header(parse_properties(command.properties, is_for_sender=True), len(body))
        async with self._connect(command) as connection:
            await connection.call(m.ConfirmSelect())
            connection.publish(method, Content(header, body))
            try:
                async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                    return api.Published(routed=await _await_confirm(connection))
            except TimeoutError:
                if connection.is_blocked:
                    raise _blocked_error(f"flow control lasted {CONFIRM_TIMEOUT_S:g} s") from None
                raise outcome_unknown(
                    f"the message was not confirmed within {CONFIRM_TIMEOUT_S:g} s"
                ) from None

    async def do_get_messages(self, command: api.GetMessages) -> api.Fetched:
        queue = command.name
        outcome = command.outcome
        count = min(command.count, MAX_GET_COUNT)
        max_body_bytes = (
            self._listener_config.connection.max_message_size
            if command.max_bytes is None
            else command.max_bytes
        )
        # The limits include the wait for a quorum. Messages that are acked after the caller's timeout are lost.
        started_at = waiting_since.get()
        async with self._connect(command) as connection:
            try:
                async with asyncio.timeout(started_at + GET_TIMEOUT_S - self._scheduler.now()):
                    fetched = await self._fetch(connection, queue, count, max_body_bytes, started_at)
            except TimeoutError:
                raise timed_out(f"queue {queue!r} did not answer within {GET_TIMEOUT_S:g} s") from None
            if fetched:
                await _settle(connection, queue, fetched[-1][0].delivery_tag, outcome)
        return api.Fetched(
            messages=[_message_row(*message) for message in fetched],
            data=b"".join(part for _, content in fetched for part in content),
        )

    @asynccontextmanager
    async def _connect(self, command: api.VhostCommand[Any]) -> AsyncIterator[DirectConnection]:
        if (actor := command.actor) is None:
            raise bad_params(f"{command.method!r} needs an 'actor'")
        vhost = self._vhost(command.vhost).name
        settings = self._listener_config.connection
        connection = DirectConnection(self._broker, self._scheduler, settings, actor.peer)
        with closing(connection):
            await connection.open(self._principal(actor, command.required_login), vhost)
            yield connection

    async def _fetch(
        self, connection: DirectConnection, queue: str, count: int, max_body_bytes: int, started_at: float
    ) -> _Fetched:
        fetched: _Fetched = []
        total_bytes = 0
        pacer = Pacer()
        while len(fetched) < count and total_bytes < MAX_RESPONSE_BYTES:
            reply = await connection.call(m.BasicGet(queue))
            if not isinstance(reply, m.BasicGetOk):
                break
            content = await connection.receive_content(max_body_bytes)
            total_bytes += HEADER_WEIGHT * len(content.header) + len(content.body)
            if total_bytes > MAX_DATA_BYTES:
                raise bad_params(
                    f"the messages exceed the response limit of {MAX_DATA_BYTES} bytes; truncate them"
                )
            fetched.append((reply, content))
            if self._scheduler.now() >= started_at + GET_TIME_LIMIT_S:
                break
            await pacer.pace()
        return fetched


async def _await_confirm(connection: DirectConnection) -> bool:
    """Wait for the confirm of the connection's only publish, and return whether the message was routed."""
    is_routed = True
    while True:
        match await connection.receive():
            case m.BasicAck():
                return is_routed
            case m.BasicNack():
                raise conflict("rejected Unable to publish message. Check queue limits.")  # RabbitMQ's text.
            case m.BasicReturn():
                await connection.receive_content(max_body_bytes=0)
                is_routed = False
            case m.ConnectionBlocked(reason=reason) if connection.is_blocked:
                raise _blocked_error(reason)


def _blocked_error(reason: str) -> ControlError:
    return unavailable(f"the message was not published because publishers are blocked ({reason}); try again")


async def _settle(connection: DirectConnection, queue: str, last_tag: int, outcome: str) -> None:
    """Settle all deliveries up to ``last_tag``, and wait until the queue's leader has processed that."""
    if outcome == "ack":
        connection.send(m.BasicAck(last_tag, multiple=True))
    else:
        connection.send(m.BasicNack(last_tag, multiple=True, requeue=outcome == "requeue"))
    try:
        async with asyncio.timeout(SETTLE_TIMEOUT_S):
            await connection.call(m.QueueDeclare(queue, passive=True, arguments={EXACT_COUNT: True}))
    except (AmqpError, TimeoutError) as error:
        # The messages may already be gone from the queue, so failing the call could lose them.
        _log.warning("messages fetched from queue %r may be delivered again: %r", queue, error)


def _message_row(reply: m.BasicGetOk, content: Content) -> api.FetchedMessage:
    return api.FetchedMessage(
        exchange=reply.exchange,
        routing_key=reply.routing_key,
        redelivered=reply.redelivered,
        message_count=reply.message_count,
        header_bytes=len(content.header),
        body_bytes=len(content.body),
    )
