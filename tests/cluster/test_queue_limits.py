"""Queue length limits, queue TTL and single active consumer.

The tests use pika on nodes that do not lead the queue, including leader changes in the middle.
"""

from __future__ import annotations

from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, connect, count
from tests.cluster.harness import Cluster


def declare(cluster: Cluster, queue: str, **arguments: object) -> str:
    """Declare a durable queue and return a node that does not lead it."""
    queue_arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    with channel_on(cluster, cluster.names[0]) as channel:
        channel.queue_declare(queue, durable=True, arguments=queue_arguments)
    return cluster.followers(queue)[0]


def publish_accepted(channel: BlockingChannel, queue: str, *bodies: bytes, exchange: str = "") -> list[bytes]:
    """Publish with confirms and return the bodies that were not nacked."""
    channel.confirm_delivery()
    accepted = []
    for body in bodies:
        try:
            channel.basic_publish(exchange, queue, body)
        except pika.exceptions.NackError:
            continue
        accepted.append(body)
    return accepted


def kill_leader(cluster: Cluster, queue: str) -> None:
    """Kill the leader of ``queue`` and wait for its successor."""
    leader = cluster.leader(queue)
    cluster.kill(leader)
    cluster.wait_for_leader(queue, leader)


def test_burst_is_acked_and_nacked_per_message(cluster: Cluster) -> None:
    """Messages from two channels in one batch each get their own ack or nack."""
    node = declare(cluster, "burst", max_length=3, overflow="reject-publish")
    confirms: dict[int, list[tuple[str, int, bool]]] = {1: [], 2: []}
    confirming: list[Any] = []

    def on_connection_open(connection: Any) -> None:
        for number in confirms:
            connection.channel(channel_number=number, on_open_callback=on_channel_open)

    def on_channel_open(channel: Any) -> None:
        channel.confirm_delivery(on_confirm, callback=lambda _: publish(channel))

    def publish(channel: Any) -> None:
        confirming.append(channel)
        if len(confirming) == len(confirms):
            for confirm_channel in 3 * sorted(confirming, key=lambda candidate: candidate.channel_number):
                confirm_channel.basic_publish("", "burst", b"x")

    def on_confirm(frame: Any) -> None:
        method = frame.method
        confirms[frame.channel_number].append((method.NAME, method.delivery_tag, method.multiple))
        if all(len(outcomes(channel_confirms)) == 3 for channel_confirms in confirms.values()):
            client.close()

    client = pika.SelectConnection(
        pika.ConnectionParameters("127.0.0.1", cluster.node(node).amqp),
        on_open_callback=on_connection_open,
        on_close_callback=lambda connection, _: connection.ioloop.stop(),
    )
    client.ioloop.start()
    assert outcomes(confirms[1]) == {1: "Basic.Ack", 2: "Basic.Ack", 3: "Basic.Nack"}
    assert outcomes(confirms[2]) == {1: "Basic.Ack", 2: "Basic.Nack", 3: "Basic.Nack"}


def outcomes(confirms: list[tuple[str, int, bool]]) -> dict[int, str]:
    """Return the confirm method for each delivery tag. ``multiple`` covers all earlier tags."""
    by_tag: dict[int, str] = {}
    for name, tag, multiple in confirms:
        for covered_tag in range(1 if multiple else tag, tag + 1):
            by_tag.setdefault(covered_tag, name)
    return by_tag


def test_publish_is_nacked_when_one_of_several_queues_is_full(cluster: Cluster) -> None:
    node = declare(cluster, "narrow", max_length=1, overflow="reject-publish")
    with channel_on(cluster, node) as channel:
        channel.queue_declare("wide", durable=True)
        channel.exchange_declare("both", "fanout", durable=True)
        for queue in ("narrow", "wide"):
            channel.queue_bind(queue, "both")
        assert publish_accepted(channel, "", b"a", b"b", b"c", exchange="both") == [b"a"]
        assert count(channel, "narrow") == 1
        assert count(channel, "wide") == 3


