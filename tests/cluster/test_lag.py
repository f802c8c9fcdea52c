"""Queue statistics and replica lag, as reported by the status stream."""

from __future__ import annotations

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.types import Queue, Replica
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster


@pytest.fixture
def adapter(cluster: Cluster) -> EmbeddedCluster:
    return EmbeddedCluster(cluster.config.home)


def wait_for_counts(cluster: Cluster, adapter: EmbeddedCluster, name: str, **expected: int) -> Queue:
    """Wait until the queue's counters have the expected values, and return the queue."""

    def matching_queue() -> Queue | None:
        queue = adapter.queue("/", name)
        return queue if expected.items() <= queue.counts.items() else None

    return cluster.wait_for(matching_queue, f"{name} has the counts {expected}")


def test_policy_and_dead_letter_target_are_reported(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    adapter.topology().declare_queue("/", "told")
    before = adapter.queue("/", "told")
    assert before.policy is None
    assert before.operator_policy is None
    assert before.dead_letter_exchange is None
    definition = {"dead-letter-exchange": "", "dead-letter-routing-key": "graves"}
    adapter.administration().set_policy(PolicyRow("told", "^told$", "queues", 3, definition, vhost="/"))
    adapter.administration().set_policy(
        PolicyRow("cap", "^told$", vhost="/", definition={"max-length": 9}, operator=True)
    )

    def is_reported() -> bool:
        row = adapter.queue("/", "told")
        return (row.policy, row.operator_policy, row.dead_letter_exchange, row.dead_letter_key) == (
            "told",
            "cap",
            "",
            "graves",
        )

    cluster.wait_for(is_reported, "the queue reports its policies and dead letter target")


def test_message_outcomes_are_counted(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    topology = adapter.topology()
    messages = adapter.messages()
    topology.declare_queue("/", "graves")
    dlx_arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "graves"}
    topology.declare_queue("/", "short", arguments={"x-max-length": 2})
    topology.declare_queue("/", "brief", arguments={"x-message-ttl": 50, **dlx_arguments})
    topology.declare_queue("/", "again", arguments=dlx_arguments)
    for _ in range(5):
        messages.publish("/", "", "short", b"x")
    wait_for_counts(cluster, adapter, "short", published=5, dropped=3)
    messages.publish("/", "", "brief", b"x")
    wait_for_counts(cluster, adapter, "brief", published=1, expired=1, dead_lettered=1)
    messages.publish("/", "", "again", b"x")
    with channel_on(cluster, "node1") as channel:
        first, _, _ = channel.basic_get("again")
        channel.basic_nack(first.delivery_tag, requeue=True)
        second = cluster.wait_for(lambda: channel.basic_get("again")[0], "the message is requeued")
        channel.basic_nack(second.delivery_tag, requeue=False)
    queue = wait_for_counts(cluster, adapter, "again", delivered=2, redelivered=1, dead_lettered=1)
    assert queue.counts["expired"] == 0


def test_consumer_utilization_drops_when_prefetch_is_full(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    adapter.topology().declare_queue("/", "worked")
    assert adapter.queue("/", "worked").consumer_utilisation is None
    with channel_on(cluster, "node1") as channel:
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume("worked", lambda *args: None)
        cluster.wait_for(
            lambda: adapter.queue("/", "worked").consumer_utilisation == 1.0,
            "the consumer has spare capacity",
        )
        for _ in range(3):
            adapter.messages().publish("/", "", "worked", b"x")
        cluster.wait_for(
            lambda: (adapter.queue("/", "worked").consumer_utilisation or 0.0) < 0.5 or None,
            "the consumer's prefetch is full and messages are waiting",
        )


def test_stopped_replica_reports_lag_and_catches_up(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    adapter.topology().declare_queue("/", "followed")
    adapter.messages().publish("/", "", "followed", b"x")
    cluster.wait_until_caught_up("followed")
    stopped_node = cluster.followers("followed")[0]
    cluster.kill(stopped_node)

    def replica() -> Replica:
        return next(row for row in adapter.queue("/", "followed").replicas if row.node == stopped_node)

    cluster.wait_for(lambda: replica().role == "down", "the replica is reported as down")
    for _ in range(10):
        adapter.messages().publish("/", "", "followed", b"x" * 10_000)

    def lagging_replica() -> Replica | None:
        row = replica()
        return row if (row.lag_bytes or 0) >= 90_000 and (row.lag_seconds or 0) > 0.5 else None

    row = cluster.wait_for(lagging_replica, "the replica lags by the new messages")
    assert row.lag is not None
    assert row.lag >= 10
    cluster.restart(stopped_node)
    cluster.wait_until_caught_up("followed")
    caught_up = replica()
    assert caught_up.lag == 0
    assert caught_up.lag_bytes == 0
    assert caught_up.lag_seconds == 0.0
