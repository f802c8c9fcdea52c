"""Maintains the resources that a federation link needs on its upstream broker.

For an exchange, they are: upstream exchange -> propagated bindings -> internal exchange -> the link's queue.
All I/O is done by ``call``, which raises ``AmqpError`` if the broker refuses a method.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from hashlib import blake2b
from itertools import islice
from typing import Final

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.table import Int64, Table
from brokers.embedded.engine.core.links.definitions import UpstreamDefinition
from brokers.embedded.engine.core.links.hops import ExchangeHop, Location
from brokers.embedded.engine.core.messages.table_values import Arguments
from brokers.embedded.engine.core.metadata.parameters import INTERNAL_PURPOSE
from brokers.embedded.engine.core.metadata.topology import Exchange
from brokers.embedded.engine.core.routing import federation

CHECKED_BINDINGS: Final = 100
MAX_QUEUE_NAME_BYTES: Final = 253
"""The max length of the upstream queue's name. It leaves room for the suffix of the internal exchange."""

Call = Callable[[m.Method], Awaitable[object]]
Bindings = Mapping[tuple[str, str], Arguments]
"""The arguments of an exchange's distinct bindings that propagate, by routing key and canonical arguments."""


async def exists(call: Call, declaration: m.QueueDeclare | m.ExchangeDeclare) -> bool:
    try:
        await call(replace(declaration, passive=True))
    except AmqpError as error:
        if error.code == Reply.NOT_FOUND:
            return False
        # A user who may use a resource need not be permitted to inspect it.
        if error.code != Reply.ACCESS_REFUSED:
            raise
    return True


async def declare_if_missing(call: Call, declaration: m.QueueDeclare | m.ExchangeDeclare) -> None:
    if not await exists(call, declaration):
        await call(declaration)


def name_queue(upstream: Location, downstream: Location) -> str:
    """Return RabbitMQ's name for the link's queue. One that is too long ends with a hash."""
    name = f"federation: {upstream.exchange} -> {downstream.cluster_name}"
    if downstream.vhost != upstream.vhost:
        name += f":{downstream.vhost}:{downstream.exchange}"
    elif downstream.exchange != upstream.exchange:
        name += f":{downstream.exchange}"
    encoded = name.encode(errors="surrogateescape")
    if len(encoded) <= MAX_QUEUE_NAME_BYTES:
        return name
    return encoded[:200].decode(errors="ignore") + blake2b(encoded, digest_size=16).hexdigest()


class UpstreamExchange:
    """The upstream resources of an exchange link, as one connection knows them."""

    def __init__(self, call: Call, hop: ExchangeHop, definition: UpstreamDefinition, queue: str) -> None:
        self._call = call
        self._hop = hop
        self._definition = definition
        self._queue = queue
        self._suffix = ""
        self._bound: dict[tuple[str, str], Arguments] = {}
        """The propagated bindings, in the order of their next check."""
        self.refusals: dict[tuple[str, str], str] = {}
        """The error for each binding that the upstream has refused."""

    @property
    def _internal_exchange(self) -> str:
        return f"{self._queue} {self._suffix}"

    async def is_declared(self) -> bool:
        """Return whether the exchanges and the queue exist. AMQP cannot check the propagated bindings."""
        internal = [await exists(self._call, m.ExchangeDeclare(f"{self._queue} {x}")) for x in "AB"]
        return (
            any(internal)
            and await exists(self._call, m.ExchangeDeclare(self._hop.upstream.exchange))
            and await exists(self._call, m.QueueDeclare(self._queue))
        )

    async def declare(self, downstream: Exchange) -> None:
        """Declare the upstream exchange and the link's queue, unless they exist."""
        definition = self._definition
        arguments: Table = {
            INTERNAL_PURPOSE: "federation",
            "x-queue-type": definition.queue_type,
            "x-expires": definition.expires,
            "x-message-ttl": definition.message_ttl,
            "x-delivery-limit": -1 if definition.queue_type == "quorum" else None,
        }
        arguments = {key: value for key, value in arguments.items() if value is not None}
        source = m.ExchangeDeclare(
            self._hop.upstream.exchange,
            downstream.type,
            durable=downstream.durable,
            auto_delete=downstream.auto_delete,
            arguments=dict(downstream.arguments),
        )
        await declare_if_missing(self._call, source)
        await declare_if_missing(self._call, m.QueueDeclare(self._queue, durable=True, arguments=arguments))

    async def rebuild(self, bindings: Bindings) -> None:
        """Replace the bindings that earlier connections created, so that no message is lost in between.

        AMQP cannot list bindings. As in RabbitMQ, the internal exchanges A and B therefore replace each other.
        """
        has_a, has_b = [await exists(self._call, m.ExchangeDeclare(f"{self._queue} {x}")) for x in "AB"]
        # After an interrupted replacement, either one may be incomplete or have stale bindings: do both steps.
        if has_a:
            await self._replace("A", "B", bindings)
        if has_b or not has_a:
            await self._replace("B", "A", bindings)

    async def _replace(self, old_suffix: str, suffix: str, bindings: Bindings) -> None:
        self._suffix = suffix
        self._bound = {}
        arguments: Table = {
            INTERNAL_PURPOSE: "federation",
            federation.MAX_HOPS: Int64(self._definition.max_hops),
            federation.DOWNSTREAM_NAME: self._hop.downstream.cluster_name,
            federation.DOWNSTREAM_VHOST: self._hop.downstream.vhost,
        }
        fanout = m.ExchangeDeclare(
            self._internal_exchange,
            "fanout",
            durable=True,
            auto_delete=True,
            internal=True,
            arguments=arguments,
        )
        try:
            await declare_if_missing(self._call, replace(fanout, type=federation.FEDERATION_UPSTREAM))
        except AmqpError as error:
            if "exchange type" not in str(error):
                raise
            await self._call(fanout)  # RabbitMQ without the plugin. The downstream filters as well.
        await self._call(m.QueueBind(self._queue, self._internal_exchange))
        await self.update(bindings)
        await self._call(m.ExchangeDelete(f"{self._queue} {old_suffix}"))

    async def update(self, bindings: Bindings) -> None:
        """Propagate the changes. Additions come first, because a binding may replace an overlapping one."""
        for key in [key for key in bindings if key not in self._bound]:
            self._bound[key] = bindings[key]
            await self._send(m.ExchangeBind, key)
        for key in [key for key in self._bound if key not in bindings]:
            await self._send(m.ExchangeUnbind, key)
            del self._bound[key]
            self.refusals.pop(key, None)

    async def check(self) -> None:
        """Bind the next few bindings again, in case they were deleted. Raise 404 if a queue or exchange is gone."""
        await self._call(m.QueueBind(self._queue, self._internal_exchange))
        for key in list(islice(self._bound, CHECKED_BINDINGS)):
            self._bound[key] = self._bound.pop(key)
            await self._send(m.ExchangeBind, key)

    async def _send(self, method: type[m.ExchangeBind | m.ExchangeUnbind], key: tuple[str, str]) -> None:
        arguments = self._hop.propagate_binding(self._bound[key], self._suffix) or {}
        try:
            await self._call(
                method(self._internal_exchange, self._hop.upstream.exchange, key[0], arguments=arguments)
            )
        except AmqpError as error:
            if error.code == Reply.NOT_FOUND:
                raise
            self.refusals[key] = f"the upstream refused the binding with key {key[0]!r}: {error}"
        else:
            self.refusals.pop(key, None)
