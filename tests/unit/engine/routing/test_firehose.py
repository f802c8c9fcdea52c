"""The firehose tracer: which messages are traced, and the contents of trace messages."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.properties import (
    BasicProperties,
    body_size,
    decode_properties,
    encode_header,
)
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import MAX_DEPTH, Timestamp
from brokers.embedded.engine.core.client import Target
from brokers.embedded.engine.core.metadata import commands, snapshot
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.node.listeners.firehose import (
    TRACE_EXCHANGE,
    Firehose,
    make_copy,
    routing_key,
    trace_exchange,
)
from brokers.embedded.engine.node.listeners.system_publisher import MAX_HEADER_BYTES
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


def test_tracing_is_enabled_per_vhost(cluster: MetadataReplica) -> None:
    assert not cluster.metadata.state.vhosts["/"].tracing
    assert cluster.commit(commands.SetTracing("/", True)).error is None
    assert snapshot.load(cluster.metadata.snapshot()).vhosts["/"].tracing
    assert cluster.commit(commands.SetTracing("nowhere", True)).error is not None


def test_trace_exchange_can_be_bound_but_not_deleted(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    cluster.commit(commands.DeclareExchange(trace_exchange("/")))
    client.ok(m.QueueDeclare(queue="q"))
    client.ok(m.QueueBind(queue="q", exchange=TRACE_EXCHANGE, routing_key="publish.#"))
    assert "system exchange" in client.refused(m.ExchangeDelete(exchange=TRACE_EXCHANGE))


def test_trace_message_describes_original_message() -> None:
    properties = BasicProperties(headers={"CC": ["b"], "x": 1}, priority=3, timestamp=Timestamp(5))
    route, header = make_copy(
        "publish.e", join_route("e", "a"), encode_header(properties, 7), {"user": "guest"}
    )
    assert split_route(route) == (TRACE_EXCHANGE, "publish.e")
    assert body_size(header) == 7
    assert decode_properties(header) == BasicProperties(
        headers={
            "exchange_name": "e",
            "routing_keys": ["a", "b"],
            "properties": {"headers": {"CC": ["b"], "x": 1}, "priority": 3, "timestamp": 5},
            "user": "guest",
        }
    )


def test_message_with_max_header_depth_can_be_traced() -> None:
    nested: object = None
    for _ in range(MAX_DEPTH - 1):
        nested = {"k": nested}
    deepest = encode_header(BasicProperties(headers={"k": nested}, priority=1), 0)
    headers = decode_properties(make_copy("k", join_route("e", "a"), deepest, {})[1]).headers
    assert headers is not None
    assert headers["properties"] == {"priority": 1}
    assert len(routing_key("deliver", "ü" * 127).encode()) <= 255


def test_trace_messages_are_not_traced(cluster: MetadataReplica, client: TopologyClient) -> None:
    cluster.commit(commands.DeclareExchange(trace_exchange("/")))
    client.ok(m.QueueDeclare(queue="copies"))
    client.ok(m.QueueBind(queue="copies", exchange=TRACE_EXCHANGE, routing_key="#"))
    added: list[tuple[str, str]] = []

    def proxy(info: QueueInfo) -> QueueProxy:
        return cast(
            QueueProxy,
            SimpleNamespace(
                is_congested=False,
                publishes=SimpleNamespace(
                    add=lambda sink, tag, route, *content: added.append(split_route(route))
                ),
            ),
        )

    firehose = Firehose("node1", cluster.metadata, proxy)
    connection = SimpleNamespace(vhost="/", peer="here", user="guest")
    channel = cast(Channel, SimpleNamespace(connection=connection, number=1))
    consumer = cast(Consumer, SimpleNamespace(channel=channel, queue=SimpleNamespace(name="q")))
    header = encode_header(BasicProperties(), 0)
    routes = join_route("", "q"), join_route(TRACE_EXCHANGE, "publish.")
    firehose.delivered(
        consumer, [(position, False, route, header, b"") for position, route in enumerate(routes)]
    )
    assert added == [(TRACE_EXCHANGE, "deliver.q")]

    published: list[bytes] = []
    target = SimpleNamespace(publish=lambda channel, tag, route, *more: published.append(route))
    firehose.target(cast(Target, target), ()).publish(channel, 0, routes[0], header, b"", False)
    assert added[1:] == [(TRACE_EXCHANGE, "publish.")]
    assert published == [routes[0]]


def test_trace_message_fits_into_a_frame() -> None:
    largest = encode_header(BasicProperties(headers={"k": "x" * 131_000}, priority=1), 0)
    _, header = make_copy("k", join_route("e", "a"), largest, {"routed_queues": ["q" * 255] * 1000})
    assert len(header) <= MAX_HEADER_BYTES
    headers = decode_properties(header).headers or {}
    assert headers["exchange_name"] == "e"
    assert headers["properties"] == {"priority": 1}
    assert headers["truncated"] is True


def test_failed_trace_does_not_fail_the_publish(cluster: MetadataReplica) -> None:
    target = Mock()
    traced = Firehose("node1", cluster.metadata, Mock()).target(target, ())
    traced.publish(cast(Channel, None), 0, join_route("", "q"), b"", b"", False)
    target.publish.assert_called_once()
