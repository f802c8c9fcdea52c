"""Message history: each message's consumers and outcome, before and after a leader is killed."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.queue_protocol.recorder import JOURNAL_INTERVAL_MS
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

QUEUE = "orders"
DLQ = "orders.dead"


def named_channel(cluster: Cluster, name: str, node: str) -> BlockingChannel:
    parameters = pika.ConnectionParameters(
        "127.0.0.1", cluster.node(node).amqp, client_properties={"connection_name": name}
    )
    return pika.BlockingConnection(parameters).channel()


def rows(cluster: Cluster, queue: str = QUEUE, **params: Any) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = cluster.control.call("history", {"name": queue, "count": 500, **params})[
        "messages"
    ]
    return messages


def outcomes(cluster: Cluster, queue: str = QUEUE) -> list[str]:
    return [row["outcome"] for row in rows(cluster, queue, first=0)]


def events(row: dict[str, Any]) -> list[tuple[str, str | None]]:
    """Return (event, consumer tag) for each step of a message's trace."""
    return [(step["event"], step["by"] and step["by"]["tag"]) for step in row["steps"]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with a queue of twelve messages that cover every outcome."""
    with Cluster(tmp_path_factory.mktemp("history")) as started_cluster:
        started_cluster.start()
        publisher = named_channel(started_cluster, "maker", "node1")
        publisher.confirm_delivery()
        publisher.queue_declare(DLQ, durable=True)
        limits = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DLQ, "x-delivery-limit": 2}
        publisher.queue_declare(QUEUE, durable=True, arguments=limits)
        for number in range(12):
            properties = pika.BasicProperties(expiration="1" if number == 8 else None)
            publisher.basic_publish("", QUEUE, b"%d" % number, properties)

        first = named_channel(started_cluster, "billing", "node1")
        first.basic_qos(prefetch_count=3)
        deliveries = [method for method, _, _ in islice(first.consume(QUEUE, consumer_tag="one"), 3)]
        second = named_channel(started_cluster, "shipping", "node2")
        method, _, _ = second.basic_get(QUEUE)
        assert method is not None
        second.basic_ack(method.delivery_tag)  # 3: basic.get
        first.basic_ack(deliveries[0].delivery_tag)  # 0
        first.basic_reject(deliveries[1].delivery_tag, requeue=False)  # 1: dead-lettered
        first.connection.close()  # 2 is requeued; 4 and 5 were in flight.
        reconnected = named_channel(started_cluster, "shipping again", "node3")
        reconnected.basic_qos(prefetch_count=1)
        for method, _, body in reconnected.consume(
            QUEUE, consumer_tag="two", inactivity_timeout=WAIT_TIMEOUT_S
        ):
            assert method is not None
            if body == b"4" and not method.redelivered:
                reconnected.basic_nack(method.delivery_tag, requeue=True)
            elif body == b"6":
                # Repeated until the delivery limit is reached.
                reconnected.basic_nack(method.delivery_tag, requeue=True)
            elif body == b"9":
                break  # Leave it unacked.
            else:
                reconnected.basic_ack(method.delivery_tag)
        started_cluster.wait_for(
            lambda: started_cluster.queue(QUEUE)["messages"] == 3, "three messages remain"
        )
        started_cluster.wait_for(
            lambda: started_cluster.queue(DLQ)["messages"] == 3, "three messages are dead-lettered"
        )
        yield started_cluster


def test_outcomes(cluster: Cluster) -> None:
    assert outcomes(cluster) == [
        "acked",
        "dead_lettered",
        "acked",
        "acked",
        "acked",
        "acked",
        "dead_lettered",
        "acked",
        "dead_lettered",
        "unacked",
        "ready",
        "ready",
    ]


def test_message_traces(cluster: Cluster) -> None:
    history = rows(cluster, first=0)
    assert events(history[0]) == [("delivered", "one"), ("acked", "one")]
    assert events(history[1]) == [("delivered", "one"), ("rejected", "one"), ("dead_lettered", None)]
    assert history[1]["reason"] == "rejected"
    assert events(history[2]) == [
        ("delivered", "one"),
        ("abandoned", "one"),
        ("redelivered", "two"),
        ("acked", "two"),
    ]
    get = history[3]["settled_by"]
    assert get["connection"] == "shipping"
    assert get["get"] is True
    assert get["node"] == "node2"
    events_of_6 = [event for event, _ in events(history[6])]
    assert events_of_6 == [
        "delivered",
        "returned",
        *["redelivered", "returned"] * 2,
        "delivery_limit",
        "dead_lettered",
    ]
    assert history[6]["reason"] == "delivery_limit"
    assert events(history[8]) == [("expired", None), ("dead_lettered", None)]
    assert history[8]["reason"] == "expired"
    holder_of_9 = history[9]["held_by"]
    assert holder_of_9["tag"] == "two"
    assert holder_of_9["connection"] == "shipping again"
    assert holder_of_9["node"] == "node3"
    assert holder_of_9["user"] == "guest"
    assert events(history[10]) == []
    for row in history:
        times = [row["at"] - 0.1, *(step["at"] for step in row["steps"])]
        assert times == sorted(times)
        assert row["at"] - 1 < times[-1] < time.time() + 1


def test_filters_by_outcome_and_consumer(cluster: Cluster) -> None:
    def positions(**params: Any) -> list[int]:
        return [row["position"] for row in rows(cluster, **params)]

    assert positions(outcome="dead_lettered") == [1, 6, 8]
    assert positions(outcome="dead_lettered", first=2) == [6, 8]
    assert positions(outcome="dead_lettered", before=8, count=1) == [6]
    assert positions(consumer="BILLING")[:3] == [0, 1, 2]
    assert positions(consumer="one", outcome="acked")[:2] == [0, 2]
    assert positions(consumer="node2") == [3]
    assert positions(outcome="purged") == []
    assert positions(search="10") == [10]
    assert positions(search=f"routing_key={QUEUE} 1*", outcome="ready") == [10, 11]
    assert positions(search="expiration=1") == [8]
    page = cluster.control.call("history", {"name": QUEUE, "first": 0, "count": 2, "outcome": "acked"})
    assert page["first"] == 0
    assert page["next"] == 3
    with pytest.raises(ControlError, match="a quotation mark is missing"):
        positions(search='"10')
    with pytest.raises(ControlError, match="'outcome' must be one of"):
        rows(cluster, outcome="lost")


def test_history_survives_leader_kill(cluster: Cluster) -> None:
    before = [events(row) for row in rows(cluster, first=0)]
    # A journal that is due precedes the ack below in the log, so it is committed with that ack at the latest.
    journal_due_at = time.time() + JOURNAL_INTERVAL_MS / 1000
    cluster.wait_for(lambda: time.time() > journal_due_at, "the journal of these events is due")
    leader = cluster.queue(QUEUE)["leader"]
    third = named_channel(
        cluster, "late", next(name for name in cluster.names if name not in (leader, "node3"))
    )
    method, _, _ = third.basic_get(QUEUE)
    assert method is not None
    third.basic_ack(method.delivery_tag)  # 10, just before the kill.
    cluster.wait_for(lambda: outcomes(cluster)[10] == "acked", "the message is acknowledged")
    cluster.kill(leader)
    cluster.wait_for(
        lambda: cluster.queue(QUEUE)["leader"] not in (None, leader), "another node is the leader"
    )
    cluster.wait_for(lambda: len(rows(cluster, first=0)) == 12, "the new leader returns the history")
    history = rows(cluster, first=0)
    assert [events(row) for row in history[:9]] == before[:9]
    assert history[10]["outcome"] == "acked"  # This holds even if the journal was lost with the leader.
    if leader != "node3":
        cluster.wait_for(
            lambda: events(rows(cluster, first=9)[0])[-1] == ("held", "two"),
            "the consumer's node has reported the unacked message",
        )
