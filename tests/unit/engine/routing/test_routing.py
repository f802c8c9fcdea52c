"""Routing from an exchange and a routing key to queues."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.routing.router import route, static_route
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


def declare(client: TopologyClient, *queues: str) -> None:
    for queue in queues:
        client.ok(m.QueueDeclare(queue=queue, durable=True))


def declare_exchange(client: TopologyClient, name: str, type_: str = "fanout", **arguments: object) -> None:
    client.ok(m.ExchangeDeclare(exchange=name, type=type_, arguments=arguments))


def bind(client: TopologyClient, source: str, queue: str, key: str = "", **arguments: object) -> None:
    client.ok(m.QueueBind(queue=queue, exchange=source, routing_key=key, arguments=arguments))


def bind_exchange(client: TopologyClient, source: str, destination: str, key: str = "") -> None:
    client.ok(m.ExchangeBind(destination=destination, source=source, routing_key=key))


def test_default_exchange_routes_by_queue_name(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q")
    assert cluster.routed("", "q") == {"q"}
    assert cluster.routed("", "other") == set()


def test_direct(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q1", "q2")
    bind(client, "amq.direct", "q1", "k")
    bind(client, "amq.direct", "q2", "k")
    bind(client, "amq.direct", "q2", "other")
    assert cluster.routed("amq.direct", "k") == {"q1", "q2"}
    assert cluster.routed("amq.direct", "other") == {"q2"}
    assert cluster.routed("amq.direct", "none") == set()


def test_fanout_routes_to_each_queue_once(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q1", "q2")
    for key in ("a", "b"):
        bind(client, "amq.fanout", "q1", key)
    bind(client, "amq.fanout", "q2")
    assert cluster.routed("amq.fanout", "whatever") == {"q1", "q2"}
    client.ok(m.QueueUnbind(queue="q1", exchange="amq.fanout", routing_key="a"))
    assert cluster.routed("amq.fanout") == {"q1", "q2"}
    client.ok(m.QueueUnbind(queue="q1", exchange="amq.fanout", routing_key="b"))
    assert cluster.routed("amq.fanout") == {"q2"}


def test_bindings_with_different_arguments_are_distinct(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, "q")
    bind(client, "amq.topic", "q", "a.*", one=1)
    bind(client, "amq.topic", "q", "a.*", one=2)
    bind(client, "amq.topic", "q", "a.*", one=2)
    client.ok(m.QueueUnbind(queue="q", exchange="amq.topic", routing_key="a.*", arguments={"one": 1}))
    assert cluster.routed("amq.topic", "a.b") == {"q"}
    client.ok(m.QueueUnbind(queue="q", exchange="amq.topic", routing_key="a.*", arguments={"one": 2}))
    assert cluster.routed("amq.topic", "a.b") == set()


@pytest.mark.parametrize(
    ("arguments", "headers", "expected"),
    [
        ({}, {}, True),
        ({"x-match": "any"}, {"a": 1}, False),
        ({"a": 1, "b": "x"}, {"a": 1, "b": "x", "c": 3}, True),
        ({"a": 1, "b": "x"}, {"a": 1}, False),
        ({"x-match": "any", "a": 1, "b": "x"}, {"b": "x"}, True),
        ({"x-match": "any", "a": 1, "b": "x"}, {"a": 2}, False),
        ({"a": None}, {"a": "anything"}, True),
        ({"a": None}, {"b": 1}, False),
        ({"a": 1}, {"a": True}, False),
        ({"a": 1}, {"a": 1.0}, False),
        ({"a": 1}, {"a": "1"}, False),
        ({"a": {"n": [1, 2]}}, {"a": {"n": [1, 2]}}, True),
        ({"x-other": 1, "a": 1}, {"a": 1}, True),
        ({"x-match": "all-with-x", "x-other": 1, "a": 1}, {"a": 1}, False),
        ({"x-match": "all-with-x", "x-other": 1, "a": 1}, {"a": 1, "x-other": 1}, True),
        ({"x-match": "any", "x-other": 1}, {"x-other": 1}, False),
        ({"x-match": "any-with-x", "x-other": 1}, {"x-other": 1}, True),
    ],
)
def test_headers(
    cluster: MetadataReplica,
    client: TopologyClient,
    arguments: dict[str, object],
    headers: dict[str, object],
    expected: bool,
) -> None:
    declare(client, "q")
    bind(client, "amq.headers", "q", "", **arguments)
    assert cluster.routed("amq.headers", "ignored", headers) == ({"q"} if expected else set())
    client.ok(m.QueueUnbind(queue="q", exchange="amq.headers", arguments=arguments))
    assert cluster.routed("amq.headers", "ignored", headers) == set()


def test_headers_are_parsed_once_and_only_when_needed(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, "q")
    vhost = cluster.metadata.state.vhosts["/"]
    calls = []

    def headers() -> dict[str, object]:
        calls.append(1)
        return {"a": 1}

    bind(client, "amq.direct", "q", "k")
    assert route(vhost, "amq.direct", "k", headers)
    assert calls == []
    declare_exchange(client, "entry")
    for name in ("amq.headers", "amq.match"):
        bind_exchange(client, "entry", name)
        bind(client, name, "q", a=1)
    assert [queue.name for queue in route(vhost, "entry", "", headers)] == ["q"]
    assert calls == [1]


def test_exchange_to_exchange_and_cycles(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q1", "q2")
    for name in ("a", "b", "c"):
        declare_exchange(client, name)
    bind_exchange(client, "a", "b")
    bind_exchange(client, "b", "c")
    bind_exchange(client, "c", "a")
    bind_exchange(client, "c", "c")
    bind(client, "b", "q1")
    bind(client, "c", "q1")
    bind(client, "a", "q2")
    for name in ("a", "b", "c"):
        assert cluster.routed(name) == {"q1", "q2"}


def test_alternate_exchange_receives_unroutable_messages(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, "q", "lost")
    declare_exchange(client, "main", "direct", **{"alternate-exchange": "spare"})
    bind(client, "main", "q", "k")
    assert cluster.routed("main", "other") == set(), "a missing alternate exchange is ignored"
    declare_exchange(client, "spare")
    bind(client, "spare", "lost")
    assert cluster.routed("main", "other") == {"lost"}
    assert cluster.routed("main", "k") == {"q"}


def test_alternate_exchanges_may_form_a_cycle(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare_exchange(client, "a", "direct", **{"alternate-exchange": "b"})
    declare_exchange(client, "b", "direct", **{"alternate-exchange": "a"})
    assert cluster.routed("a", "k") == set()


def test_a_route_is_static_unless_an_exchange_on_it_reads_headers(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    vhost = cluster.metadata.state.vhosts["/"]
    declare_exchange(client, "a")
    declare_exchange(client, "b")
    declare_exchange(client, "c", **{"alternate-exchange": "a"})
    bind_exchange(client, "a", "b")
    bind_exchange(client, "b", "a")
    client.ok(m.QueueDeclare(queue="by-header"))
    client.ok(m.QueueBind(queue="by-header", exchange="amq.match", arguments={"k": 1}))
    assert all(static_route(vhost, name, "") == () for name in ("", "a", "b", "c", "amq.topic"))
    bind_exchange(client, "b", "amq.match")
    assert all(static_route(vhost, name, "") is None for name in ("amq.match", "a", "b", "c"))
    client.ok(m.ExchangeUnbind(destination="amq.match", source="b"))
    assert static_route(vhost, "a", "") == ()


def test_a_missing_exchange_is_an_error(cluster: MetadataReplica) -> None:
    with pytest.raises(KeyError):
        cluster.routed("missing")


def test_deleted_queues_and_exchanges_are_removed_from_routes(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, "q1", "q2")
    declare_exchange(client, "a")
    declare_exchange(client, "b")
    bind_exchange(client, "a", "b")
    bind(client, "a", "q1")
    bind(client, "b", "q2")
    bind(client, "amq.topic", "q1", "#")
    client.ok(m.QueueDelete(queue="q1"))
    assert cluster.routed("a") == {"q2"}
    assert cluster.routed("amq.topic", "x") == set()
    client.ok(m.ExchangeDelete(exchange="b"))
    assert cluster.routed("a") == set()
    assert not cluster.metadata.state.vhosts["/"].bindings
