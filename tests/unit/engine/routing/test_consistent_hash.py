"""The consistent-hash exchange: one destination per message, weighted shares, minimal remapping."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.routing.consistent_hash import MessageHeaders
from brokers.embedded.engine.core.routing.router import route, static_route
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

KEYS = [f"key-{i}" for i in range(3000)]


def declare(client: TopologyClient, weights: dict[str, str], **arguments: object) -> None:
    client.ok(m.ExchangeDeclare(exchange="h", type="x-consistent-hash", arguments=arguments))
    for queue, weight in weights.items():
        client.ok(m.QueueDeclare(queue=queue, durable=True))
        client.ok(m.QueueBind(queue=queue, exchange="h", routing_key=weight))


def queue_by_key(cluster: MetadataReplica) -> dict[str, str]:
    chosen = {}
    for key in KEYS:
        (chosen[key],) = cluster.routed("h", key)
    return chosen


def test_shares_follow_the_weights(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, {"a": "1", "b": "1", "c": "2"})
    counts = Counter(queue_by_key(cluster).values())
    assert counts["a"] == pytest.approx(750, rel=0.15)
    assert counts["b"] == pytest.approx(750, rel=0.15)
    assert counts["c"] == pytest.approx(1500, rel=0.15)


def test_unbinding_remaps_only_keys_of_that_binding(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, {"a": "1", "b": "1", "c": "1"})
    before = queue_by_key(cluster)
    client.ok(m.QueueUnbind(queue="c", exchange="h", routing_key="1"))
    after = queue_by_key(cluster)
    assert all(before[key] in (after[key], "c") for key in KEYS)
    client.ok(m.QueueBind(queue="c", exchange="h", routing_key="1"))
    assert queue_by_key(cluster) == before


def test_routing_is_identical_after_snapshot_restore(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, {"a": "1", "b": "3"})
    before = queue_by_key(cluster)
    cluster.metadata.restore(cluster.metadata.snapshot())
    assert queue_by_key(cluster) == before


def test_message_is_unroutable_without_bindings(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, {})
    assert cluster.routed("h", "k") == set()


def test_hash_header(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, {"a": "1", "b": "1"}, **{"hash-header": "id"})
    assert static_route(cluster.metadata.state.vhosts["/"], "h", "any") is None
    chosen = {value: cluster.routed("h", "any", {"id": value}) for value in range(50)}
    assert len(set(map(frozenset, chosen.values()))) == 2
    assert all(cluster.routed("h", "other", {"id": value}) == queues for value, queues in chosen.items())
    assert cluster.routed("h", "x") == cluster.routed("h", "y")


def test_hash_property(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, {"a": "1", "b": "1"}, **{"hash-property": "correlation_id"})
    vhost = cluster.metadata.state.vhosts["/"]
    chosen = set()
    for i in range(50):
        headers = partial(MessageHeaders, BasicProperties(correlation_id=f"c{i}"), {})
        queues = route(vhost, "h", "k", headers)
        assert queues == route(vhost, "h", "other", headers)
        chosen.add(queues[0].name)
    assert chosen == {"a", "b"}


@pytest.mark.parametrize(
    ("weight", "text"),
    [
        ("0", "The binding key must be greater than 0"),
        ("-1", "The binding key must be greater than 0"),
        ("many", 'The binding key must be an integer: <<"many">>'),
        ("", 'The binding key must be an integer: <<"">>'),
    ],
)
def test_weights_are_checked(
    cluster: MetadataReplica, client: TopologyClient, weight: str, text: str
) -> None:
    declare(client, {"a": "1"})
    error = client.refused(m.ExchangeBind(destination="amq.fanout", source="h", routing_key=weight))
    assert error == f"406 PRECONDITION_FAILED - {text}"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"hash-property": "app_id"}, "Unsupported property: app_id"),
        (
            {"hash-property": "message_id", "hash-header": "h"},
            "hash-header and hash-property are mutually exclusive",
        ),
    ],
)
def test_arguments_are_checked(client: TopologyClient, arguments: dict[str, object], text: str) -> None:
    error = client.refused(m.ExchangeDeclare(exchange="h", type="x-consistent-hash", arguments=arguments))
    assert error == f"406 PRECONDITION_FAILED - {text}"
