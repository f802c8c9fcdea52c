"""The modulus-hash and local random exchanges, which route each message to one queue."""

from __future__ import annotations

from collections import Counter

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.routing.router import route, static_route
from brokers.embedded.engine.core.routing.tracing import Via, trace
from brokers.embedded.engine.management.definitions import export
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

TYPES = ("x-local-random", "x-modulus-hash")
KEYS = [f"key-{number}" for number in range(900)]


def declare(cluster: MetadataReplica, type_: str, homes: dict[str, int], **arguments: object) -> None:
    """Declare the exchange ``x``, and bind a transient queue on each of the given nodes."""
    cluster.client().ok(m.ExchangeDeclare("x", type_, durable=True, arguments=arguments))
    for queue, node in homes.items():
        cluster.client(node=node).ok(m.QueueDeclare(queue))
        cluster.client().ok(m.QueueBind(queue, "x"))


def choices(cluster: MetadataReplica, node: int | None = None) -> list[str]:
    vhost = cluster.metadata.state.vhosts["/"]
    return ["+".join(queue.name for queue in route(vhost, "x", key, dict, node=node)) for key in KEYS]


@pytest.mark.parametrize("type_", TYPES)
def test_messages_are_spread_after_a_snapshot_and_types_are_exported(
    cluster: MetadataReplica, type_: str
) -> None:
    declare(cluster, type_, {"a": 1, "b": 1, "c": 1})
    cluster.metadata.restore(cluster.metadata.snapshot())
    counts = Counter(choices(cluster))
    assert set(counts) == {"a", "b", "c"}
    assert min(counts.values()) > 200
    assert [row["type"] for row in export(cluster.metadata.state)["exchanges"]] == [type_]


def test_modulus_hash_does_not_depend_on_the_order_of_binding(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(cluster, "x-modulus-hash", {"a": 1, "b": 2, "c": 3})
    before = choices(cluster)
    client.ok(m.QueueUnbind("a", "x"))
    assert set(choices(cluster)) == {"b", "c"}
    client.ok(m.QueueBind("a", "x"))
    assert choices(cluster, node=2) == before
    vhost = cluster.metadata.state.vhosts["/"]
    assert [next(iter(trace(vhost, "x", key, dict).reached)) for key in KEYS[:20]] == before[:20]


def test_local_random_chooses_a_queue_on_the_publishers_node(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(cluster, "x-local-random", {"a": 1, "b": 1, "c": 2})
    assert [set(choices(cluster, node)) for node in (1, 2, 3)] == [{"a", "b"}, {"c"}, {""}]
    client.ok(m.QueueDeclare("replicated", durable=True))
    client.ok(m.QueueBind("replicated", "x"))
    assert set(choices(cluster, 3)) == {"replicated"}


def test_local_random_uses_the_alternate_exchange_without_a_local_queue(cluster: MetadataReplica) -> None:
    declare(cluster, "x-local-random", {"a": 1}, **{"alternate-exchange": "amq.fanout"})
    cluster.client().ok(m.QueueDeclare("fallback"))
    cluster.client().ok(m.QueueBind("fallback", "amq.fanout"))
    assert set(choices(cluster, 2)) == {"fallback"}


def test_a_random_route_is_never_cached_and_is_traced_to_all_candidates(cluster: MetadataReplica) -> None:
    declare(cluster, "x-local-random", {"a": 1, "b": 2})
    vhost = cluster.metadata.state.vhosts["/"]
    assert static_route(vhost, "x", "") is None
    reached = trace(vhost, "x", "", dict).reached
    assert {queue: path[0].via for queue, path in reached.items()} == {"a": Via.RANDOM, "b": Via.RANDOM}


def test_local_random_binds_only_classic_queues_with_an_empty_key(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(cluster, "x-local-random", {"a": 1})
    client.ok(m.QueueDeclare("quorum", durable=True, arguments={"x-queue-type": "quorum"}))
    assert "Non empty binding 'k' key not permitted" in client.refused(m.QueueBind("a", "x", "k"))
    assert "rabbit_quorum_queue not valid" in client.refused(m.QueueBind("quorum", "x"))
    assert "Destination not found" in client.refused(m.ExchangeBind("amq.direct", "x"))
