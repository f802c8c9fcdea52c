"""The values that RabbitMQ's dashboards and exporters read, compared with what a client sent and received."""

from __future__ import annotations

import time
from typing import Any

import httpx
import pika
import pytest

from tests.cluster.harness import Cluster
from tests.cluster.http_api.test_prometheus import scrape, total

SIZES = (200_000, 7, 3000, 0, 100, 101, 50_000)


def connect(cluster: Cluster, node: str = "node1") -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", cluster.node(node).amqp))


@pytest.mark.parametrize("is_durable", [False, True])
def test_queue_sizes(cluster: Cluster, api: httpx.Client, is_durable: bool) -> None:
    def read_queue() -> Any:
        return api.get("queues/%2F/mixed").json()

    with connect(cluster) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("mixed", durable=is_durable)
        for timestamp, size in enumerate(SIZES, 1000):
            channel.basic_publish(
                "", "mixed", bytes(size), pika.BasicProperties(message_id="a", timestamp=timestamp)
            )
        for _ in range(3):
            channel.basic_get("mixed")
        channel.basic_ack(1)
        used, unused = ("persistent", "ram") if is_durable else ("ram", "persistent")
        expected = {
            "message_bytes": sum(SIZES[1:]),
            "message_bytes_unacknowledged": sum(SIZES[1:3]),
            "message_bytes_ready": sum(SIZES[3:]),
            f"message_bytes_{used}": sum(SIZES[1:]),
            f"messages_{used}": 6,
            f"messages_{unused}": 0,
            "head_message_timestamp": 1001,
        }
        cluster.wait_for(lambda: expected.items() <= read_queue().items(), "the sizes")
        metrics = {"unacked_bytes": sum(SIZES[1:3]), "ready_bytes": sum(SIZES[3:]), used: 6, unused: 0}
        cluster.wait_for(
            lambda: {name: total(cluster, f"rabbitmq_queue_messages_{name}") for name in metrics} == metrics,
            "the metrics",
        )
        if is_durable:
            target = cluster.followers("mixed")[0]
            cluster.control.call("transfer_leadership", {"name": "mixed", "target": target})
            moved = {**expected, "node": target}
            cluster.wait_for(lambda: moved.items() <= read_queue().items(), "the sizes at the new leader")
        else:
            assert read_queue()["memory"] == pytest.approx(sum(SIZES[1:]), rel=0.1)


def test_message_size_counts_each_publish_once(cluster: Cluster, api: httpx.Client) -> None:
    def read_sizes() -> list[float]:
        name = "rabbitmq_message_size_bytes_"
        values = {
            s.labels.get("le", s.name.removeprefix(name)): s.value
            for s in scrape(cluster, "node2")
            if s.name.startswith(name)
        }
        return [values[key] for key in ("100.0", "count", "sum")]

    small, count, size_sum = read_sizes()
    with connect(cluster, "node2") as connection:
        channel = connection.channel()
        channel.exchange_declare("events")
        for queue in ("a", "b", "c"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "events", "bound")
        for size in SIZES:
            for key in ("bound", "unroutable"):
                channel.basic_publish("events", key, bytes(size))
    cluster.wait_for(lambda: read_sizes() == [small + 6, count + 14, size_sum + 2 * sum(SIZES)], "the sizes")
    expected = {"publish_in": 14, "publish_out": 21}
    cluster.wait_for(
        lambda: any(
            expected.items() <= row.get("message_stats", {}).items() for row in api.get("exchanges").json()
        ),
        "the exchange's counters",
    )


def test_raft_indexes_follow_the_log(cluster: Cluster) -> None:
    def read(node: str) -> dict[str, float]:
        samples = scrape(cluster, node, "/metrics/per-object")
        return {
            s.name.removeprefix("rabbitmq_raft_"): s.value for s in samples if s.labels.get("queue") == "log"
        }

    cluster.control.call("declare_queue", {"name": "log"})
    leader = cluster.leader("log")
    followers = cluster.followers("log")
    with connect(cluster, leader) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("", "log", b"")
        before = read(leader)["commit_index"]
        for _ in range(10):
            started = time.monotonic()
            channel.basic_publish("", "log", b"")
        confirm_latency_s = time.monotonic() - started
    values = read(leader)
    assert 0 < values["commit_latency_seconds"] <= confirm_latency_s
    assert values["term"] == cluster.queue("log")["term"]
    assert values["snapshot_index"] <= values["commit_index"] == values["last_written_index"] == before + 10
    cluster.wait_for(
        lambda: all(read(node)["last_applied"] == before + 10 for node in followers), "the followers"
    )
    assert "commit_latency_seconds" not in read(followers[0])
    assert total(cluster, "rabbitmq_raft_log_commit_index") == 3 * (before + 10)
