"""Partitions on real processes: isolated nodes, one broken link, paused nodes, and a queue without a majority."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError, ConnectionClosedByBroker

from brokers.embedded.engine.control import api
from tests.bench.rawclient import RawClient
from tests.cluster.chaos_machines import MachineCluster, machine_cluster
from tests.cluster.clients import channel_on, connect, count, get, wait_until_closed
from tests.cluster.harness import Cluster
from tests.cluster.machines import require_namespaces


@pytest.fixture(scope="module")
def shared_machine_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MachineCluster]:
    require_namespaces()
    with machine_cluster(tmp_path_factory.mktemp("site")) as cluster:
        yield cluster


@pytest.fixture
def machines(shared_machine_cluster: MachineCluster) -> Iterator[MachineCluster]:
    """Three machines with one node each, and no broken link."""
    yield shared_machine_cluster
    heal(shared_machine_cluster)


def heal(cluster: MachineCluster) -> None:
    for machine in cluster.machines:
        cluster.net.set_all_links(machine)
    cluster.wait_until_complete()
    cluster.wait_for(lambda: not relayed_links(cluster), "all links are direct")


def cut(cluster: MachineCluster, node: int, *others: int) -> None:
    for other in others:
        source = cluster.machines[node - 1]
        target = cluster.machines[other - 1]
        cluster.net.set_link(source, target, loss=1.0)
        cluster.net.set_link(target, source, loss=1.0)


def open_channel(cluster: MachineCluster, node: int) -> BlockingChannel:
    """Open a channel in confirm mode from the node's own machine."""
    with cluster.machines[node - 1].inside():
        channel = connect(cluster, f"node{node}").channel()
    channel.confirm_delivery()
    return channel


def relayed_links(cluster: Cluster) -> dict[str, dict[str, str]]:
    return {row["name"]: row["relayed"] for row in cluster.snapshot("node2")["nodes"] if row["relayed"]}


def wait_until_down(cluster: Cluster, name: str, seen_from: str) -> None:
    def is_down() -> bool:
        return (name, "down") in [(row["name"], row["state"]) for row in cluster.snapshot(seen_from)["nodes"]]

    cluster.wait_for(is_down, f"{seen_from} has lost its link to {name}")


def test_an_isolated_node_confirms_nothing_closes_its_clients_and_harms_no_other_node(
    machines: MachineCluster,
) -> None:
    majority, publisher, declarer, idle = (open_channel(machines, node) for node in (1, 3, 3, 3))
    majority.queue_declare("events", auto_delete=True)
    majority.basic_publish("", "events", b"kept")
    with machines.machines[2].inside():
        transaction = connect(machines, "node3").channel()
    transaction.tx_select()
    transaction.basic_publish("amq.direct", "new", b"must not be dropped as unroutable")
    transaction.basic_qos()  # The node has read the publish when this returns.

    cut(machines, 3, 1, 2)
    majority.queue_declare("billing", durable=True)
    majority.queue_bind("billing", "amq.direct", "new")
    # The node must get the commit before it closes its clients.
    with ThreadPoolExecutor() as pool:
        commit = pool.submit(transaction.tx_commit)
        with pytest.raises(AMQPError, match="majority"):
            declarer.queue_declare("events", passive=True)
        with pytest.raises(ConnectionClosedByBroker, match="connect to another node"):
            publisher.basic_publish("amq.direct", "new", b"must not be confirmed as unroutable")
        with pytest.raises(ConnectionClosedByBroker):
            commit.result()
    assert wait_until_closed(machines, idle.connection)[0] == 320
    with pytest.raises(AMQPError, match="connect to another node"):
        open_channel(machines, 3)
    heal(machines)
    assert count(open_channel(machines, 3), "events") == 1


def test_clients_on_both_ends_of_a_broken_link_are_served(machines: MachineCluster) -> None:
    first = open_channel(machines, 1)
    third = open_channel(machines, 3)
    first.queue_declare("on-first")
    third.queue_declare("on-third")
    cut(machines, 1, 3)
    body = bytes(3 << 20)
    third.basic_publish("", "on-first", body)
    first.basic_publish("", "on-third", body)
    assert get(third, "on-first")[2] == get(first, "on-third")[2] == body
    expected = {"node1": {"node3": "node2"}, "node3": {"node1": "node2"}}
    machines.wait_for(lambda: relayed_links(machines) == expected, "the broken link is reported")
    assert "node1 cannot reach node3 directly" in machines.machines[1].manage("cluster", "status")


