"""Exchange statistics and publishers of a real cluster, in the adapter, the management API and Prometheus."""

from __future__ import annotations

import httpx
import pika

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.listing import Query
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.http_api.test_prometheus import total


def test_messages_are_counted_by_exchange_and_publisher(cluster: Cluster, api: httpx.Client) -> None:
    adapter = EmbeddedCluster(cluster.config.home)
    first, last = cluster.running()[0], cluster.running()[-1]
    with channel_on(cluster, first) as channel, channel_on(cluster, last) as other:
        channel.exchange_declare("counted", "topic")
        for queue, key in (("counted.all", "order.*"), ("counted.new", "order.new")):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "counted", key)
        channel.queue_bind("counted.new", "amq.headers", arguments={"kind": "new"})
        for key in ("order.new", "order.old", "order.old", "lost"):
            channel.basic_publish("counted", key, b"")
        channel.basic_publish("amq.headers", "", b"", pika.BasicProperties(headers={"kind": "new"}))
        other.basic_publish("counted", "lost", b"", mandatory=True)
        other.queue_declare("counted.other")  # clears the cached routes
        channel.basic_publish("counted", "order.new", b"")
        channel.queue_declare("counted.all", passive=True)

        [row] = (
            adapter.topology()
            .exchanges_with_statistics(Query(sort="published", descending=True, count=1))
            .rows
        )
        assert row.name == "counted"
        assert row.published == 6
        assert row.published_out == 6
        assert row.dropped == 1
        assert row.returned == 1
        publishers = adapter.clients().exchange_publishers("/", "counted").listing.rows
        assert {(p.node, p.published, p.unroutable) for p in publishers} == {(first, 5, 1), (last, 1, 1)}
        publishers = adapter.clients().queue_publishers(("/", "counted.new")).listing.rows
        assert {(p.exchange, p.published) for p in publishers} == {("counted", 2), ("amq.headers", 1)}
        assert adapter.clients().connections(Query(vhost="/", queue="counted.all")).total == 1

        def is_reported() -> bool:
            other.basic_publish("", "no such queue", b"")
            return any("amq.default" in node.unroutable_exchanges for node in adapter.snapshot().nodes)

        cluster.wait_for(is_reported, "a node reports the exchange with unroutable messages")
    assert adapter.topology().exchange_with_statistics("/", "").dropped
    closed = adapter.clients().queue_publishers(("/", "counted.all")).listing.rows
    assert [(p.connection, p.peer, p.published) for p in closed] == [("", "127.0.0.1", 4)]

    stats = api.get("exchanges/%2F/counted").json()["message_stats"]
    assert [
        stats[name] for name in ("publish_in", "publish_out", "drop_unroutable", "return_unroutable")
    ] == [6, 6, 1, 1]
    assert "rate" in stats["publish_in_details"]
    assert not any("message_stats" in row for row in api.get("exchanges?disable_stats=true").json())
    name = "rabbitmq_detailed_exchange_messages_unroutable_returned_total"
    assert total(cluster, name, "/metrics/detailed?family=exchange_metrics") == 1
