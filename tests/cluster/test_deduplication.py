"""Queues and exchanges with deduplication drop duplicates, on any node and across a failover."""

from __future__ import annotations

from itertools import cycle

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.harness import Cluster
from tests.timeouts import until


def confirm_channel(cluster: Cluster, name: str) -> BlockingChannel:
    parameters = pika.ConnectionParameters("127.0.0.1", cluster.node(name).amqp)
    amqp_channel = pika.BlockingConnection(parameters).channel()
    amqp_channel.confirm_delivery()
    return amqp_channel


def publish(amqp_channel: BlockingChannel, exchange: str, key: str, number: object) -> None:
    properties = pika.BasicProperties(headers={"x-deduplication-header": number})
    amqp_channel.basic_publish(exchange, key, b"%s" % str(number).encode(), properties)


def drain_bodies(amqp_channel: BlockingChannel, queue: str) -> list[bytes]:
    """Remove all messages from the queue and return their bodies."""
    bodies = []
    while (item := amqp_channel.basic_get(queue, auto_ack=True))[0] is not None:
        bodies.append(item[2])
    return bodies


@pytest.mark.parametrize("deduplicated_by", ["queue", "exchange"])
def test_each_key_is_delivered_once_across_nodes_and_leaders(cluster: Cluster, deduplicated_by: str) -> None:
    dedup_arguments = {"x-message-deduplication": True, "x-cache-size": 1000}
    setup = confirm_channel(cluster, "node1")
    setup.exchange_declare(
        "in", "fanout", durable=True, arguments=dedup_arguments if deduplicated_by == "exchange" else None
    )
    for queue in ("one", "two"):
        setup.queue_declare(
            queue, durable=True, arguments=dedup_arguments if deduplicated_by == "queue" else None
        )
        setup.queue_bind(queue, "in")
    channels = cycle([confirm_channel(cluster, name) for name in cluster.names])
    for number in range(30):
        publish(next(channels), "in", "", number)
        publish(next(channels), "in", "", number)
        if number == 15:
            cluster.control.call("transfer_leadership", {"vhost": "/", "name": "one", "target": None})
    for queue in ("one", "two"):
        assert drain_bodies(setup, queue) == [b"%d" % number for number in range(30)]

    # The broker has stored this message, so a shovel between its queues must not lose it.
    setup.queue_declare("parked", durable=True)
    publish(setup, "", "parked", 0)
    value = {"src-uri": "amqp://", "src-queue": "parked", "dest-uri": "amqp://", "dest-exchange": "in"}
    cluster.control.call(
        "set_parameter", {"vhost": "/", "component": "shovel", "name": "back", "value": value}
    )
    assert until(lambda: drain_bodies(setup, "one"), "the shoveled message arrives") == [b"0"]
