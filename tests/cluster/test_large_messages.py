"""Large messages pass through a cluster without interrupting small ones."""

from __future__ import annotations

from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic

BODY_BYTES = 10 << 20


def test_large_messages_cause_no_link_loss_or_redelivery(cluster: Cluster) -> None:
    def count_lost_connections() -> int:
        return sum(cluster.log_path(name).read_text().count("lost the connection") for name in cluster.names)

    lost_in_earlier_tests = count_lost_connections()
    with channel_on(cluster, "node1") as channel:
        for queue in ("large", "small"):
            channel.queue_declare(queue, durable=True)
    leader = cluster.leader("large")
    publisher, consumer = cluster.followers("large")
    traffic = Traffic("small")
    traffic.consume([cluster.node(consumer).amqp])
    traffic.publish([cluster.node(publisher).amqp])
    bodies = []
    for name in (publisher, leader):
        with channel_on(cluster, name) as channel:
            channel.confirm_delivery()
            for number in range(2):
                bodies.append(f"{name} {number}".encode().ljust(BODY_BYTES, b"."))
                channel.basic_publish("", "large", bodies[-1])
    with channel_on(cluster, consumer) as channel:
        for method, _, body in channel.consume("large"):
            assert body == bodies.pop(0)
            assert not method.redelivered
            channel.basic_ack(method.delivery_tag)
            if not bodies:
                break
    traffic.finish().check()
    assert count_lost_connections() == lost_in_earlier_tests
