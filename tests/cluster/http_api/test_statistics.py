"""The overview, nodes, queue listings, clients and health checks of the management HTTP API."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pika

from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.engine.management.client_details import BATCH_SIZE
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.queue_documents import queue_document
from tests.cluster.clients import channel_on, connect, wait_until_closed
from tests.cluster.harness import Cluster, free_port
from tests.cluster.management_api import management_api
from tests.cluster.test_tls import Authority

QUORUM = {"x-queue-type": "quorum"}
LEADERLESS = "quorum-queues-without-elected-leaders"
CHECKS = (
    "alarms",
    "local-alarms",
    "virtual-hosts",
    "is-in-service",
    "ready-to-serve-clients",
    "below-node-connection-limit",
    "node-is-quorum-critical",
    "protocol-listener/amqp091,clustering",
    "metadata-store/initialized",
    "metadata-store/initialized/with-data",
    "certificate-expiration/1/years",
    f"{LEADERLESS}/all-vhosts/",
    f"{LEADERLESS}/vhost/%2F/pattern/x",
)


def get(api: httpx.Client, path: str, **options: Any) -> Any:
    return api.get(path, **options).raise_for_status().json()


def add_user(cluster: Cluster, name: str, tag: str, vhost: str | None = None) -> tuple[str, str]:
    cluster.control.call("set_user", {"name": name, "password": "secret", "tags": [tag]})
    if vhost is not None:
        permission = {"user": name, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"}
        cluster.control.call("set_permissions", permission)
    return name, "secret"


def wait_for_success(cluster: Cluster, api: httpx.Client, check: str) -> None:
    cluster.wait_for(lambda: api.get(f"health/checks/{check}").is_success, f"{check} passes")


def wait_for_failure(cluster: Cluster, api: httpx.Client, check: str) -> Any:
    def failure() -> Any:
        response = api.get(f"health/checks/{check}")
        return response.status_code == 503 and response.json().get("status") == "failed" and response.json()

    return cluster.wait_for(failure, f"{check} fails")


def test_listing_reflects_each_declaration_and_deletion_on_another_node(
    api: httpx.Client, cluster: Cluster
) -> None:
    with channel_on(cluster, "node2") as channel:
        for is_durable in (True, False, True, False):
            channel.queue_declare("orders", durable=is_durable)
            assert [(row["name"], row["durable"]) for row in get(api, "queues/")] == [("orders", is_durable)]
            channel.queue_delete("orders")
            assert get(api, "queues/%2F") == []
    assert api.get("queues/%2F/orders").status_code == 404
    assert api.get("queues/amq.console").status_code == 404


def test_queue_has_declared_type_effective_policy_and_current_counts(
    api: httpx.Client, cluster: Cluster
) -> None:
    policy = {"name": "keep", "pattern": "^kept", "definition": {"delivery-limit": -1}}
    cluster.control.call("set_policy", policy)
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("kept", durable=True, arguments=QUORUM)
        kept = get(api, "queues/%2F/kept")
        assert kept["delivery_limit"] == "unlimited"
        assert kept["policy"] == "keep"
        assert kept["effective_policy_definition"] == {"delivery-limit": -1}
        assert sorted(kept["members"]) == cluster.names
        channel.queue_declare("limited", durable=True, arguments=QUORUM)
        assert get(api, "queues/%2F/limited")["delivery_limit"] == 20
        channel.queue_declare("plain", durable=True)
        channel.confirm_delivery()
        for count in (1, 2, 3):
            channel.basic_publish("", "plain", b"body")
            plain = get(api, "queues/%2F/plain")
            assert plain["messages"] == count
            assert plain["message_stats"]["publish"] == count
        roles = sorted(replica["Raft State"] for replica in get(api, "queues/quorum/%2F/plain/status"))
        assert len(roles) == 3
        assert roles.count("leader") == 1
        assert plain["message_stats"]["publish_details"]["rate"] > 0
        assert plain["type"] == "classic"
        assert plain["arguments"] == {"x-queue-type": "classic"}
        channel.queue_declare("own", exclusive=True)
        assert get(api, "queues/%2F/own")["owner_pid_details"]["name"] == get(api, "connections")[0]["name"]
        page = get(api, "queues/%2F?page=1&page_size=1&use_regex=true&name=%5E(kept|plain)$")
        assert page["page_count"] == 2
        assert page["items"][0]["name"] == "kept"
    assert "messages" not in get(api, "queues/detailed?disable_stats=true")[0]
    assert get(api, "queues?disable_stats=true&enable_queue_totals=true")[0]["messages"] == 0


def test_totals_include_closed_connections_and_only_visible_vhosts(
    api: httpx.Client, cluster: Cluster
) -> None:
    cluster.control.call("set_vhost", {"name": "other"})
    outsider = add_user(cluster, "outsider", "management", "other")
    monitor = add_user(cluster, "monitor", "monitoring")
    with channel_on(cluster, "node3") as channel:
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        for key in ("orders", "orders", "nowhere"):
            channel.basic_publish("", key, b"body")
    # The totals are unknown, and omitted, until node1 has the first report of the new queue's leader.
    cluster.wait_for(
        lambda: get(api, "overview")["queue_totals"].get("messages") == 2, "the totals are reported"
    )
    overview = get(api, "overview", auth=monitor)
    assert overview["message_stats"]["publish"] == 3
    assert overview["message_stats"]["drop_unroutable"] == 1
    assert overview["object_totals"]["queues"] == 1
    amqp_ports = {listener["port"] for listener in overview["listeners"] if listener["protocol"] == "amqp"}
    assert amqp_ports == {node.amqp for node in cluster.config.nodes}
    limited = get(api, "overview", auth=outsider)
    assert limited["message_stats"]["publish"] == 0
    assert limited["object_totals"]["queues"] == 0
    assert "listeners" not in limited
    assert get(api, "queues", auth=outsider) == get(api, "queues", auth=monitor) == []
    assert api.get("nodes", auth=outsider).status_code == 401

    vhosts = get(api, "vhosts")
    assert [(row["messages"], row["message_stats"]["confirm"]) for row in vhosts] == [(2, 3), (0, 0)]

    gateway = Gateway(lambda: cluster.control, "node1")
    assert gateway.snapshot().cluster.id == cluster.snapshot()["cluster"]["id"]
    assert gateway.snapshot().answered_by == "node1"
    gateway.close()


def test_nodes_report_their_resources(api: httpx.Client, cluster: Cluster) -> None:
    assert {node["name"]: node["os_pid"] for node in get(api, "nodes")} == {
        name: str(cluster.pid(name)) for name in cluster.names
    }
    node = get(api, "nodes/node2?memory=true")
    assert 0 < node["mem_used"] < node["mem_limit"]
    assert node["memory"]["total"]["rss"] > 0
    assert node["memory"]["atom"] == 0
    assert get(api, "nodes/node2/memory/relative")["memory"]["total"] == 100
    assert api.get("nodes/node9/memory").status_code == 404


def test_clients_are_visible_to_their_user_and_closed_with_a_reason(
    api: httpx.Client, cluster: Cluster
) -> None:
    owner = add_user(cluster, "app", "management", "/")
    stranger = add_user(cluster, "other", "management", "/")
    monitor = add_user(cluster, "monitor", "monitoring")
    connection = connect(cluster, "node2", owner)
    channel = connection.channel()
    channel.queue_declare("jobs", durable=True, arguments={"x-single-active-consumer": True})
    for tag in ("first", "second"):
        channel.basic_consume("jobs", lambda *_: None, consumer_tag=tag)
    (listed,) = get(api, "connections", auth=owner)
    assert listed["name"] == f"127.0.0.1:{listed['peer_port']} -> 127.0.0.1:{cluster.node('node2').amqp}"
    assert listed["client_properties"]["capabilities"]["basic.nack"] is True
    name = quote(listed["name"])
    assert get(api, f"connections/{name}/channels")[0]["name"] == f"{listed['name']} (1)"
    consumers = get(api, f"channels/{name} (1)", auth=monitor)["consumer_details"]
    assert [consumer["activity_status"] for consumer in consumers] == ["single_active", "waiting"]
    assert get(api, "queues/%2F/jobs")["consumer_details"] == consumers
    assert get(api, "consumers/%2F", auth=owner) == consumers
    assert get(api, "consumers/%2F", auth=stranger) == []
    assert get(api, "connections", auth=stranger) == get(api, "vhosts/%2F/channels", auth=stranger) == []
    for path in (f"connections/{name}", "connections/username/app"):
        assert api.get(path, auth=stranger).status_code == api.delete(path, auth=monitor).status_code == 401
    assert api.delete(f"connections/{name}", headers={"X-Reason": "redeploy"}).status_code == 204
    assert api.get(f"connections/{name}").status_code == 404
    assert wait_until_closed(cluster, connection) == (320, "CONNECTION_FORCED - redeploy")

    connection = connect(cluster, "node3", owner)
    assert api.delete("connections/username/app", auth=owner).status_code == 204
    assert wait_until_closed(cluster, connection)[0] == 320


def test_listing_continues_after_a_full_batch(api: httpx.Client, cluster: Cluster) -> None:
    with ExitStack() as stack:
        channels = [stack.enter_context(channel_on(cluster, node)) for node in ("node1", "node1", "node2")]
        for _ in range(BATCH_SIZE):
            channels[0].connection.channel()
        names = [channel["name"] for channel in get(api, "channels")]
    assert len(names) == len(set(names)) == BATCH_SIZE + 3


def test_health_checks_fail_as_the_cluster_degrades(api: httpx.Client, cluster: Cluster) -> None:
    cluster.control.call("declare_queue", {"name": "orders"})
    cluster.wait_until_caught_up("orders")
    for check in (*CHECKS, f"port-listener/{cluster.node('node1').amqp}"):
        wait_for_success(cluster, api, check)
    assert get(api, "healthchecks/node") == {"status": "ok"}
    assert wait_for_failure(cluster, api, "port-listener/1")["missing"] == 1
    assert wait_for_failure(cluster, api, "protocol-listener/amqp,mqtt")["missing"] == ["mqtt"]
    cluster.control.call("drain", {"node": "node1"})
    for check in ("is-in-service", "ready-to-serve-clients"):
        assert "maintenance" in wait_for_failure(cluster, api, check)["reason"]
    cluster.control.call("undrain", {"node": "node1"})
    cluster.kill("node3")
    cluster.wait_for(
        lambda: (
            [queue["name"] for queue in wait_for_failure(cluster, api, "node-is-quorum-critical")["queues"]]
            == ["orders"]
        ),
        "the queue depends on node1",
    )
    cluster.wait_for(
        lambda: api.get("healthchecks/node/node3").status_code == 503, "node3 is reported as down"
    )
    assert get(api, "nodes/node3")["running"] is False
    cluster.kill("node2")
    for check in ("virtual-hosts", "metadata-store/initialized/with-data", f"{LEADERLESS}/all-vhosts"):
        wait_for_failure(cluster, api, check)
    # The HTTP API refuses logins from the end of the node's lease, which may have passed by now.
    row = cluster.control.call("queue", {"name": "orders"}, node="node1")
    assert queue_document(Queue.from_wire(row), None)["state"] == "minority"


def test_health_checks_report_alarms_limits_and_certificates(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "authority")
    port = free_port()
    cert, key = authority.issue("/CN=node")
    tls = {"MQ_TLS_CERT": str(cert), "MQ_TLS_KEY": str(key), "MQ_AMQPS_PORT": str(port)}
    cluster = make_cluster(1, {"MQ_MEMORY_LIMIT": str(1 << 20), "MQ_MAX_CONNECTIONS": "1", **tls}).start()
    options = pika.SSLOptions(ssl.create_default_context(cafile=authority.cert), "127.0.0.1")
    parameters = pika.ConnectionParameters("127.0.0.1", port, ssl_options=options)
    with management_api(cluster) as api, pika.BlockingConnection(parameters):
        assert get(api, "connections")[0]["ssl_protocol"] == "tlsv1.3"
        for check in ("alarms", "local-alarms"):
            assert wait_for_failure(cluster, api, check)["alarms"] == [
                {"node": "node1", "resource": "memory"}
            ]
        assert api.get("healthchecks/node").status_code == 503
        assert wait_for_failure(cluster, api, "below-node-connection-limit")["limit"] == 1
        assert get(api, "health/checks/certificate-expiration/1/days") == {"status": "ok"}
        assert wait_for_failure(cluster, api, "certificate-expiration/1/weeks")["expired"][0][
            "certfile"
        ] == str(cert)
