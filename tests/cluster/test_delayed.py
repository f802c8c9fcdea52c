"""Delayed and consistent hash exchanges in a cluster: through any node, and across failover and restart."""

from __future__ import annotations

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster


@pytest.fixture
def delayed(cluster: Cluster) -> Cluster:
    with channel_on(cluster, "node1") as channel:
        channel.exchange_declare(
            "later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"}
        )
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "later", "k")
    return cluster


def publish(channel: BlockingChannel, body: str, delay: int) -> None:
    properties = pika.BasicProperties(delivery_mode=2, headers={"x-delay": delay})
    channel.basic_publish("later", "k", body.encode(), properties)


def test_delayed_messages_can_be_browsed_released_and_discarded(delayed: Cluster) -> None:
    exchange: dict[str, object] = {"name": "later"}
    with channel_on(delayed, "node1") as channel:
        channel.confirm_delivery()
        for body in ("released", "discarded", "stays"):
            publish(channel, body, 3_600_000)
        assert [queue["name"] for queue in delayed.snapshot()["queues"]] == ["q"]
        for node in delayed.names:
            waiting = delayed.control.call("waiting", exchange, node=node)
            assert waiting["messages"] == 3
            assert waiting["bytes"] == len("releaseddiscardedstays")
        browsed = delayed.control.call("browse", {**exchange, "kind": "delayed"})["messages"]
        assert [(row["payload"], round(row["due"] - row["at"])) for row in browsed] == [
            ("released", 3600),
            ("discarded", 3600),
            ("stays", 3600),
        ]
        release_params = {**exchange, "count": 10, "positions": [0]}
        assert delayed.control.call("release_delayed", release_params)["done"] == 1
        # A repeated request, as after a lost response, releases nothing twice.
        assert delayed.control.call("release_delayed", release_params)["done"] == 0
        discard_params = {**release_params, "positions": [1], "discard": True}
        assert delayed.control.call("release_delayed", discard_params)["done"] == 1
        method, properties, body = get(channel, "q")
        assert method.exchange == "later"
        assert properties.headers == {"x-delay": -3_600_000}
        assert body == b"released"
        delayed.wait_for(
            lambda: delayed.control.call("waiting", exchange)["messages"] == 1,
            "only one message is still delayed",
        )
        assert count(channel, "q") == 0


def test_delayed_messages_survive_node_kill(delayed: Cluster) -> None:
    with channel_on(delayed, "node2") as channel:
        channel.confirm_delivery()
        for i in range(50):
            publish(channel, str(i), 1500 + i)
    delayed.kill("node1")
    missing = {str(i).encode() for i in range(50)}
    with channel_on(delayed, "node2") as channel:
        while missing:  # A message that was being released when its node died may be delivered twice.
            missing.discard(get(channel, "q")[2])


def test_delayed_messages_survive_full_cluster_restart(delayed: Cluster) -> None:
    with channel_on(delayed, "node3") as channel:
        channel.confirm_delivery()
        publish(channel, "m", 1500)
        publish(channel, "much later", 3_600_000)
    for name in delayed.names:
        delayed.kill(name)
    for name in delayed.names:
        delayed.start_node(name)
    delayed.wait_until_complete()
    with channel_on(delayed, "node1") as channel:
        assert get(channel, "q")[2] == b"m"
        assert count(channel, "q") == 0


@pytest.mark.slow
def test_many_messages_due_at_once_are_all_released(delayed: Cluster) -> None:
    total = 5_000
    with channel_on(delayed, "node1") as channel:
        for i in range(total):
            publish(channel, str(i), 1000)
        channel.confirm_delivery()
        publish(channel, "last", 1001)
        delayed.wait_for(lambda: count(channel, "q") > total, "all are released")


def test_consistent_hash_sends_a_key_to_one_queue_through_every_node(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.exchange_declare("h", "x-consistent-hash", durable=True)
        for queue in ("a", "b"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "h", "1")
    keys = [f"key-{i}" for i in range(40)]
    for node in cluster.names:
        with channel_on(cluster, node) as channel:
            channel.confirm_delivery()
            for key in keys:
                channel.basic_publish("h", key, key.encode())
    with channel_on(cluster, "node1") as channel:
        bodies_a = [get(channel, "a")[2] for _ in range(count(channel, "a"))]
        bodies_b = [get(channel, "b")[2] for _ in range(count(channel, "b"))]
    assert len(bodies_a) + len(bodies_b) == 3 * len(keys)
    assert not set(bodies_a) & set(bodies_b)
    assert bodies_a
    assert bodies_b