@pytest.mark.slow
def test_a_pause_shorter_than_the_isolation_timeout_deletes_no_queue(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(env={"MQ_ISOLATION_TIMEOUT": "600"}).start()
    with channel_on(cluster, "node1") as other, channel_on(cluster, "node3") as paused:
        paused.queue_declare("replies", exclusive=True)
        other.queue_declare("events", auto_delete=True)
        paused.basic_consume("events", lambda *delivery: None)
        cluster.pause("node3")
        wait_until_down(cluster, "node3", "node1")
        other.queue_declare("meanwhile", durable=True)
        cluster.resume("node3")
        cluster.wait_until_complete()
        assert count(paused, "replies") == count(paused, "events") == 0


@pytest.mark.slow
def test_the_owner_of_an_exclusive_queue_is_closed_if_its_node_was_declared_lost(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(env={"MQ_ISOLATION_TIMEOUT": "5"}).start()
    with channel_on(cluster, "node1") as successor, channel_on(cluster, "node3") as owner:
        owner.queue_declare("lock", exclusive=True)
        cluster.pause("node3")
        wait_until_down(cluster, "node3", "node1")
        successor.confirm_delivery()
        successor.basic_publish("", "lock", b"for the previous owner")
        cluster.wait_for(lambda: not cluster.snapshot("node1")["queues"], "the queue is deleted")
        assert successor.queue_declare("lock", exclusive=True).method.message_count == 0
        cluster.resume("node3")
        assert wait_until_closed(cluster, owner.connection)[0] == 320


@pytest.mark.slow
def test_a_queue_without_a_majority_blocks_only_its_own_publishers(cluster: Cluster) -> None:
    with channel_on(cluster, "node3") as channel:
        channel.queue_declare("stuck", durable=True, arguments={"x-quorum-initial-group-size": 1})
        channel.queue_declare("healthy", durable=True)
    down = cluster.leader("stuck")
    live_node = next(name for name in cluster.names if name != down)
    cluster.kill(down)
    flood = RawClient(cluster.node(live_node).amqp)
    flood.socket.settimeout(3)
    with pytest.raises(TimeoutError):
        flood.socket.sendall(flood.publish_frames("stuck", bytes(100_000)) * 1000)

    with channel_on(cluster, live_node) as healthy, channel_on(cluster, live_node) as waiting:
        healthy.confirm_delivery()
        healthy.basic_publish("", "healthy", b"confirmed")
        notices: list[pika.frame.Method] = []
        waiting.connection.add_on_connection_blocked_callback(lambda _, notice: notices.append(notice))
        waiting.basic_publish("", "stuck", b"waits")
        while not notices:
            waiting.connection.process_data_events(0.1)
        assert notices[0].method.reason == "queue 'stuck' in vhost '/' has no leader"
        cluster.start_node(down)
        cluster.wait_for_leader("stuck", "")
        cluster.wait_for(lambda: count(waiting, "stuck") > 0, "the publisher is released")
    flood.socket.close()


@pytest.mark.slow
def test_a_queue_without_a_leader_gets_no_new_binding_but_can_be_deleted(cluster: Cluster) -> None:
    """An earlier delete with an unknown outcome may have closed the queue, and would remove the binding later."""
    with channel_on(cluster, "node3") as channel:
        channel.queue_declare("orders", durable=True, arguments={"x-quorum-initial-group-size": 1})
    down = cluster.leader("orders")
    cluster.kill(down)
    with channel_on(cluster, next(name for name in cluster.names if name != down)) as channel:
        assert channel.queue_declare("orders", passive=True).method.message_count > 0
        with pytest.raises(ConnectionClosedByBroker, match="no leader"):
            channel.queue_bind("orders", "amq.direct", "key")
    cluster.control.call("delete_queue", {"vhost": "/", "name": "orders", "force": True})


@pytest.mark.slow
def test_shovel_leaves_an_isolated_node(machines: MachineCluster) -> None:
    def find_node(observer: int) -> int:
        [row] = machines.control.send(api.ListLinks(), node=f"node{observer}")
        return int(row.node.removeprefix("node")) if row.state == "running" else 0

    value = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}
    machines.control.send(api.SetParameter(component="shovel", name="mover", value=value))
    isolated = machines.wait_for(lambda: find_node(1), "the shovel runs")
    others = [node for node in (1, 2, 3) if node != isolated]
    cut(machines, isolated, *others)
    machines.wait_for(lambda: find_node(others[0]) in others, "the shovel has moved")
    channel = open_channel(machines, others[0])
    channel.basic_publish("", "from", b"moved")
    assert get(channel, "to")[2] == b"moved"
    heal(machines)
    machines.wait_for(
        lambda: not machines.control.send(api.ListLinksHere(), node=f"node{isolated}"), "it runs once"
    )
    machines.control.send(api.DeleteParameter(component="shovel", name="mover"))