def test_partially_rejected_transaction_closes_channel(cluster: Cluster) -> None:
    node = declare(cluster, "tx", max_length=1, overflow="reject-publish")
    with channel_on(cluster, node) as channel:
        channel.tx_select()
        channel.basic_publish("", "tx", b"a")
        channel.basic_publish("", "tx", b"b")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="partial tx completion"):
            channel.tx_commit()


# Queue TTL


def exists(cluster: Cluster, node: str, queue: str) -> bool:
    with channel_on(cluster, node) as channel:
        try:
            channel.queue_declare(queue, passive=True)
        except pika.exceptions.ChannelClosedByBroker:
            return False
        return True


def is_deleted(cluster: Cluster, queue: str) -> bool:
    """Check through the control API, because a declare would count as use of the queue."""
    return all(row["name"] != queue for row in cluster.snapshot()["queues"])


def test_unused_transient_queue_expires(cluster: Cluster) -> None:
    with channel_on(cluster, "node2") as channel:
        queue = channel.queue_declare("", exclusive=True, arguments={"x-expires": 1000}).method.queue
        cluster.wait_for(lambda: is_deleted(cluster, queue), "the queue expires")


def test_messages_of_expired_queue_are_not_dead_lettered(cluster: Cluster) -> None:
    node = declare(cluster, "cargo", expires=3000, dead_letter_exchange="", dead_letter_routing_key="wreck")
    declare(cluster, "wreck")
    with channel_on(cluster, node) as channel:
        publish_accepted(channel, "cargo", b"x")
        cluster.wait_for(lambda: is_deleted(cluster, "cargo"), "the queue expires")
        assert count(channel, "wreck") == 0


def test_queue_expires_under_new_leader(cluster: Cluster) -> None:
    declare(cluster, "lease", expires=1500)
    kill_leader(cluster, "lease")
    cluster.wait_for(lambda: is_deleted(cluster, "lease"), "the queue expires")
    assert not exists(cluster, cluster.running()[0], "lease")


# Single active consumer


class Consumers:
    """Consumers of one queue, each with its own connection."""

    def __init__(self, cluster: Cluster, queue: str, nodes: list[str]) -> None:
        self.cluster = cluster
        self.bodies_by_consumer: list[list[bytes]] = []
        self.connections = []
        for node in nodes:
            connection = connect(cluster, node)
            channel = connection.channel()
            channel.basic_qos(prefetch_count=10)
            received: list[bytes] = []
            self.bodies_by_consumer.append(received)

            def on_message(
                channel: Any, method: Any, _: Any, body: bytes, received: list[bytes] = received
            ) -> None:
                received.append(body)
                channel.basic_ack(method.delivery_tag)

            channel.basic_consume(queue, on_message)
            self.connections.append(connection)

    def wait(self, number: int, count: int) -> None:
        """Wait until consumer ``number`` has received ``count`` messages."""

        def received() -> bool:
            for connection in self.connections:
                if connection.is_open:
                    connection.process_data_events(0)
            return len(self.bodies_by_consumer[number]) >= count

        self.cluster.wait_for(received, f"consumer {number} gets {count} messages")

    def close(self) -> None:
        for connection in self.connections:
            if connection.is_open:
                connection.close()


def test_active_consumer_stays_active_under_new_leader(cluster: Cluster) -> None:
    declare(cluster, "single", single_active_consumer=True)
    first, second = cluster.followers("single")
    consumers = Consumers(cluster, "single", [second, first, second])
    with channel_on(cluster, first) as channel:
        publish_accepted(channel, "single", b"a")
        consumers.wait(0, 1)
        kill_leader(cluster, "single")
        publish_accepted(channel, "single", b"b", b"c")
        consumers.wait(0, 3)
        consumers.connections[0].close()
        publish_accepted(channel, "single", b"d")
        consumers.wait(1, 1)
    assert consumers.bodies_by_consumer == [[b"a", b"b", b"c"], [b"d"], []]
    consumers.close()
