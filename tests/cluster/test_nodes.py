"""Node maintenance, leader balancing and membership, through the cluster adapter."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.errors import NotFound, RequestRejected
from brokers.embedded.engine.control.api import TransferLeadership
from brokers.embedded.engine.control.protocol import CONFLICT, NOT_FOUND, ControlError
from tests.cluster.clients import channel_on, connect, count, wait_until_closed
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic

QUEUES = [f"n{number}" for number in range(9)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with nine queues, and automatic leader balancing disabled."""
    with Cluster(tmp_path_factory.mktemp("nodes"), env={"MQ_BALANCE_AFTER": "0"}) as cluster:
        cluster.start()
        cluster.control.call("set_automatic_balance", {"on": False})
        with channel_on(cluster, "node1") as channel:
            for queue in QUEUES:
                channel.queue_declare(queue, durable=True)
        yield cluster


@pytest.fixture
def adapter(cluster: Cluster) -> EmbeddedCluster:
    return EmbeddedCluster(cluster.config.home)


def leaders(cluster: Cluster, node: str | None = None) -> Counter[str]:
    rows = cluster.snapshot(node)["queues"]
    return Counter(row["leader"] for row in rows)


def is_balanced(cluster: Cluster) -> bool:
    return leaders(cluster) == {"node1": 3, "node2": 3, "node3": 3}


