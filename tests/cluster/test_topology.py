"""A declaration through one node is visible on all nodes by the time the client gets its reply."""

from __future__ import annotations

from itertools import permutations

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, connect, get
from tests.cluster.harness import Cluster


def test_declaration_is_immediately_visible_on_all_nodes(cluster: Cluster) -> None:
    connections = {name: connect(cluster, name) for name in cluster.names}
    for i in range(3):
        for declaring_node, other in permutations(cluster.names, 2):
            queue = f"{declaring_node}.{other}.{i}"
            declaring = connections[declaring_node].channel()
            using = connections[other].channel()
            declaring.queue_declare(queue, durable=True)
            declaring.queue_bind(queue, "amq.direct", queue)
            using.queue_declare(queue, passive=True)
            using.confirm_delivery()
            using.basic_publish("amq.direct", queue, b"", mandatory=True)
            declaring.queue_delete(queue)
            with pytest.raises(pika.exceptions.ChannelClosedByBroker):
                using.queue_declare(queue, passive=True)
            declaring.close()
    for connection in connections.values():
        connection.close()


def test_exclusive_queue_is_immediately_usable_and_immediately_gone_on_all_nodes(cluster: Cluster) -> None:
    for declaring_node, other in permutations(cluster.names, 2):
        with channel_on(cluster, declaring_node) as declaring, channel_on(cluster, other) as using:
            using.confirm_delivery()
            for _ in range(3):
                declaring.queue_declare("replies", exclusive=True)
                using.basic_publish("", "replies", b"reply", mandatory=True)
                assert declaring.queue_delete("replies").method.message_count == 1
                with pytest.raises(pika.exceptions.UnroutableError):
                    using.basic_publish("", "replies", b"late", mandatory=True)


def test_paused_node_does_not_block_declarations(cluster: Cluster) -> None:
    leader = cluster.snapshot()["metadata"]["leader"]
    frozen = next(name for name in cluster.names if name != leader)
    others = [name for name in cluster.names if name != frozen]
    cluster.pause(frozen)
    with channel_on(cluster, others[0]) as declaring, channel_on(cluster, others[1]) as other:
        for i in range(20):
            declaring.queue_declare(f"q{i}", durable=True)
            other.queue_declare(f"q{i}", passive=True)
    cluster.resume(frozen)
    cluster.wait_until_complete()
    with channel_on(cluster, frozen) as channel:
        channel.queue_declare("late", durable=True)
        channel.queue_declare("q19", passive=True)


def test_internal_auto_delete_and_alternate_exchanges(cluster: Cluster) -> None:
    for node in cluster.names:
        with channel_on(cluster, node) as channel:
            channel.exchange_declare("inside", "fanout", internal=True)
            channel.exchange_declare("rest", "fanout")
            channel.exchange_declare(
                "first", "direct", auto_delete=True, arguments={"alternate-exchange": "rest"}
            )
            channel.queue_declare("q", durable=True)
            channel.queue_bind("q", "inside")
            channel.exchange_bind("inside", "first", "in")
            channel.queue_declare("unrouted", durable=True)
            channel.queue_bind("unrouted", "rest")
            channel.confirm_delivery()
            channel.basic_publish("first", "in", b"in", mandatory=True)
            channel.basic_publish("first", "out", b"out", mandatory=True)
            assert get(channel, "q")[2] == b"in"
            assert get(channel, "unrouted")[2] == b"out"
            channel.exchange_unbind("inside", "first", "in")
        with channel_on(cluster, node) as channel:
            with pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
                channel.exchange_declare("first", passive=True)
            assert error.value.reply_code == 404
        with channel_on(cluster, node) as channel:
            channel.confirm_delivery()
            with pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
                channel.basic_publish("inside", "", b"")
            assert error.value.reply_code == 403


def test_clients_of_dead_node_can_redeclare_topology_on_another(cluster: Cluster) -> None:
    """Client libraries do this in automatic recovery: exchanges, queues, bindings, consumers."""
    _declare_connection_topology(connect(cluster, "node1").channel())
    cluster.kill("node1")
    with channel_on(cluster, "node2") as channel:
        _declare_connection_topology(channel)
        channel.basic_publish("first", "", b"m")
        assert get(channel, "mine")[2] == b"m"


def _declare_connection_topology(channel: BlockingChannel) -> None:
    for name in ("first", "second"):
        channel.exchange_declare(name, "fanout", auto_delete=True)
    channel.queue_declare("mine", exclusive=True)
    channel.exchange_bind("second", "first")
    channel.queue_bind("mine", "second")
