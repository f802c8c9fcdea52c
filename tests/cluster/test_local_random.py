"""A local random exchange routes by the node that the publisher is connected to."""

from __future__ import annotations

import pika
import pytest

from tests.cluster.harness import Cluster


def test_only_publishers_on_the_queues_node_reach_it_but_dead_letters_always_do(cluster: Cluster) -> None:
    local, remote = (pika.ConnectionParameters("127.0.0.1", node.amqp) for node in cluster.config.nodes[:2])
    with pika.BlockingConnection(local) as owner, pika.BlockingConnection(remote) as other:
        near = owner.channel()
        far = other.channel()
        near.exchange_declare("random", "x-local-random")
        near.queue_declare("q")
        near.queue_bind("q", "random", "")
        for channel in (near, far):
            channel.confirm_delivery()
        near.basic_publish("random", "", b"local", mandatory=True)
        with pytest.raises(pika.exceptions.UnroutableError):
            far.basic_publish("random", "", b"remote", mandatory=True)
        far.queue_declare("expiring", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "random"})
        far.basic_publish("", "expiring", b"dead letter")
        cluster.wait_for(
            lambda: near.queue_declare("q", passive=True).method.message_count == 2, "the dead letter arrives"
        )
