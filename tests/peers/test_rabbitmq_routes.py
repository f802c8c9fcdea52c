"""Routes and binding changes are derived from RabbitMQ's statistics."""

from __future__ import annotations

from collections import Counter

import pika
import pytest

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.rabbitmq import routes
from tests.bench.rabbitmq import RabbitCluster
from tests.peers.harness import Broker
from tests.timeouts import until


def read_counters(rabbit: RabbitCluster, vhost: str) -> Counter[str]:
    """Return RabbitMQ's unroutable messages of ``vhost``, and the sums of its exchanges' counters."""
    with rabbit.open_api() as api:
        (vhost_row,) = (row for row in api.get("vhosts").json() if row["name"] == vhost)
        exchanges = [row for row in api.get("exchanges").json() if row["vhost"] == vhost]
    counters = Counter(unroutable=vhost_row.get("message_stats", {}).get("drop_unroutable", 0))
    for name in ("publish_in", "publish_out"):
        counters[name] = sum(row.get("message_stats", {}).get(name, 0) for row in exchanges)
    return counters


def test_report_matches_the_client(
    rabbit: RabbitCluster, cluster: Cluster, shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "MIN_INTERVAL_S", 0.5)
    monkeypatch.setattr(routes, "BINDINGS_BACKOFF_FACTOR", 0)
    parameters = pika.ConnectionParameters("127.0.0.1", rabbit.ports[0], shop.vhost)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.exchange_declare("events", "fanout")
        channel.exchange_declare("orders", "direct")
        for queue in ("audit", "mail", "deleted"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "events", "")
        channel.queue_bind("mail", "orders", "old")
        start = cluster.clients().routes({})
        assert start is not None
        channel.queue_delete("deleted")
        channel.queue_unbind("mail", "orders", "old")
        channel.queue_bind("mail", "orders", "new")
        channel.queue_bind(channel.queue_declare("", exclusive=True).method.queue, "orders", "temporary")
        for exchange, key in [("events", "")] * 5 + [("orders", "new")] * 2 + [("orders", "old")] * 3:
            channel.basic_publish(exchange, key, b"")

        def count() -> Counter[tuple[object, ...]]:
            report = cluster.clients().routes(start.cursor)
            assert report is not None
            changes[:] = [(row.key, row.is_removed) for row in report.bindings if row.vhost == shop.vhost]
            rows = [row for row in report.routes if row.vhost == shop.vhost]
            return Counter({(row.exchange, row.outcome, row.queues): row.count for row in rows})

        # A reading during RabbitMQ's update of its counters cannot attribute the unroutable messages.
        expected = Counter(unroutable=3, publish_in=10, publish_out=12)
        until(lambda: read_counters(rabbit, shop.vhost) == expected, "RabbitMQ has counted all messages")
        changes: list[tuple[str, bool]] = []
        until(lambda: count().total() >= 10, "all messages are reported")
        assert count() == {
            ("events", "routed", ("audit", "mail")): 5,
            ("orders", "routed", ()): 2,
            ("orders", "unroutable", ()): 3,
        }
        assert changes == [("old", True), ("new", False)]
