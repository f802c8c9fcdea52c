"""The features that docs/getting-started/comparison.md lists as supported. ``test_celery.py`` runs real workers."""

from __future__ import annotations

import pika

from tests.cluster.clients import channel_on, get
from tests.cluster.harness import Cluster


def test_features_that_rabbitmq_4_3_refuses_work_together(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as publisher, channel_on(cluster, "node2") as consumer:
        publisher.exchange_declare("legacy", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        for channel in (publisher, consumer):
            channel.queue_declare("legacy", arguments={"x-queue-mode": "lazy", "x-queue-version": 1})
        publisher.queue_bind("legacy", "legacy")
        consumer.basic_qos(prefetch_count=1, global_qos=True)
        publisher.basic_publish("legacy", "", b"later", pika.BasicProperties(headers={"x-delay": 50}))
        assert get(consumer, "legacy")[2] == b"later"
        publisher.queue_delete("legacy")
        publisher.exchange_delete("legacy")
