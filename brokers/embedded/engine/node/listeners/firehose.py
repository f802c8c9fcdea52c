"""The firehose tracer: copies the messages published and delivered in a virtual host to its trace exchange.

It is off until an operator enables it (https://www.rabbitmq.com/docs/firehose). A copy has the body of the
original message and carries the original's properties in its headers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields

from brokers.embedded.engine.core.amqp.properties import BasicProperties, body_size, decode_properties
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.client import ClientChannel, ClientConsumer, Delivery, Target
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, Exchange, QueueInfo
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.routing.router import sender_routes
from brokers.embedded.engine.node.listeners.system_publisher import SystemPublisher, encode_bounded_header
from brokers.embedded.engine.node.observers import observer

TRACE_EXCHANGE = "amq.rabbitmq.trace"


def trace_exchange(vhost: str) -> Exchange:
    """Return the trace exchange. It is internal, so clients can bind to it but cannot publish to it."""
    return Exchange(vhost, TRACE_EXCHANGE, "topic", internal=True)


def is_copy(route: bytes) -> bool:
    """Return whether a message came from the firehose. Such messages are not traced again."""
    return split_route(route)[0] == TRACE_EXCHANGE


def routing_key(event: str, name: str) -> str:
    """Return ``publish.<exchange>`` or ``deliver.<queue>``, truncated to 255 bytes."""
    return f"{event}.{name}".encode("utf-8", "surrogateescape")[:255].decode("utf-8", "ignore")


def make_copy(key: str, route: bytes, header: bytes, context: Mapping[str, object]) -> tuple[bytes, bytes]:
    """Return the route and header of a trace copy. ``context`` identifies the node and the client."""
    exchange, original_key = split_route(route)
    properties = decode_properties(header)
    present: dict[str, object] = {}
    for field in fields(properties):
        value = getattr(properties, field.name)
        if value is not None:
            present[field.name] = int(value) if isinstance(value, int) else value
    headers = {
        "exchange_name": exchange,
        "routing_keys": [original_key, *sender_routes(properties.headers or {})],
        "properties": present,
        **context,
    }
    copied = encode_bounded_header(BasicProperties(headers=headers), body_size(header))
    return join_route(TRACE_EXCHANGE, key), copied


class Firehose:
    """Publishes firehose trace copies at most once, without confirms.

    ``proxy(queue)`` returns this node's proxy of the queue.
    """

    def __init__(self, node: str, metadata: Metadata, proxy: Callable[[QueueInfo], QueueProxy]) -> None:
        self._node = node
        self._metadata = metadata
        self._publisher = SystemPublisher(TRACE_EXCHANGE, "the firehose tracer", metadata, proxy)

    def is_enabled(self, vhost: str) -> bool:
        virtual_host = self._metadata.state.vhosts.get(vhost)
        return virtual_host is not None and virtual_host.tracing

    def target(self, target: Target, queues: Sequence[QueueInfo]) -> Target:
        """Wrap ``target``, which routes to ``queues``, so that its publishes are traced."""
        routed_queues = [queue.name for queue in queues if queue.type != DELAY_QUEUE]
        return CopyingTarget(target, self, routed_queues)

    @observer
    def published(
        self, channel: ClientChannel, routed_queues: list[str], route: bytes, header: bytes, body: bytes
    ) -> None:
        """Trace a publish that was routed to ``routed_queues``."""
        context = self._context(channel) | {"routed_queues": routed_queues}
        self._publish(channel, "publish", split_route(route)[0], [(route, header, body, context)])

    @observer
    def delivered(self, consumer: ClientConsumer, batch: Sequence[Delivery]) -> None:
        """Trace a batch of deliveries."""
        channel = consumer.channel
        context = self._context(channel)
        messages = (
            (route, header, body, context | {"redelivered": int(redelivered)})
            for _, redelivered, route, header, body in batch
            if not is_copy(route)
        )
        self._publish(channel, "deliver", consumer.queue.name, messages)

    def _context(self, channel: ClientChannel) -> dict[str, object]:
        connection = channel.connection
        return {
            "node": self._node,
            "vhost": connection.vhost,
            "connection": connection.peer,
            "channel": channel.number,
            "user": connection.user,
        }

    def _publish(
        self,
        channel: ClientChannel,
        event: str,
        name: str,
        messages: Iterable[tuple[bytes, bytes, bytes | memoryview, Mapping[str, object]]],
    ) -> None:
        """Publish copies of ``messages`` (route, header, body, extra headers), which share one routing budget."""
        key = routing_key(event, name)
        copies = (
            (make_copy(key, route, header, context)[1], body) for route, header, body, context in messages
        )
        self._publisher.publish(channel.connection.vhost, key, copies)


class CopyingTarget:
    """A ``client.Target`` that traces each publish and passes it on to another target."""

    __slots__ = ("_firehose", "_routed_queues", "_target")

    def __init__(self, target: Target, firehose: Firehose, routed_queues: list[str]) -> None:
        self._target = target
        self._firehose = firehose
        self._routed_queues = routed_queues

    def publish(
        self, channel: ClientChannel, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool
    ) -> None:
        self._firehose.published(channel, self._routed_queues, route, header, body)
        self._target.publish(channel, tag, route, header, body, mandatory)
