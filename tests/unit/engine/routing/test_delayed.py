"""Delayed message exchanges and their hidden delay queues."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.routing.delayed import MAX_DELAY_MS, get_delay_ms
from brokers.embedded.engine.core.routing.router import route
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


def declare(client: TopologyClient, name: str = "later", type_: str = "direct", **properties: bool) -> None:
    arguments: dict[str, object] = {"x-delayed-type": type_}
    client.ok(m.ExchangeDeclare(exchange=name, type="x-delayed-message", arguments=arguments, **properties))


def bind(client: TopologyClient, queue: str, key: str = "k", exchange: str = "later") -> None:
    client.ok(m.QueueDeclare(queue=queue, durable=True))
    client.ok(m.QueueBind(queue=queue, exchange=exchange, routing_key=key))


def route_with_headers(
    cluster: MetadataReplica, exchange: str, headers: dict[str, object]
) -> list[tuple[str, str]]:
    queues = route(cluster.metadata.state.vhosts["/"], exchange, "k", lambda: headers)
    return [(queue.type, queue.name) for queue in queues]


def test_only_messages_with_positive_delay_are_delayed(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client)
    bind(client, "q")
    assert route_with_headers(cluster, "later", {"x-delay": 5}) == [(DELAY_QUEUE, "later")]
    assert route_with_headers(cluster, "later", {}) == [("classic", "q")]
    for value in (0, -5, "soon"):
        assert route_with_headers(cluster, "later", {"x-delay": value}) == [("classic", "q")]


def test_delayed_type_determines_routing(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, type_="topic")
    bind(client, "q", "a.#")
    assert cluster.routed("later", "a.b") == {"q"}
    assert cluster.routed("later", "b") == set()


def test_delay_applies_through_exchange_to_exchange_binding(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client)
    bind(client, "q")
    bind(client, "now", "", "amq.fanout")
    client.ok(m.ExchangeBind(destination="later", source="amq.fanout"))
    assert sorted(route_with_headers(cluster, "amq.fanout", {"x-delay": 5})) == [
        ("classic", "now"),
        (DELAY_QUEUE, "later"),
    ]


@pytest.mark.parametrize(
    ("value", "milliseconds"),
    [
        (5, 5),
        ("5", 5),
        (5.5, 5),
        (True, 0),
        (None, 0),
        ([], 0),
        ("x", 0),
        (MAX_DELAY_MS, MAX_DELAY_MS),
        (MAX_DELAY_MS + 1, MAX_DELAY_MS),
        (float("nan"), 0),
        (-1, 0),
        (2**32 + 200, 2**32 + 200),
        ("31536000000", 31_536_000_000),
        (float("inf"), MAX_DELAY_MS),
        pytest.param("9" * 5000, MAX_DELAY_MS, id="5000-digits"),
    ],
)
def test_delays(value: object, milliseconds: int) -> None:
    assert get_delay_ms({"x-delay": value}) == milliseconds


def test_delay_queue_is_hidden_from_clients(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client)
    assert cluster.queue("later") is None
    assert client.refused(m.QueuePurge(queue="later")).startswith("404")
    assert client.refused(m.QueueDeclare(queue="later", passive=True)).startswith("404")
    assert cluster.routed("", "later") == set()
    (delay_queue,) = cluster.metadata.state.queues()
    assert delay_queue.replicas == (1, 2, 3)


def test_delay_queue_replicas_can_be_moved(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client)
    (delay_queue,) = cluster.metadata.state.queues()
    assert cluster.commit(commands.SetReplicas("/", "later", delay_queue.group, [2, 3])).error is None
    assert cluster.metadata.state.vhosts["/"].delay_queues["later"].replicas == (2, 3)


@pytest.mark.parametrize("end", ["delete", "auto-delete", "vhost"])
def test_delay_queue_is_deleted_with_its_exchange(
    cluster: MetadataReplica, client: TopologyClient, end: str
) -> None:
    declare(client, auto_delete=end == "auto-delete")
    bind(client, "q")
    if end == "delete":
        client.ok(m.ExchangeDelete(exchange="later"))
    elif end == "auto-delete":
        client.ok(m.QueueDelete(queue="q"))
    else:
        cluster.commit(commands.DeleteVhost("/"))
    assert [queue.name for queue in cluster.metadata.state.queues() if queue.type == DELAY_QUEUE] == []


def test_snapshot_preserves_delay_queue(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client)
    bind(client, "q")
    digest = cluster.metadata.digest()
    cluster.metadata.restore(cluster.metadata.snapshot())
    assert cluster.metadata.digest() == digest
    assert route_with_headers(cluster, "later", {"x-delay": 5}) == [(DELAY_QUEUE, "later")]


@pytest.mark.parametrize(
    ("arguments", "refusal"),
    [
        (
            {},
            "406 PRECONDITION_FAILED - Invalid argument, 'x-delayed-type' must be an existing exchange type",
        ),
        (
            {"x-delayed-type": "x-delayed-message"},
            "406 PRECONDITION_FAILED - Invalid argument, 'x-delayed-message' can't be used for "
            "'x-delayed-type'",
        ),
        ({"x-delayed-type": "odd"}, "406 PRECONDITION_FAILED - unknown exchange type 'odd'"),
    ],
)
def test_arguments_are_checked(client: TopologyClient, arguments: dict[str, object], refusal: str) -> None:
    declaration = m.ExchangeDeclare(exchange="later", type="x-delayed-message", arguments=arguments)
    assert client.refused(declaration) == refusal


def test_redeclare_with_different_delayed_type_is_inequivalent(client: TopologyClient) -> None:
    declare(client)
    declaration = m.ExchangeDeclare(
        exchange="later", type="x-delayed-message", arguments={"x-delayed-type": "topic"}
    )
    assert client.refused(declaration).startswith(
        "406 PRECONDITION_FAILED - inequivalent arg 'x-delayed-type'"
    )


def test_deleting_vhost_removes_auto_delete_delayed_exchange(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, auto_delete=True)
    bind(client, "q")
    assert cluster.commit(commands.DeleteVhost("/")).error is None
    assert not cluster.metadata.state.by_group