def test_drained_node_leads_no_queue_until_undrained(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    nodes = adapter.node_control()
    with connect(cluster, "node2") as connection:
        assert nodes.drain("node2").draining
        cluster.wait_for(lambda: nodes.drain_status("node2").done, "all leaderships are transferred")
        cluster.wait_for(lambda: not leaders(cluster)["node2"], "no queue reports node2 as its leader")

        def is_draining() -> bool:
            return {node.name: node.state for node in adapter.snapshot().nodes}["node2"] == "draining"

        cluster.wait_for(
            is_draining, "the draining state is reported, which may lag behind the leader changes"
        )
        assert connection.is_open
        with pytest.raises(RequestRejected, match="drained"):
            adapter.transfer_leadership("/", "n0", "node2")
        adapter.topology().declare_queue("/", "while drained")
        assert cluster.leader("while drained") != "node2"
        adapter.topology().delete_queue(("/", "while drained"))
    cluster.kill("node2")
    cluster.start_node("node2")

    def is_draining_after_restart() -> bool:
        rows = {row["name"]: row["state"] for row in cluster.snapshot("node2")["nodes"]}
        return bool(rows["node2"] == "draining")

    cluster.wait_for(is_draining_after_restart, "node2 is still draining after a restart")
    assert not nodes.undrain("node2").draining
    cluster.wait_until_running("node2")
    with pytest.raises(NotFound):
        nodes.drain("node9")


def test_drain_can_close_client_connections(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    nodes = adapter.node_control()
    connection = connect(cluster, "node3")
    nodes.drain("node3", close_clients=True)
    code, text = wait_until_closed(cluster, connection)
    assert code == 320
    assert "node3 is being drained" in text
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connect(cluster, "node3")
    cluster.wait_for(lambda: nodes.drain_status("node3").connections == 0, "node3 has no connections")
    nodes.undrain("node3")
    connect(cluster, "node3").close()


def test_leaders_are_balanced_manually_and_automatically(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    nodes = adapter.node_control()

    def move_all_leaders_to_node1() -> None:
        for queue in QUEUES:
            if cluster.leader(queue) != "node1":
                # As the balancer does it: an operator's transfer would pin the leader.
                cluster.control.send(TransferLeadership("node1", if_caught_up=True, name=queue))
        cluster.wait_for(lambda: leaders(cluster)["node1"] == 9, "node1 leads all queues")
        cluster.wait_for(
            lambda: nodes.balance().leaders["node1"] == 9, "the balance report shows node1 leading all queues"
        )

    move_all_leaders_to_node1()
    balance = nodes.balance()
    assert not balance.automatic
    assert not balance.even
    assert len(balance.moves) == 6
    assert "is disabled" in balance.waiting
    assert len(nodes.rebalance(2)) == 2
    cluster.wait_for(lambda: nodes.rebalance() or nodes.balance().even, "all planned transfers are done")
    cluster.wait_for(lambda: is_balanced(cluster), "the leaders are balanced")
    move_all_leaders_to_node1()
    nodes.set_automatic_balance(True)
    cluster.wait_for(lambda: is_balanced(cluster), "the leaders are balanced automatically")
    cluster.kill("node2")
    cluster.wait_for(lambda: not leaders(cluster, "node1")["node2"], "other nodes have taken over")
    cluster.restart("node2")
    cluster.wait_for(lambda: is_balanced(cluster), "node2 regains its share of leaders")
    nodes.set_automatic_balance(False)


@pytest.mark.parametrize("busy", [False, True])
def test_transfer_to_hung_node_reports_conflict(cluster: Cluster, busy: bool) -> None:
    leader = cluster.leader("n1")
    target = next(name for name in cluster.names if name != leader)
    params = {"name": "n1", "target": target}
    traffic = Traffic("n1")
    if busy:  # The queue stalls during the transfer, and then the same node leads it again.
        traffic.publish([cluster.node(leader).amqp], pause=0.01)
        cluster.wait_for(traffic.confirmed, "messages are confirmed")
    cluster.pause(target)
    try:
        with pytest.raises(ControlError, match=f"{target} did not become the leader") as exc_info:
            cluster.control.call(
                "transfer_leadership", params, node=leader, timeout=TransferLeadership.timeout_s
            )
    finally:
        cluster.resume(target)
        traffic.stop_publishing()
    assert exc_info.value.code == CONFLICT, (
        "a bulk transfer relies on this code to continue with the next queue"
    )
    cluster.wait_until_complete()


def test_replicas_are_added_and_removed(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    nodes = adapter.node_control()
    adapter.topology().declare_queue("/", "two", arguments={"x-quorum-initial-group-size": 2})
    for n in range(20):
        adapter.messages().publish("/", "", "two", b"%d" % n)
    members = {replica.node for replica in adapter.queue("/", "two").replicas}
    (missing,) = {"node1", "node2", "node3"} - members
    with pytest.raises(NotFound):
        nodes.remove_replica(("/", "two"), missing)
    nodes.add_replica(("/", "two"), missing)
    with pytest.raises(RequestRejected, match="already"):
        nodes.add_replica(("/", "two"), missing)

    def is_caught_up_follower() -> bool:
        rows = {replica.node: replica for replica in adapter.queue("/", "two").replicas}
        return missing in rows and rows[missing].role == "follower" and rows[missing].lag == 0

    cluster.wait_for(is_caught_up_follower, "the new replica votes and is up to date")
    former = cluster.leader("two")
    nodes.remove_replica(("/", "two"), former)
    cluster.wait_for(
        lambda: former not in {replica.node for replica in adapter.queue("/", "two").replicas},
        "the leader's replica is gone",
    )
    cluster.wait_for(lambda: cluster.leader("two") != former, "another node is reported as the leader")
    with channel_on(cluster, former) as channel:
        assert count(channel, "two") == 20

    def is_dropped() -> bool:
        try:
            cluster.control.call("digest", {"name": "two"}, node=former)
        except ControlError as error:
            return error.code == NOT_FOUND
        return False

    cluster.wait_for(is_dropped, "the former leader has dropped its replica")
    adapter.topology().declare_queue("/", "transient", durable=False)
    with pytest.raises(RequestRejected, match="is transient and has no replicas"):
        nodes.add_replica(("/", "transient"), "node1")
    adapter.topology().declare_queue("/", "lonely", arguments={"x-quorum-initial-group-size": 1})
    with pytest.raises(RequestRejected, match="is the only replica"):
        nodes.remove_replica(("/", "lonely"), cluster.leader("lonely"))


def test_node_reports_resource_usage(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    with channel_on(cluster, "node3"):
        usage = adapter.node_control().usage("node3")
    assert usage.memory
    assert usage.memory > 10 << 20
    assert sum(usage.memory_parts.values()) == usage.memory
    assert usage.memory_limit
    assert usage.files
    assert usage.files_limit
    assert usage.files > 5
    assert usage.files_limit > usage.files
    assert usage.syncs
    assert usage.connections
    assert set(usage.peers) == {"node1", "node2"}
    assert all(last_contact is not None for last_contact in usage.peers.values())
    row = next(node for node in adapter.snapshot().nodes if node.name == "node3")
    assert row.memory_limit == usage.memory_limit
    assert row.files_limit == usage.files_limit
    assert row.elections is not None
    with pytest.raises(RequestRejected, match="node3 would not be restarted"):
        adapter.node_control().restart("node3")
