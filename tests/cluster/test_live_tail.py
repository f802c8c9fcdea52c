"""Live tails see the messages of all nodes, change nothing, and end without the console's help."""

from __future__ import annotations

from typing import Any

import pika
import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.management.tails import MAX_TAILS
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster


def read(cluster: Cluster, kind: str, name: str, search: str = "") -> dict[str, Any]:
    batch: dict[str, Any] = cluster.control.call(
        "tail", {"id": name, "kind": kind, "name": name, "search": search}
    )
    return batch


def bodies(cluster: Cluster, kind: str, name: str, search: str = "") -> list[str]:
    return sorted(row["payload"] for row in read(cluster, kind, name, search)["messages"])


def wait_until_no_tails(cluster: Cluster) -> None:
    cluster.wait_for(
        lambda: not any(cluster.control.call("tails", {}, node=node) for node in cluster.running()),
        "the leases expire",
    )


def test_exchange_tail_follows_routes_without_changing_them(cluster: Cluster) -> None:
    with channel_on(cluster, "node2") as channel:
        channel.confirm_delivery()
        channel.exchange_declare("front", "fanout")
        channel.exchange_declare("back", "fanout")
        channel.exchange_declare("by-header", "headers")
        channel.exchange_bind("back", "front")
        channel.queue_declare("expiring", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "back"})
        channel.basic_publish("front", "key", b"before")  # caches the route
        assert bodies(cluster, "exchange", "back") == bodies(cluster, "exchange", "by-header") == []
        with pytest.raises(pika.exceptions.UnroutableError):
            channel.basic_publish("front", "key", b"returned", mandatory=True)
        channel.basic_publish("by-header", "", b"computed")
        cluster.control.call("publish", {"exchange": "front", "payload": "operator"})
        assert bodies(cluster, "exchange", "back") == ["operator", "returned"]
        assert bodies(cluster, "exchange", "by-header") == ["computed"]
        channel.basic_publish("", "expiring", b"dead")
        cluster.wait_for(
            lambda: bodies(cluster, "exchange", "back") == ["dead"], "the dead letter is sampled"
        )
    wait_until_no_tails(cluster)


def test_the_number_of_tails_is_limited(cluster: Cluster) -> None:
    params = {"kind": "exchange", "name": "amq.topic"}
    for number in range(MAX_TAILS):
        cluster.control.call("tail", {**params, "id": str(number)})
    with pytest.raises(ControlError, match="limit"):
        cluster.control.call("tail", {**params, "id": "more"})
    for number in range(MAX_TAILS):
        cluster.control.call("tail_stop", {"id": str(number)})
    assert [cluster.control.call("tails", {}, node=node) for node in cluster.names] == [[], [], []]


def test_queue_tail_covers_all_nodes_and_survives_failover(cluster: Cluster) -> None:
    def publish_on_running_nodes() -> None:
        read(cluster, "queue", "watched", "node*")
        for node in cluster.running():
            with channel_on(cluster, node) as channel:
                channel.confirm_delivery()
                channel.basic_publish("", "watched", node.encode())
                channel.basic_publish("", "watched", b"other")

    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("watched", durable=True)
    publish_on_running_nodes()
    assert bodies(cluster, "queue", "watched", "node*") == cluster.names
    leader = cluster.leader("watched")
    cluster.kill(leader)
    cluster.wait_for_leader("watched", leader)
    publish_on_running_nodes()
    assert bodies(cluster, "queue", "watched", "node*") == cluster.running()
    assert read(cluster, "queue", "watched", "node*")["silent"] == [leader]
    cluster.wait_for(lambda: cluster.queue("watched")["ready"] == 10, "no message was consumed")
