"""An internal error in one queue fences that queue's replica. The nodes and all other queues keep running."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from inspect import isfunction

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker, NackError

from brokers.embedded.engine.core.queue.state import QueueState
from tests.cluster.faulty_node import DIVERGENCE_MARKER, FAULTY_NODE, LEADER_POISON, POISON, PROXY_POISON
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not isfunction(QueueState.apply), reason="compiled methods cannot be patched"),
]

FAULTY_NODE_ARGS = ("-m", "tests.cluster.faulty_node")


@contextmanager
def confirm_channel(cluster: Cluster, node: str) -> Iterator[BlockingChannel]:
    """Yield a channel in confirm mode."""
    port = cluster.node(node).amqp
    parameters = pika.ConnectionParameters(port=port, blocked_connection_timeout=WAIT_TIMEOUT_S)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def publish(channel: BlockingChannel, queue: str, *bodies: bytes) -> None:
    for body in bodies:
        channel.basic_publish("", queue, body)


def consume(cluster: Cluster, queue: str) -> None:
    """Consume until the connection is closed."""
    with confirm_channel(cluster, "node1") as channel:
        channel.basic_consume(queue, lambda *delivery: None)
        channel.start_consuming()


def drain_bodies(channel: BlockingChannel, queue: str) -> list[bytes]:
    """Remove all messages from the queue and return their bodies."""
    bodies = []
    while (message := channel.basic_get(queue, auto_ack=True))[0] is not None:
        bodies.append(message[2] or b"")
    return bodies


def state_of(cluster: Cluster, queue: str) -> str:
    state: str = cluster.queue(queue)["state"]
    return state


def is_fenced(cluster: Cluster, queue: str) -> bool:
    return state_of(cluster, queue) == "fenced"


def test_entry_that_cannot_be_applied_fences_only_its_queue(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    cluster.program = FAULTY_NODE_ARGS
    cluster.start()
    with confirm_channel(cluster, "node2") as channel:
        for queue in ("broken", "deleted", "orders"):
            channel.queue_declare(queue, durable=True)
            publish(channel, queue, b"1", b"2")
        for queue in ("broken", "deleted"):
            with pytest.raises(NackError):
                publish(channel, queue, POISON)
            # The queried node may learn of the other replicas' faults slightly later than the client.
            cluster.wait_for(partial(is_fenced, cluster, queue), "the queue is fenced")
        assert "ZeroDivisionError: planted" in cluster.queue("broken")["fault"]
        publish(channel, "orders", b"3")  # Consumed after the restart, because a kill can lose recent acks.
        with pytest.raises(ChannelClosedByBroker, match="an operator can force the deletion"):
            channel.connection.channel().queue_delete("deleted")
        cluster.control.call("delete_queue", {"vhost": "/", "name": "deleted", "force": True})
        channel.queue_declare("deleted", durable=True)
        publish(channel, "deleted", b"new")
        assert drain_bodies(channel, "deleted") == [b"new"]
        assert channel.queue_declare("broken", durable=True).method.message_count >= 2
        with pytest.raises(ConnectionClosedByBroker, match="is fenced"):
            channel.basic_get("broken")
    assert cluster.running() == cluster.names

    # The nodes start despite the entry in their logs, and a version that can apply it recovers all messages.
    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    cluster.wait_for(lambda: is_fenced(cluster, "broken"), "the queue is fenced again")
    with confirm_channel(cluster, "node1") as channel:
        publish(channel, "orders", b"4")
        assert drain_bodies(channel, "orders") == [b"1", b"2", b"3", b"4"]
    for name in cluster.names:
        cluster.kill(name)
    cluster.program = Cluster.program
    cluster.start()
    with confirm_channel(cluster, "node3") as channel:
        publish(channel, "broken", b"after")
        assert drain_bodies(channel, "broken") == [b"1", b"2", POISON, b"after"]


def test_leadership_moves_when_leader_fails_on_one_node(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster()
    cluster.program = FAULTY_NODE_ARGS
    cluster.start()
    with confirm_channel(cluster, "node2") as channel:
        channel.queue_declare("orders", durable=True)
        publish(channel, "orders", b"1", LEADER_POISON, b"3")
        if cluster.leader("orders") != FAULTY_NODE:
            cluster.control.call(
                "transfer_leadership", {"vhost": "/", "name": "orders", "target": FAULTY_NODE}
            )
        assert drain_bodies(channel, "orders") == [b"1", LEADER_POISON, b"3"]
    assert cluster.leader("orders") != FAULTY_NODE
    roles = {replica["node"]: replica["role"] for replica in cluster.queue("orders")["replicas"]}
    assert roles[FAULTY_NODE] == "fenced"


@pytest.mark.parametrize("is_leader", [False, True])
def test_diverged_replica_is_replaced(make_cluster: Callable[..., Cluster], is_leader: bool) -> None:
    cluster = make_cluster()
    cluster.program = FAULTY_NODE_ARGS
    cluster.start()
    with confirm_channel(cluster, "node2") as channel:
        channel.queue_declare("orders", durable=True)
        if (cluster.leader("orders") == FAULTY_NODE) is not is_leader:
            target = FAULTY_NODE if is_leader else "node2"
            cluster.control.call("transfer_leadership", {"vhost": "/", "name": "orders", "target": target})
        publish(channel, "orders", b"1", DIVERGENCE_MARKER, b"3")

        def is_replaced() -> bool:
            states = [cluster.control.call("digest", {"name": "orders"}, node=n) for n in cluster.names]
            roles = [replica["role"] for replica in cluster.queue("orders")["replicas"]]
            is_logged = any(
                "it is being replaced" in cluster.log_path(name).read_text() for name in cluster.names
            )
            return (
                is_logged
                and len({state["hash"] for state in states}) == 1
                and sorted(roles) == ["follower", "follower", "leader"]
            )

        cluster.wait_for(is_replaced, "all replicas have the same state again")
        assert drain_bodies(channel, "orders") == [b"1", DIVERGENCE_MARKER, b"3"]


def test_consumers_of_fenced_queue_are_canceled(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1)
    cluster.program = FAULTY_NODE_ARGS
    cluster.start()
    with confirm_channel(cluster, "node1") as channel:
        cancellations: list[object] = []
        channel.add_on_cancel_callback(cancellations.append)
        channel.queue_declare("memory", exclusive=True)
        channel.basic_consume("memory", lambda *delivery: None, auto_ack=True)
        with pytest.raises(NackError):
            publish(channel, "memory", POISON)
        cluster.wait_for(
            lambda: channel.connection.process_data_events(0) or cancellations, "the consumer is canceled"
        )


def test_fault_in_queue_proxy_disconnects_its_clients(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1)
    cluster.program = FAULTY_NODE_ARGS
    cluster.start()
    with confirm_channel(cluster, "node1") as channel:
        channel.queue_declare("orders", durable=True)
        publish(channel, "orders", b"1", PROXY_POISON)
    with pytest.raises(ConnectionClosedByBroker):
        consume(cluster, "orders")
    with confirm_channel(cluster, "node1") as channel:
        assert drain_bodies(channel, "orders") == [b"1", PROXY_POISON]
