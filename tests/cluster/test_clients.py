"""Listing and closing connections, channels and consumers through the cluster adapter."""

from __future__ import annotations

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.clients import Connection, Consumer
from brokers.adapters.listing import Query
from brokers.domain.errors import NotFound
from tests.cluster.clients import channel_on, connect, wait_until_closed
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.fixture
def adapter(cluster: Cluster) -> EmbeddedCluster:
    return EmbeddedCluster(cluster.config.home)


def connect_named(cluster: Cluster, node: str, name: str) -> pika.BlockingConnection:
    """Open a connection with a client-provided name."""
    return pika.BlockingConnection(
        pika.ConnectionParameters(
            "127.0.0.1",
            cluster.node(node).amqp,
            client_properties={"connection_name": name},
            heartbeat=0,
            socket_timeout=WAIT_TIMEOUT_S,
        )
    )


def consumers(adapter: EmbeddedCluster, queue: str) -> dict[str, Consumer]:
    return {row.tag: row for row in adapter.clients().consumers_of(("/", queue)).rows}


def test_clients_of_all_nodes_are_listed_filtered_and_paged(
    cluster: Cluster, adapter: EmbeddedCluster
) -> None:
    opened = [connect_named(cluster, f"node{n}", f"lister-{n}") for n in (1, 2, 3)]
    with opened[0], opened[1], opened[2]:
        result = adapter.clients().connections(Query(search="LISTER", sort="name", descending=True))
        assert [row.name for row in result.rows] == ["lister-3", "lister-2", "lister-1"]
        assert result.total == 3
        assert result.silent == []
        page = adapter.clients().connections(Query(search="lister", sort="name", first=1, count=1))
        assert [row.name for row in page.rows] == ["lister-2"]
        assert page.total == 3
        second = page.rows[0]
        assert second.node == "node2"
        assert second.user == "guest"
        assert second.vhost == "/"
        assert second.product == "Pika Python Client Library"
        assert second.state == "running"
        assert second.tls is False
        assert second.mechanism == "PLAIN"
        assert second.peer.startswith("127.0.0.1:")
        assert second.received_bytes
        assert second.sent_bytes
        assert adapter.clients().connections(Query(node="node3", search="lister")).total == 1
        assert adapter.clients().connections(Query(user="nobody")).total == 0
        assert adapter.clients().connections(Query(vhost="/", state="blocked")).total == 0


def test_connections_can_be_filtered_by_queue_they_publish_to(
    cluster: Cluster, adapter: EmbeddedCluster
) -> None:
    with (
        connect_named(cluster, "node1", "filler") as filler,
        connect_named(cluster, "node2", "other") as other,
    ):
        channels = [filler.channel(), other.channel()]
        for channel, queue in zip(channels, ("filled", "else"), strict=True):
            channel.queue_declare(queue, durable=True)
            channel.confirm_delivery()
        channels[0].queue_bind("filled", "amq.topic", "to.#")
        for channel, key in zip(channels, ("to.it", "not.to.it"), strict=True):
            channel.basic_publish("amq.topic", key, b"x")
        result = adapter.clients().connections(Query(vhost="/", queue="filled"))
        assert [row.name for row in result.rows] == ["filler"]


def test_channels_and_consumers_report_unacked_messages(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    with channel_on(cluster, "node1") as publisher, connect_named(cluster, "node2", "slowpoke") as connection:
        publisher.queue_declare("held", durable=True)
        publisher.confirm_delivery()
        for _ in range(5):
            publisher.basic_publish("", "held", b"x")
        channel = connection.channel()
        channel.basic_qos(prefetch_count=3)
        delivery_tags: list[int] = []
        channel.basic_consume(
            "held",
            lambda ch, method, properties, body: delivery_tags.append(method.delivery_tag),
            consumer_tag="slow",
            arguments={"x-priority": 7},
        )
        cluster.wait_for(
            lambda: connection.process_data_events(0.05) or len(delivery_tags) == 3,
            "three messages are delivered",
        )
        row = consumers(adapter, "held")["slow"]
        assert row.node == "node2"
        assert row.prefetch == 3
        assert row.outstanding == 3
        assert row.priority == 7
        assert row.full
        assert row.no_ack is False
        assert row.exclusive is False
        assert row.active is True
        assert row.delivered == 3
        assert row.acked == 0
        assert row.last_ack_age is None
        assert row.oldest_age is not None
        client = adapter.clients().client(row.connection)
        assert client.connection.name == "slowpoke"
        assert client.connection.unacked == 3
        held = next(item for item in client.channels if item.number == row.channel)
        assert held.prefetch == 3
        assert held.unacked == 3
        assert held.consumers == 1
        assert held.confirms is False
        assert [item.tag for item in client.consumers] == ["slow"]
        channel.basic_ack(delivery_tags[1], multiple=True)
        acked = cluster.wait_for(
            lambda: next((r for r in consumers(adapter, "held").values() if r.acked == 2), None), "two acked"
        )
        assert acked.last_ack_age is not None
        publishing = [row for row in adapter.clients().channels(Query(count=100)).rows if row.confirms]
        assert [(row.published, row.unconfirmed) for row in publishing] == [(5, 0)]


def test_connection_rates_are_measured_on_demand(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    with channel_on(cluster, "node1") as channel, connect_named(cluster, "node1", "busy") as connection:
        channel.queue_declare("rated", durable=True)
        busy = connection.channel()

        def connection_with_rates() -> Connection | None:
            for _ in range(50):
                busy.basic_publish("", "rated", b"x" * 100)
            connection.process_data_events(0)
            row = adapter.clients().connections(Query(search="busy")).rows[0]
            return row if row.publish_rate and (row.receive_rate or 0) > 100 else None

        cluster.wait_for(connection_with_rates, "the rates are reported")


def test_single_active_consumer_is_distinguished_from_waiting_ones(
    cluster: Cluster, adapter: EmbeddedCluster
) -> None:
    with channel_on(cluster, "node2") as first, channel_on(cluster, "node3") as second:
        first.queue_declare("single", durable=True, arguments={"x-single-active-consumer": True})
        first.basic_consume("single", lambda *args: None, consumer_tag="first")
        second.basic_consume("single", lambda *args: None, consumer_tag="second")
        rows = consumers(adapter, "single")
        assert rows["first"].active is True
        assert rows["second"].active is False
        assert rows["second"].state == "waiting"
        waiting = adapter.clients().consumers(Query(queue="single", state="waiting"))
        assert [row.tag for row in waiting.rows] == ["second"]
        first.connection.close()
        cluster.wait_for(lambda: consumers(adapter, "single")["second"].active, "the second one takes over")


def test_a_client_is_closed_with_a_reason(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    connection = connect(cluster, "node3")
    client = adapter.clients().connections(Query(node="node3")).rows[-1]
    adapter.clients().close(client.id, "maintenance at noon")
    assert wait_until_closed(cluster, connection) == (320, "CONNECTION_FORCED - maintenance at noon")
    cluster.wait_for(
        lambda: not adapter.clients().connections(Query(node="node3")).rows,
        "the connection is no longer listed",
    )
    with pytest.raises(NotFound):
        adapter.clients().close(client.id, "again")
    with pytest.raises(NotFound):
        adapter.clients().client("nobody-1")
