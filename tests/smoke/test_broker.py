"""Smoke tests of the broker on three real node processes. ``tests/cluster`` covers each topic in depth."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pika
import pytest

from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic

pytestmark = pytest.mark.slow

QUEUE: Final = "orders"
BODIES: Final = [f"order {number}".encode() for number in range(50)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A running cluster with one durable queue."""
    with Cluster(tmp_path / "home") as cluster:
        cluster.start()
        with channel_on(cluster, "node1") as channel:
            channel.queue_declare(QUEUE, durable=True)
        yield cluster
        print(cluster.log_tails())  # pytest shows this only if the test failed.


def publish_confirmed(cluster: Cluster, node: str) -> None:
    """Publish ``BODIES``. pika waits for each confirm and raises on a nack or a return."""
    with channel_on(cluster, node) as channel:
        channel.confirm_delivery()
        for body in BODIES:
            channel.basic_publish("", QUEUE, body, pika.BasicProperties(delivery_mode=2), mandatory=True)


def assert_queue_holds_bodies(cluster: Cluster, node: str) -> None:
    """Drain the queue and assert that it held each of ``BODIES`` once, in order."""
    with channel_on(cluster, node) as channel:
        assert count(channel, QUEUE) == len(BODIES)
        assert [get(channel, QUEUE)[2] for _ in BODIES] == BODIES
        assert channel.basic_get(QUEUE)[0] is None


def test_confirmed_messages_are_delivered_in_order_through_another_node(cluster: Cluster) -> None:
    publish_confirmed(cluster, "node2")
    assert_queue_holds_bodies(cluster, "node3")


def test_no_confirmed_message_is_lost_when_the_leader_is_killed(cluster: Cluster) -> None:
    leader = cluster.leader(QUEUE)
    ports = [cluster.node(name).amqp for name in cluster.followers(QUEUE)]
    traffic = Traffic(QUEUE)
    traffic.consume(ports)
    traffic.publish(ports[::-1])
    cluster.wait_for(lambda: traffic.confirmed() >= 500, "messages are confirmed")

    cluster.kill(leader)
    cluster.wait_for_leader(QUEUE, other_than=leader)
    target = traffic.confirmed() + 500
    cluster.wait_for(lambda: traffic.confirmed() >= target, "the new leader confirms messages")
    traffic.finish().check()


def test_confirmed_messages_survive_a_crash_of_all_nodes(cluster: Cluster) -> None:
    publish_confirmed(cluster, "node1")
    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    cluster.leader(QUEUE)
    assert_queue_holds_bodies(cluster, "node2")
