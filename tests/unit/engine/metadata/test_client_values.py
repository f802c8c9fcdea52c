"""Arbitrary client arguments are either rejected with an AMQP error or handled correctly."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.policies import Policy, policy_definition
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.queue.arguments import CONSUMER_ARGUMENTS, check_consumer_arguments
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.routing.consistent_hash import MessageHeaders
from brokers.embedded.engine.core.routing.router import route, sender_routes
from brokers.embedded.engine.core.routing.tracing import trace
from tests.unit.engine import value_strategies
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

pytestmark = pytest.mark.slow


def assert_snapshot_round_trip(cluster: MetadataReplica) -> None:
    replica = Metadata()
    replica.restore(cluster.metadata.snapshot())
    assert replica.digest() == cluster.metadata.digest()


@given(value_strategies.queue_arguments)
def test_queue_arguments_are_rejected_or_usable(fields: value_strategies.Fields) -> None:
    cluster = MetadataReplica()
    if isinstance(
        cluster.client().call(m.QueueDeclare("q", durable=True, arguments=value_strategies.read(fields))),
        AmqpError,
    ):
        return
    assert_snapshot_round_trip(cluster)
    queue = cluster.queue("q")
    assert queue is not None
    resolve_settings(
        queue.arguments, queue.type, policy_definition(cluster.metadata.state.vhosts["/"], queue)
    )
    QueueState.from_arguments(queue.arguments)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"x-dead-letter-exchange": "e" * 256}, "has 256 octets; a short string is limited to 255"),
        ({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "é" * 128}, "has 256 octets"),
        ({"x-retry-backoff": "9" * 20}, "is not a number of milliseconds up to 315360000000"),
        ({"x-retry-backoff": "²"}, "'²' is not a number of milliseconds"),
        ({"x-max-length": 2**63}, "{value_too_large,9223372036854775808}"),
        ({"x-delivery-limit": float("inf")}, '"expected integer, got double"'),
    ],
)
def test_error_names_the_invalid_argument(
    client: TopologyClient, arguments: dict[str, Any], text: str
) -> None:
    error = client.refused(m.QueueDeclare("q", durable=True, arguments=arguments))
    name = list(arguments)[-1]
    assert error.startswith(f"406 PRECONDITION_FAILED - invalid arg '{name}' for queue 'q' in vhost '/': ")
    assert text in error


TYPES = ("direct", "fanout", "topic", "headers", "x-consistent-hash", "x-delayed-message")
KEYS = ("", "1", "3", "²", "#", "*.#", "\udcff", "k" * 255)


@given(
    st.sampled_from(TYPES),
    value_strategies.exchange_arguments,
    st.lists(st.tuples(st.sampled_from(KEYS), value_strategies.binding_arguments), max_size=3),
    value_strategies.content_headers,
    st.sampled_from(KEYS),
)
def test_exchange_arguments_are_rejected_or_routable(
    type_: str,
    fields: value_strategies.Fields,
    bindings: list[tuple[str, value_strategies.Fields]],
    header: bytes,
    key: str,
) -> None:
    cluster = MetadataReplica()
    client = cluster.client()
    exchange = m.ExchangeDeclare("e", type_, durable=True, arguments=value_strategies.read(fields))
    client.ok(m.QueueDeclare("q", durable=True))
    if isinstance(client.call(exchange), AmqpError):
        return
    bind_methods = [
        m.QueueBind("q", "e", key, arguments=value_strategies.read(given)) for key, given in bindings
    ]
    for binding in bind_methods:
        client.call(binding)
    assert_snapshot_round_trip(cluster)
    properties = decode_properties(header)
    headers = MessageHeaders(properties, properties.headers or {})
    vhost = cluster.metadata.state.vhosts["/"]
    extra_keys = sender_routes(headers)
    reached = {queue.name for queue in route(vhost, "e", key, lambda: headers, extra_keys)}
    assert reached <= {"q", "e"}
    assert set(trace(vhost, "e", key, lambda: headers, extra_keys).reached) <= {"q"}
    client.ok(exchange)
    for binding in bind_methods:
        client.ok(m.QueueUnbind("q", "e", binding.routing_key, binding.arguments))
    assert not vhost.bindings


@given(value_strategies.queue_arguments, st.booleans())
def test_policy_is_rejected_or_applied(fields: value_strategies.Fields, operator: bool) -> None:
    cluster = MetadataReplica()
    cluster.client().ok(m.QueueDeclare("q", durable=True))
    definition = {name.removeprefix("x-"): value for name, value in value_strategies.read(fields).items()}
    try:
        cluster.commit(commands.SetPolicy("/", Policy("p", "", definition=definition), operator))
    except AmqpError:
        return
    assert_snapshot_round_trip(cluster)
    queue = cluster.queue("q")
    assert queue is not None
    resolve_settings({}, queue.type, policy_definition(cluster.metadata.state.vhosts["/"], queue))


@given(value_strategies.consumer_arguments)
def test_consumer_arguments_are_rejected_or_valid(fields: value_strategies.Fields) -> None:
    arguments = value_strategies.read(fields)
    try:
        check_consumer_arguments("queue 'q' in vhost '/'", arguments)
    except AmqpError:
        return
    assert all(type(arguments.get(name, 0)) is int for name in CONSUMER_ARGUMENTS)


@pytest.mark.parametrize("value", ["5", 5.0, True, None, Timestamp(5)])
def test_non_integer_consumer_priority_is_rejected(value: object) -> None:
    with pytest.raises(AmqpError, match="invalid arg 'x-priority' for queue 'q': \"expected integer, got "):
        check_consumer_arguments("queue 'q'", {"x-priority": value})
