"""Leaders are transferred, killed and paused under traffic. No confirmed message is lost and clients continue."""

from __future__ import annotations

import struct
from functools import partial

import pytest

from tests.bench.rawclient import RawClient
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic

QUEUE = "orders"


@pytest.fixture
def traffic(cluster: Cluster) -> Traffic:
    """A publisher and a consumer on every node."""
    RawClient(cluster.node("node1").amqp).declare(QUEUE)
    traffic = Traffic(QUEUE)
    ports = [cluster.node(name).amqp for name in cluster.names]
    for i in range(len(ports)):
        traffic.consume(ports[i:] + ports[:i])
    for i in range(len(ports)):
        traffic.publish(ports[i:] + ports[:i])
    wait_for_traffic(cluster, traffic)
    return traffic


def wait_for_traffic(cluster: Cluster, traffic: Traffic, more: int = 600) -> None:
    target = traffic.confirmed() + more
    cluster.wait_for(lambda: traffic.confirmed() >= target, f"{more} more messages are confirmed")


def test_cluster_without_faults_delivers_everything_once(cluster: Cluster, traffic: Traffic) -> None:
    wait_for_traffic(cluster, traffic)
    counts = traffic.finish().check()
    assert counts["duplicates"] == 0
    assert counts["reconnects"] == 0


def test_leadership_transfer_does_not_disconnect_clients(cluster: Cluster, traffic: Traffic) -> None:
    for _ in range(2):
        leader = cluster.leader(QUEUE)
        transfer = cluster.control.call("transfer_leadership", {"vhost": "/", "name": QUEUE, "target": None})
        assert transfer["from"] == leader
        assert transfer["to"] != leader
        assert transfer["unavailable_ms"] > 0
        assert cluster.wait_for_leader(QUEUE, leader) == transfer["to"]
        wait_for_traffic(cluster, traffic)
    counts = traffic.finish().check()
    assert counts["reconnects"] == 0
    row = cluster.queue(QUEUE)
    assert row["last_failover"]["reason"] == "transfer"
    assert row["last_failover"]["to"] == row["leader"]


def test_killed_leader_is_replaced_and_catches_up(cluster: Cluster, traffic: Traffic) -> None:
    leader = cluster.leader(QUEUE)
    cluster.kill(leader)
    cluster.wait_for_leader(QUEUE, leader)
    wait_for_traffic(cluster, traffic)
    cluster.restart(leader)
    wait_for_traffic(cluster, traffic)
    # Messages that a dead node's consumers had not acked are redelivered and must be consumed too.
    counts = traffic.finish(is_queue_empty=partial(_is_empty, cluster)).check()
    cluster.wait_until_caught_up(QUEUE)
    cluster.wait_for(partial(_is_empty, cluster), "all messages are acknowledged")
    assert cluster.queue(QUEUE)["last_failover"]["reason"] == "crash"
    # The kill disconnects only one publisher, because the others are connected to surviving nodes.
    assert counts["reconnects"] <= 3


def _is_empty(cluster: Cluster) -> bool:
    return cluster.queue(QUEUE)["messages"] == 0


def test_paused_leader_is_deposed_and_does_no_harm_when_resumed(cluster: Cluster, traffic: Traffic) -> None:
    leader = cluster.leader(QUEUE)
    cluster.pause(leader)
    cluster.wait_for(partial(_has_other_leader, cluster, leader), "another node is the leader")
    wait_for_traffic(cluster, traffic)
    cluster.resume(leader)
    cluster.wait_until_running(leader)
    wait_for_traffic(cluster, traffic)
    traffic.finish().check()


def _has_other_leader(cluster: Cluster, former: str) -> bool:
    observer = next(name for name in cluster.names if name != former)
    return cluster.queue(QUEUE, node=observer)["leader"] not in (former, None)


def test_minority_confirms_nothing(cluster: Cluster, traffic: Traffic) -> None:
    leader = cluster.leader(QUEUE)
    for name in cluster.followers(QUEUE):
        cluster.kill(name)
    cluster.wait_for(
        lambda: cluster.queue(QUEUE, node=leader)["state"] == "no-quorum",
        "the last node reports that it has no quorum",
    )
    before = traffic.confirmed()
    client = RawClient(cluster.node(leader).amqp)
    client.confirm()
    client.socket.sendall(client.publish_frames(QUEUE, struct.pack(">IQ", 99, 0)))
    client.socket.settimeout(2)
    with pytest.raises(TimeoutError):
        client.frames()
    client.socket.close()
    assert traffic.confirmed() == before
    for name in cluster.names:
        if name != leader:
            cluster.start_node(name)
    cluster.wait_until_complete()
    wait_for_traffic(cluster, traffic)
    history = traffic.finish()
    history.attempted.add((99, 0))
    history.check()
