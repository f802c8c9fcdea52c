"""The endpoints of RabbitMQ's Prometheus plugin."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing

import httpx
import pika
import pytest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.prometheus.app import MetricsApp
from tests.cluster.harness import Cluster, free_port
from tests.cluster.management_api import management_api, running_api

DASHBOARD_AND_ALERT_METRICS = """
    alarms_file_descriptor_limit alarms_free_disk_space_watermark alarms_memory_used_watermark build_info
    channel_messages_unroutable_dropped_total channel_messages_unroutable_returned_total channels
    channels_closed_total channels_opened_total connections connections_closed_total connections_opened_total
    disk_space_available_bytes disk_space_available_limit_bytes erlang_uptime_seconds global_consumers
    global_messages_acknowledged_total global_messages_confirmed_total
    global_messages_delivered_consume_auto_ack_total global_messages_delivered_consume_manual_ack_total
    global_messages_delivered_get_auto_ack_total global_messages_delivered_get_manual_ack_total
    global_messages_delivered_total global_messages_get_empty_total global_messages_received_confirm_total
    global_messages_received_total global_messages_redelivered_total global_messages_routed_total
    global_messages_unroutable_dropped_total global_messages_unroutable_returned_total global_publishers
    identity_info process_max_fds process_open_fds process_resident_memory_bytes queue_messages_ready
    queue_messages_unacked queues queues_created_total queues_declared_total queues_deleted_total
    resident_memory_limit_bytes unreachable_cluster_peers_count
"""


def get(cluster: Cluster, node: str, path: str) -> httpx.Response:
    async def request() -> httpx.Response:
        transport = httpx.ASGITransport(MetricsApp(gateway))
        async with httpx.AsyncClient(transport=transport, base_url="http://node") as client:
            return await client.get(path)

    with closing(Gateway(lambda: cluster.control, node)) as gateway:
        return asyncio.run(request())


def scrape(cluster: Cluster, node: str, path: str = "/metrics") -> list[Sample]:
    text = get(cluster, node, path).raise_for_status().text
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    assert len({(sample.name, *sample.labels.items()) for sample in samples}) == len(samples)
    return samples


def total(cluster: Cluster, name: str, path: str = "/metrics") -> float:
    return sum(
        sample.value
        for node in cluster.running()
        for sample in scrape(cluster, node, path)
        if sample.name == name
    )


def test_sums_over_nodes_count_everything_once(cluster: Cluster) -> None:
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", cluster.node("node2").amqp)
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in ("orders", "mail"):
            channel.queue_declare(queue, durable=True)
            channel.basic_publish("", queue, b"body")
        cluster.wait_for(lambda: total(cluster, "rabbitmq_queue_messages_ready") == 2, "the message counts")
        assert total(cluster, "rabbitmq_queues") == 2
        # A node's own statistics are sampled periodically, and later than those of its queues.
        cluster.wait_for(lambda: total(cluster, "rabbitmq_connections") == 1, "the connection count")
        cluster.wait_for(lambda: total(cluster, "mqconsole_vhost_stored_bytes") >= 8, "the stored bytes")
        assert total(cluster, "mqconsole_vhost_memory_bytes") > 0
        assert total(cluster, "mqconsole_vhost_restrictions") == 0
        assert total(cluster, "rabbitmq_queue_messages", "/metrics/per-object") == 2
        assert total(cluster, "rabbitmq_connection_channels", "/metrics/per-object") == 1
        detailed = (
            "/metrics/detailed?family=queue_coarse_metrics&family=queue_metrics&family=queue_consumer_count"
        )
        assert total(cluster, "rabbitmq_detailed_queue_messages", f"{detailed}&vhost=%2F") == 2
        assert total(cluster, "rabbitmq_detailed_queue_messages", f"{detailed}&vhost=other") == 0
    names = {sample.name for sample in scrape(cluster, cluster.leader("orders"))}
    assert {f"rabbitmq_{name}" for name in DASHBOARD_AND_ALERT_METRICS.split()} - names == set()


def test_detailed_endpoint_exports_only_the_requested_families(cluster: Cluster) -> None:
    samples = scrape(
        cluster, "node1", "/metrics/detailed?family=unknown&family=vhost_status&family=exchange_names"
    )
    assert {sample.name.removeprefix("rabbitmq_") for sample in samples} == {
        "identity_info",
        "build_info",
        "cluster_vhost_status",
        "cluster_exchange_name",
    }
    assert {sample.labels.get("vhost") for sample in samples} == {None, "/"}
    assert get(cluster, "node1", "/metrics/other").status_code == 404


def test_stopped_node_fails_its_scrape_and_is_reported_by_its_peers(cluster: Cluster) -> None:
    cluster.kill("node3")
    assert get(cluster, "node3", "/metrics").status_code == 503
    cluster.wait_for(lambda: total(cluster, "rabbitmq_unreachable_cluster_peers_count") == 2, "the lost peer")
    assert total(cluster, "erlang_vm_dist_node_state") == 2 * 3


def test_default_endpoint_can_return_per_object_metrics(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(1).start()
    port = free_port()
    cluster.control.call("declare_queue", {"name": "orders"})
    monkeypatch.setenv("MQ_PROMETHEUS_PER_OBJECT", "yes")
    monkeypatch.setenv("MQ_PROMETHEUS_PORT", str(port))
    with running_api(cluster) as client:
        url = f"http://127.0.0.1:{port}/metrics"
        cluster.wait_for(lambda: 'queue="orders"' in client.get(url).text, "the samples of the queue")


def test_declarations_over_http_are_counted(make_cluster: Callable[..., Cluster]) -> None:
    def read_counters() -> list[float]:
        return [total(cluster, f"rabbitmq_queues_{name}_total") for name in ("declared", "created")]

    cluster = make_cluster(1).start()
    with management_api(cluster) as api:
        for status in (201, 204):
            assert api.put("queues/%2F/orders", json={"durable": True}).status_code == status
    cluster.wait_for(lambda: read_counters() == [2, 1], "the counters")
