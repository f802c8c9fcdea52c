"""Shovels, federation, partitions, other protocols and missing statistics on a real RabbitMQ."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from html import unescape
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.test import Client
from django.urls import reverse
from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from rstream import Consumer as StreamConsumer

from brokers import adapters
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.listing import Query
from brokers.adapters.rabbitmq.management import Management
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.health import Partition
from brokers.framework.live import watcher
from brokers.models import Cluster
from mqconsole.accounts.models import User
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.clients import require_rabbitmq
from tests.timeouts import until

pytestmark = pytest.mark.slow

VHOST = "health"
UNREACHABLE = "amqp://ann:s3cret@127.0.0.1:1"


@pytest.fixture
def api(rabbit: RabbitCluster, options: dict[str, Any]) -> Iterator[Management]:
    """The management API, with a virtual host that is deleted afterwards."""
    api = Management(tuple(rabbit.urls), "guest", "guest")
    api.put("vhosts", VHOST, body={})
    yield api
    api.delete("vhosts", VHOST)


@pytest.fixture
def viewer(db: None, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(watcher, "_watchers", {})
    monkeypatch.setattr("brokers.adapters.rabbitmq.cluster.POLL_INTERVAL_S", 0.5)
    row = Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)
    user = User.objects.create_user("the-viewer")
    user.groups.add(Group.objects.get(name="viewer"))
    client = Client()
    client.force_login(user)
    yield client
    watcher.get_watcher(row).stop()


def wait_for_page(client: Client, route: tuple[str, ...], *texts: str) -> str:
    url = reverse(route[0], args=("rabbit", *route[1:]))

    def load() -> str | None:
        html = unescape(client.get(url).content.decode())
        return html if all(text in html for text in texts) else None

    return until(load, f"{url} shows {texts}")


def declare(api: Management, name: str, queue_type: str = "classic") -> None:
    api.put("queues", VHOST, name, body={"durable": True, "arguments": {"x-queue-type": queue_type}})


def test_failed_shovels_and_federation_links_are_shown(api: Management, viewer: Client) -> None:
    declare(api, "federated")
    local = f"amqp:///{VHOST}"
    for name, destination in (("broken", UNREACHABLE), ("working", local)):
        value = {"src-uri": local, "src-queue": name, "dest-uri": destination, "dest-queue": "out"}
        api.put("parameters", "shovel", VHOST, name, body={"value": value})
    api.put("parameters", "federation-upstream", VHOST, "far", body={"value": {"uri": UNREACHABLE}})
    api.put(
        "policies", VHOST, "f", body={"pattern": "^federated$", "definition": {"federation-upstream": "far"}}
    )

    overview = wait_for_page(
        viewer, ("overview",), "Shovels down: broken (health).", "links down: far (health)."
    )
    assert "Cluster is healthy" not in overview
    links = wait_for_page(viewer, ("links",), "terminated", "econnrefused", "working", "amqp://127.0.0.1:1")
    assert "s3cret" not in overview + links
    assert (
        'mqconsole_federation_links_down{cluster="rabbit"} 1.0' in Client().get("/metrics").content.decode()
    )


def test_a_user_who_cannot_see_all_shovels_gets_unknown(api: Management, options: dict[str, Any]) -> None:
    value = {"src-uri": f"amqp:///{VHOST}", "src-queue": "in", "dest-uri": UNREACHABLE, "dest-queue": "out"}
    api.put("parameters", "shovel", VHOST, "hidden", body={"value": value})
    adapter = adapters.connect(adapters.RABBITMQ, {**options, "user": "limited", "password": "limited"})
    try:
        for tag in ("monitoring", "administrator"):
            api.put("users", "limited", body={"password": "limited", "tags": tag})
            health = adapter.health()
            assert health is not None
            assert "shovels" in health.unreadable
            assert "shovels_down" not in health.problem_counts()
    finally:
        api.delete("users", "limited")


def test_amqp_1_0_clients(api: Management, rabbit: RabbitCluster, cluster: Adapter, viewer: Client) -> None:
    declare(api, "orders", "quorum")
    with amqp10_connection(rabbit.ports[0], VHOST) as connection:
        links = (
            connection.create_receiver("/queues/orders", credit=5),
            connection.create_sender("/queues/orders"),
        )
        links[1].send(require_proton().Message(body="hello"))
        html = wait_for_page(viewer, ("queue-consumers", VHOST, "orders"), "AMQP 1.0")
        assert "no consumers" not in html
        [consumer] = cluster.clients().consumers_of((VHOST, "orders")).rows
        assert "This connection has no consumers" not in wait_for_page(
            viewer, ("connection", consumer.connection), "orders"
        )
        wait_for_page(viewer, ("connections",), "<td>AMQP 1.0</td>")
        until(lambda: cluster.queue(VHOST, "orders").consumers, "the queue has statistics")
        queue = cluster.queue(VHOST, "orders")
        assert queue.publish_rate is None
        assert queue.deliver_rate is None


def test_mqtt_and_stream_clients(api: Management, rabbit: RabbitCluster, cluster: Adapter) -> None:
    declare(api, "log", "stream")
    subscriber = mqtt.Client(CallbackAPIVersion.VERSION2, client_id="sensor")
    subscriber.username_pw_set(f"{VHOST}:guest", "guest")
    subscriber.connect("127.0.0.1", rabbit.mqtt_ports[0])
    subscriber.loop_start()
    subscriber.subscribe("readings", qos=1)
    clients = cluster.clients()
    query = Query(vhost=VHOST)

    def are_listed() -> bool:
        return {row.protocol for row in clients.consumers(query).rows} == {"MQTT 3.1.1", "Stream"}

    async def consume_stream() -> None:
        reader = StreamConsumer(
            "127.0.0.1", rabbit.stream_ports[0], vhost=VHOST, username="guest", password="guest"
        )
        async with reader:
            await reader.subscribe("log", lambda message, context: None)
            await asyncio.to_thread(until, are_listed, "both consumers are listed")
            assert {row.deliver_rate for row in clients.connections(query).rows} == {None}
            for consumer in clients.consumers(query).rows:
                assert clients.client(consumer.connection).connection.consumers == 1

    try:
        asyncio.run(consume_stream())
    finally:
        subscriber.disconnect()
        subscriber.loop_stop()


def test_disabled_statistics(
    api: Management, rabbit: RabbitCluster, cluster: Adapter, viewer: Client
) -> None:
    declare(api, "orders")
    switch = (
        "rpc:multicall(application, set_env, [rabbitmq_management_agent, disable_metrics_collector, %s])."
    )
    rabbit.evaluate(switch % "true")
    try:
        html = wait_for_page(viewer, ("overview",), "Statistics could not be checked")
        assert "Cluster is healthy" not in html
        for label in ("Ready ", "Unacked ", "Lag</a></dt> <dd>"):
            assert f"{label}\N{EN DASH}" in " ".join(html.split())
        wait_for_page(viewer, ("node", rabbit.node(0)), "File descriptors")
        declare(api, "log", "stream")
        assert cluster.browser().bound((VHOST, "log"), MessageSelection(history=True)).end == 0
        for name in ("log", "orders"):
            response = viewer.get(f"/clusters/rabbit/queues/{VHOST}/{name}/history/")
            assert response.status_code == 200
        login = {"urls": rabbit.urls, "user": "guest", "password": "guest"}
        with pytest.raises(ClusterUnavailable, match="Enter the AMQP addresses"):
            adapters.connect(adapters.RABBITMQ, login).amqp_addresses()
        with amqp10_connection(rabbit.ports[0], VHOST):
            [row] = until(
                lambda: cluster.clients().connections(Query(vhost=VHOST)).rows, "the connection is listed"
            )
            assert cluster.clients().client(row.id).connection == row
        assert row.consumers is None
        assert row.received_bytes is None
        assert row.publish_rate is None
    finally:
        rabbit.evaluate(switch % "false")


def test_a_partition_is_distinguished_from_a_node_that_is_down(tmp_path: Path, settings: Any) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    require_rabbitmq(REFERENCE)
    with RabbitCluster(tmp_path, 2, management=True) as pair:
        first = pair.node(0)
        second = pair.node(1)
        adapter = adapters.connect(
            adapters.RABBITMQ, {"urls": pair.urls, "user": "guest", "password": "guest"}
        )

        def has_partitions(*expected: Partition) -> bool:
            health = adapter.health()
            return (
                health is not None and "partitions" not in health.unreadable and health.partitions == expected
            )

        # Nodes with different cookies cannot reconnect.
        pair.evaluate(f"erlang:set_cookie('{second}', wrong), erlang:disconnect_node('{second}').")
        until(
            lambda: has_partitions(Partition(first, (second,)), Partition(second, (first,))),
            "the partition is detected",
        )
        pair.stop_node(1, signal.SIGKILL)
        until(has_partitions, "only a node is down")
        assert [node.status for node in adapter.status().nodes] == ["running", "down"]


def test_a_policy_with_an_undefined_upstream_is_a_problem(api: Management, viewer: Client) -> None:
    api.put(
        "policies", VHOST, "f", body={"pattern": "^orders$", "definition": {"federation-upstream": "typo"}}
    )
    assert "Cluster is healthy" not in wait_for_page(viewer, ("overview",), "links down: typo (health).")
    wait_for_page(viewer, ("links",), "The policy f refers to this upstream")


def test_the_delivery_rate_to_a_local_shovel_is_unknown(api: Management, cluster: Adapter) -> None:
    declare(api, "in")
    declare(api, "out")
    value = {"src-queue": "in", "dest-queue": "out"}
    for side in ("src", "dest"):
        value |= {f"{side}-protocol": "local", f"{side}-uri": f"amqp:///{VHOST}"}
    api.put("parameters", "shovel", VHOST, "local", body={"value": value})
    until(lambda: cluster.queue(VHOST, "in").consumers, "the shovel consumes")
    assert cluster.queue(VHOST, "in").deliver_rate is None
