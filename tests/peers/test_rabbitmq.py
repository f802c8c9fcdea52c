"""The RabbitMQ adapter reports nodes, queues and clients."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ConnectionClosedByBroker

from brokers import adapters
from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import ClusterUpdate, Queue
from tests.bench.rabbitmq import RabbitCluster
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture
def channel(rabbit: RabbitCluster) -> Iterator[BlockingChannel]:
    """A channel on a connection named "shop"."""
    parameters = pika.ConnectionParameters(
        "127.0.0.1", rabbit.ports[0], client_properties={"connection_name": "shop"}
    )
    connection = pika.BlockingConnection(parameters)
    yield connection.channel()
    if connection.is_open:
        connection.close()


def test_nodes_are_reported(rabbit: RabbitCluster, cluster: Cluster) -> None:
    snapshot = until(lambda: _snapshot_with_statistics(cluster), "the node has statistics")
    node = snapshot.nodes[0]
    assert snapshot.full
    assert node.name == rabbit.node(0)
    assert node.state == "running"
    assert node.amqp == f"127.0.0.1:{rabbit.ports[0]}"
    assert node.version
    assert sum(member.leaders or 0 for member in snapshot.nodes) == len(snapshot.queues)
    assert node.alarms == ()
    usage = cluster.node_control().usage(node.name)
    assert 0 < (usage.memory or 0) < (usage.memory_limit or 0)
    assert usage.memory_parts
    with pytest.raises(RequestRejected, match="rabbitmq-upgrade drain"):
        cluster.node_control().drain(node.name)


def _snapshot_with_statistics(cluster: Cluster) -> ClusterUpdate | None:
    snapshot = cluster.snapshot()
    return snapshot if snapshot.nodes[0].memory else None


@pytest.mark.parametrize("kind", ["classic", "quorum", "stream"])
def test_queues_are_reported(
    rabbit: RabbitCluster, cluster: Cluster, channel: BlockingChannel, kind: str
) -> None:
    name = f"seen/{kind} ü"
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": kind, "x-max-length-bytes": 10_000})
    channel.confirm_delivery()
    for _ in range(3):
        channel.basic_publish("", name, b"four")

    def queue_if_filled() -> Queue | None:
        current = cluster.queue("/", name)
        return current if current.messages == 3 else None

    reported = until(queue_if_filled, f"the {kind} queue has three messages")
    assert reported.type == kind
    assert reported.replicated == (kind != "classic")
    assert reported.state == "running"
    assert reported.leader == rabbit.node(0)
    assert reported.max_bytes == 10_000
    assert [(replica.node, replica.role) for replica in reported.replicas] == [(rabbit.node(0), "leader")]
    assert name in [queue.name for queue in cluster.snapshot().queues]
    channel.queue_delete(name)
    with pytest.raises(NotFound):
        cluster.queue("/", name)


def test_message_routed_to_two_queues_counts_as_one_publish(
    cluster: Cluster, channel: BlockingChannel
) -> None:
    for name in ("once", "twice"):
        channel.queue_declare(name, exclusive=True)
        channel.queue_bind(name, "amq.fanout")
    channel.confirm_delivery()

    def snapshot_with_rates() -> ClusterUpdate | None:
        channel.basic_publish("amq.fanout", "", b"")
        snapshot = cluster.snapshot()
        enqueue_rate = sum(queue.publish_rate or 0.0 for queue in snapshot.queues)
        return (
            snapshot
            if enqueue_rate > snapshot.rates["publish_rate"] > 0 < snapshot.rates["confirm_rate"]
            else None
        )

    until(
        snapshot_with_rates, "the cluster's publish and confirm rates are below the sum of the queues' rates"
    )


def test_client_connection_is_reported_and_can_be_closed(cluster: Cluster, channel: BlockingChannel) -> None:
    channel.queue_declare("work", exclusive=True)
    channel.basic_qos(prefetch_count=2)
    for _ in range(3):
        channel.basic_publish("", "work", b"")
    channel.basic_consume("work", lambda *args: None)
    clients = cluster.clients()

    def find_busy_connection() -> Connection | None:
        return next(
            (row for row in clients.connections().rows if row.name == "shop" and row.unacked == 2), None
        )

    connection = until(find_busy_connection, "the client holds two messages")
    [consumer] = until(lambda: clients.consumers_of(("/", "work")).rows, "the consumer is listed")
    until(
        lambda: clients.consumers_of(("/", "work")).rows[0].full,
        "the consumer has reached its prefetch limit",
    )
    assert consumer.name == "shop"
    assert consumer.prefetch == 2
    client = clients.client(connection.id)
    assert len(client.channels) == 1
    assert client.consumers[0].tag == consumer.tag
    clients.close(connection.id, "très long")
    with pytest.raises(ConnectionClosedByBroker, match="320.*très long"):
        until(lambda: channel.connection.process_data_events(1), "the connection is closed")


def test_connection_test_detects_cli_commands_for_another_cluster(
    rabbit: RabbitCluster, options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = rabbit.commands(tmp_path / "bin")
    monkeypatch.setenv("PATH", str(folder), prepend=":")
    cluster = adapters.connect(
        adapters.RABBITMQ, {**options, "urls": rabbit.urls[:1], "commands": {"by": "local"}}
    )
    assert cluster.test_connection().warnings == ()
    (folder / "rabbitmqctl").write_text("#!/bin/sh\necho rabbitmq-cluster-id-of-another\n")
    assert "a different cluster" in cluster.test_connection().warnings[0]
