"""Prometheus metrics: names, values and access control."""

from __future__ import annotations

import gzip
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import caches
from django.db import Error
from django.test import Client
from django.utils import timezone
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families

from brokers.domain.types import DeliveryGate, Replica
from brokers.models import Cluster, Operation
from monitoring import heartbeats
from monitoring.prometheus import endpoints
from mqconsole.accounts.models import ApiToken, User
from tests.console.fakes.clients import channel, connection
from tests.console.fakes.cluster import FakeCluster, node, queue

AGGREGATED_URL = "/metrics"
PER_OBJECT_URL = "/metrics/per-object"
DETAILED_URL = "/metrics/detailed"
REMOTE_ADDRESS = "192.0.2.9"
TOTALS = {
    "publish": 100, "sequenced": 90, "confirm": 89, "deliver": 70, "auto": 10, "get": 20, "get_auto": 5, "ack": 40,
    "returned": 2, "unroutable": 3, "received": 9000, "sent": 8000, "get_empty": 7, "connections_opened": 6,
    "connections_closed": 4, "channels": 12, "channels_closed": 9, "logins": 6, "logins_failed": 1, "syncs": 55,
    "queues_declared": 9,
    "queues_created": 8, "queues_deleted": 2,
}  # fmt: skip
QUORUM = {
    "published": 98, "delivered": 70, "acked": 40, "redelivered": 4, "expired": 1, "dropped": 0,
    "dead_lettered_expired": 1, "dead_lettered_rejected": 2, "dead_lettered_maxlen": 3,
    "dead_lettered_delivery_limit": 4,
}  # fmt: skip

Samples = dict[str, dict[frozenset[tuple[str, str]], float]]


class Scrape:
    """The parsed samples of one metrics response."""

    def __init__(self, text: str) -> None:
        self.types = {}
        self.samples: Samples = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self.types[sample.name] = family.type
                rows = self.samples.setdefault(sample.name, {})
                key = frozenset(sample.labels.items())
                assert key not in rows, f"duplicate sample: {sample}"
                rows[key] = sample.value

    def value(self, name: str, **labels: str) -> float:
        """Return the value of the only sample of ``name`` that has these labels."""
        matches = [value for key, value in self.samples.get(name, {}).items() if key >= labels.items()]
        assert len(matches) == 1, f"{name}{labels}: {self.samples.get(name)}"
        return matches[0]


@pytest.fixture(autouse=True)
def _clear_cache() -> Iterator[None]:
    caches["local"].clear()
    yield
    caches["local"].clear()


@pytest.fixture
def busy_cluster(row: Cluster, fake: FakeCluster) -> FakeCluster:
    """Return a cluster with traffic, an alarm, a down node and a leaderless queue."""
    fake.nodes[1] = node(
        1, channels=3, consumers=2, publishers=1, memory_limit=400_000_000, disk_limit=50_000_000, files=40,
        files_limit=1024, elections=2, cpu=0.25, totals=TOTALS, queue_totals={"quorum": QUORUM},
        damaged_records=0, scan_progress=0.5, scan_finished_at=1_700_000_000.0, stored_by_vhost={"/": 70},
    )  # fmt: skip
    fake.nodes[2] = replace(fake.nodes[2], alarms=("memory",))
    fake.nodes[3] = node(3, state="down")
    replicas = (
        Replica("node1", "leader", 0),
        Replica("node2", "follower", 7, 700, 1.5),
        Replica("node3", "down"),
    )
    fake.queues["/", "hello"] = queue(
        "hello", ready=5, unacked=2, messages=7, bytes=70, oldest_age=12.0, replicas=replicas,
        arguments={"x-max-length": 10}, consumer_utilisation=0.5,
        gate=DeliveryGate(paused="operator", rate=5, breaker="closed"),
        counts={"published": 11, "delivered": 4, "acked": 2, "redelivered": 1, "expired": 0, "dead_lettered": 1,
                "dropped": 0},
    )  # fmt: skip
    fake.queues["/", "stuck"] = queue("stuck", leader=None, state="electing", messages=3, ready=3)
    return fake


def scrape(path: str = AGGREGATED_URL, client: Client | None = None, **options: Any) -> Scrape:
    response = (client or Client()).get(path, **options)
    assert response.status_code == 200, response.content
    assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
    return Scrape(response.content.decode())


def test_aggregated_metrics_use_rabbitmq_names(busy_cluster: FakeCluster) -> None:
    page = scrape()
    labels = {"cluster": "local", "node": "node1"}
    expected = {
        "rabbitmq_queues": 2,
        "rabbitmq_queue_messages_ready": 5,
        "rabbitmq_queue_messages_unacked": 2,
        "rabbitmq_queue_messages": 7,
        "rabbitmq_queue_messages_bytes": 70,
        "rabbitmq_connections": 3,
        "rabbitmq_channels": 3,
        "rabbitmq_consumers": 2,
        "rabbitmq_global_publishers": 1,
        "rabbitmq_process_resident_memory_bytes": 87_000_000,
        "rabbitmq_disk_space_available_bytes": 34_000_000_000,
        "rabbitmq_erlang_uptime_seconds": 93_784,
        "rabbitmq_global_messages_received_total": 100,
        "rabbitmq_global_messages_received_confirm_total": 90,
        "rabbitmq_global_messages_confirmed_total": 89,
        "rabbitmq_global_messages_delivered_consume_manual_ack_total": 40,
        "rabbitmq_global_messages_delivered_consume_auto_ack_total": 10,
        "rabbitmq_global_messages_delivered_get_manual_ack_total": 15,
        "rabbitmq_global_messages_delivered_get_auto_ack_total": 5,
        "rabbitmq_connections_opened_total": 6,
        "rabbitmq_channels_closed_total": 9,
        "rabbitmq_auth_attempts_total": 7,
        "rabbitmq_auth_attempts_failed_total": 1,
        "rabbitmq_io_sync_ops_total": 55,
        "rabbitmq_queues_declared_total": 9,
        "rabbitmq_queues_created_total": 8,
        "rabbitmq_queues_deleted_total": 2,
    }
    for name, value in expected.items():
        assert page.value(name, **labels) == value, name
        assert page.types[name] == ("counter" if name.endswith("_total") else "gauge"), name
    by_type = {**labels, "queue_type": "rabbit_quorum_queue"}
    assert page.value("rabbitmq_global_messages_delivered_total", **by_type, protocol="amqp091") == 70
    dead = {**by_type, "dead_letter_strategy": "at_least_once"}
    assert page.value("rabbitmq_global_messages_dead_lettered_delivery_limit_total", **dead) == 4
    assert page.value("rabbitmq_global_messages_dead_lettered_confirmed_total", **dead) == 10
    identity = {
        **labels,
        "rabbitmq_node": "node1",
        "rabbitmq_cluster": "test",
        "rabbitmq_endpoint": "aggregated",
    }
    assert page.value("rabbitmq_identity_info", **identity) == 1
    product = {"product_name": "mqconsole", "product_version": "0.1.0"}
    assert page.value("rabbitmq_build_info", **labels, **product, rabbitmq_version="4.2.5") == 1


def test_alarms_lag_and_unhealthy_queues_are_reported(busy_cluster: FakeCluster) -> None:
    page = scrape()
    assert page.value("rabbitmq_alarms_memory_used_watermark", node="node1") == 0
    assert page.value("rabbitmq_alarms_memory_used_watermark", node="node2") == 1
    assert [page.value("mqconsole_node_up", node=f"node{n}") for n in (1, 2, 3)] == [1, 1, 0]
    assert page.value("mqconsole_node_replica_lag_entries", node="node2") == 7
    assert page.value("mqconsole_node_replica_lag_bytes", node="node2") == 700
    assert page.value("mqconsole_node_replica_lag_seconds", node="node2") == 1.5
    assert page.value("mqconsole_queues_without_leader", cluster="local") == 1
    assert page.value("mqconsole_queues_below_target", cluster="local") == 1
    assert page.value("mqconsole_queues_without_consumers", cluster="local") == 2
    assert page.value("mqconsole_oldest_message_age_seconds", cluster="local") == 12
    # A leaderless queue belongs to no node but still counts toward the total.
    assert page.value("rabbitmq_queue_messages", node="") == 3
    # A down node has no samples.
    assert all(("node", "node3") not in key for key in page.samples["rabbitmq_connections"])


def test_per_object_queue_metrics(busy_cluster: FakeCluster) -> None:
    page = scrape(PER_OBJECT_URL)
    labels = {"cluster": "local", "node": "node1", "vhost": "/", "queue": "hello"}
    assert page.value("rabbitmq_queue_messages_ready", **labels) == 5
    assert page.value("rabbitmq_queue_consumers", **labels) == 0
    assert (
        page.value("rabbitmq_queue_info", **labels, queue_type="rabbit_quorum_queue", membership="leader")
        == 1
    )
    assert page.value("mqconsole_queue_messages_published_total", **labels) == 11
    assert page.value("mqconsole_replica_lag_entries", vhost="/", queue="hello", node="node2") == 7
    assert page.value("mqconsole_queue_has_leader", queue="stuck") == 0
    assert page.value("mqconsole_queue_replicas_missing", queue="hello") == 1
    assert page.value("mqconsole_queue_limit_ratio", queue="hello") == 0.5
    assert page.value("mqconsole_metrics_truncated", cluster="local", kind="queue") == 0
    assert len(page.samples["rabbitmq_queue_messages"]) == len(busy_cluster.queues)


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("vhost=billing", {"invoices"}),
        ("queue=h*,orders", {"hello", "orders"}),
        ("vhost=/&vhost=billing&queue=?????", {"hello", "stuck"}),
        ("queue=nothing", set()),
    ],
)
def test_per_object_metrics_are_filtered(busy_cluster: FakeCluster, query: str, names: set[str]) -> None:
    page = scrape(f"{PER_OBJECT_URL}?{query}")
    assert {dict(key)["queue"] for key in page.samples.get("rabbitmq_queue_messages", {})} == names


def test_object_limit_truncates_queues_and_is_reported(busy_cluster: FakeCluster, settings: Any) -> None:
    settings.MQ_METRICS_OBJECTS = 3
    busy_cluster.queues.update({("/", name): queue(name) for name in ("a", "b", "c", "d")})
    page = scrape(PER_OBJECT_URL)
    assert page.value("mqconsole_metrics_truncated", kind="queue") == 5
    assert {dict(key)["queue"] for key in page.samples["rabbitmq_queue_messages"]} == {"a", "b", "c"}


def test_detailed_families(busy_cluster: FakeCluster) -> None:
    page = scrape(f"{DETAILED_URL}?family=queue_coarse_metrics&family=ra_metrics&family=node_metrics")
    assert page.value("rabbitmq_detailed_queue_messages", queue="hello") == 7
    assert page.value("rabbitmq_detailed_raft_term_total", queue="hello") == 3
    assert page.value("rabbitmq_detailed_erlang_uptime_seconds", node="node1") == 93_784
    assert "rabbitmq_detailed_queue_consumers" not in page.samples
    client = connection(1)
    busy_cluster.clients().add(client, channel(client))
    for family in endpoints.FAMILIES:
        scrape(f"{DETAILED_URL}?family={family}")
    all_families = "&".join(f"family={family}" for family in endpoints.FAMILIES)
    names = scrape(f"{DETAILED_URL}?{all_families}").samples
    assert {
        "rabbitmq_detailed_connection_incoming_bytes_total",
        "rabbitmq_detailed_channel_prefetch",
    } <= names.keys()
    assert names.keys() & scrape().samples.keys() == {"rabbitmq_identity_info", "rabbitmq_build_info"}
    invalid = Client().get(f"{DETAILED_URL}?family=queue_colour")
    assert invalid.status_code == 400
    assert "queue_coarse_metrics" in invalid.content.decode()


def test_console_metrics_are_reported(row: Cluster, create_user: Callable[[str], User]) -> None:
    Operation.objects.create(
        cluster=row, kind="failover", target="x", state="done", created_by=create_user("operator")
    )
    Operation.objects.create(cluster=row, kind="backup", target="y", state="running")
    heartbeats.record("checks")
    page = scrape()
    assert page.value("mqconsole_operations_total", cluster="local", state="done") == 1
    assert page.value("mqconsole_operations_open", cluster="local", state="running") == 1
    assert page.value("mqconsole_alerts", cluster="local", severity="critical", state="firing") == 0
    assert page.value("mqconsole_program_silent_seconds", program="checks") >= 0
    assert page.value("mqconsole_database_up") == 1
    assert page.value("mqconsole_web_sockets") == 0
    assert page.value("process_resident_memory_bytes") > 0


def test_unavailable_cluster_has_no_rabbitmq_metrics(busy_cluster: FakeCluster) -> None:
    busy_cluster.unavailable_reason = "all nodes are down"
    page = scrape()
    assert page.value("mqconsole_cluster_up", cluster="local") == 0
    assert not [name for name in page.samples if name.startswith("rabbitmq_")]


def test_metrics_are_served_without_the_database(
    busy_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_database_error(*args: object) -> None:
        raise Error("no database")

    monkeypatch.setattr("monitoring.prometheus.console.add_stored_metrics", raise_database_error)
    page = scrape()
    assert page.value("mqconsole_database_up") == 0
    assert page.value("rabbitmq_connections", node="node1") == 3
    monkeypatch.setattr("mqconsole.api.metrics.MetricsView._clusters", raise_database_error)
    assert scrape().value("mqconsole_database_up") == 0
    with pytest.raises(Error):
        Client().get(AGGREGATED_URL, REMOTE_ADDR=REMOTE_ADDRESS)


def test_open_metrics_and_gzip(busy_cluster: FakeCluster) -> None:
    accept = "application/openmetrics-text; version=1.0.0"
    for path in (AGGREGATED_URL, PER_OBJECT_URL, f"{DETAILED_URL}?family=queue_metrics"):
        response = Client().get(path, headers={"Accept": accept, "Accept-Encoding": "gzip"})
        assert response.headers["Content-Encoding"] == "gzip"
        assert response.headers["Content-Type"].startswith("application/openmetrics-text; version=1.0.0")
        assert list(open_metrics(gzip.decompress(response.content).decode()))


def test_queue_names_are_escaped_in_labels(row: Cluster, fake: FakeCluster) -> None:
    name = 'a"} 1\nrabbitmq_queues{cluster="local"} 99\\'
    fake.queues["/", name] = queue(name, messages=4)
    assert scrape(PER_OBJECT_URL).value("rabbitmq_queue_messages", queue=name) == 4


# --- access control


def token_client(owner: User, scope: str, clusters: tuple[Cluster, ...] = ()) -> Client:
    _, key = ApiToken.issue(owner, "prometheus", scope, timezone.now() + timedelta(days=1), clusters)
    return Client(headers={"Authorization": f"Bearer {key}"})


@pytest.mark.parametrize("path", [AGGREGATED_URL, PER_OBJECT_URL, DETAILED_URL])
def test_remote_scrape_requires_a_token(row: Cluster, create_user: Callable[[str], User], path: str) -> None:
    assert Client().get(path, REMOTE_ADDR=REMOTE_ADDRESS).status_code == 401
    owner = create_user("viewer")
    for scope in ("metrics", "read", "operate"):
        assert token_client(owner, scope).get(path, REMOTE_ADDR=REMOTE_ADDRESS).status_code == 200
    owner.groups.clear()
    assert token_client(owner, "metrics").get(path, REMOTE_ADDR=REMOTE_ADDRESS).status_code == 403


def test_metrics_token_grants_no_api_access(row: Cluster, create_user: Callable[[str], User]) -> None:
    client = token_client(create_user("admin"), "metrics")
    assert client.get("/api/v1/clusters").status_code == 403
    assert client.get("/api/v1/clusters/local/queues").status_code == 403


def test_a_token_sees_its_own_clusters(
    busy_cluster: FakeCluster, row: Cluster, create_user: Callable[[str], User]
) -> None:
    other = Cluster.objects.create(slug="other", name="Other")
    client = token_client(create_user("viewer"), "metrics", (other,))
    for path in (AGGREGATED_URL, PER_OBJECT_URL):
        page = scrape(path, client, REMOTE_ADDR=REMOTE_ADDRESS)
        clusters = {dict(key).get("cluster") for rows in page.samples.values() for key in rows}
        assert clusters == {None, "other"}


def test_invalid_token_is_rejected_from_an_allowed_network(row: Cluster) -> None:
    assert Client(headers={"Authorization": "Bearer mqc_wrong"}).get(AGGREGATED_URL).status_code == 401


@pytest.mark.parametrize(
    ("allowed", "proxies", "options", "status"),
    [
        (["127.0.0.0/8"], [], {}, 200),
        ([], [], {}, 401),
        (["127.0.0.0/8"], [], {"REMOTE_ADDR": REMOTE_ADDRESS}, 401),
        # Clients behind an untrusted local proxy do not count as local.
        (["127.0.0.0/8"], [], {"HTTP_X_FORWARDED_FOR": REMOTE_ADDRESS}, 401),
        (["127.0.0.0/8"], [], {"HTTP_X_FORWARDED_FOR": "127.0.0.1"}, 401),
        (["127.0.0.0/8"], [], {"HTTP_VIA": "1.1 proxy"}, 401),
        # A trusted proxy supplies the client's address.
        (["127.0.0.0/8"], ["127.0.0.1"], {"HTTP_X_FORWARDED_FOR": REMOTE_ADDRESS}, 401),
        (["192.0.2.0/24"], ["127.0.0.1"], {"HTTP_X_FORWARDED_FOR": REMOTE_ADDRESS}, 200),
        (["192.0.2.0/24"], ["127.0.0.1"], {"HTTP_X_FORWARDED_FOR": f"{REMOTE_ADDRESS}, 198.51.100.1"}, 401),
        (["127.0.0.0/8"], [], {"REMOTE_ADDR": ""}, 401),
    ],
)  # fmt: skip
def test_allowed_networks_need_no_token(
    row: Cluster, settings: Any, allowed: list[str], proxies: list[str], options: dict[str, Any], status: int
) -> None:
    settings.MQ_METRICS_ALLOWED = allowed
    settings.MQ_TRUSTED_PROXIES = proxies
    assert Client().get(AGGREGATED_URL, **options).status_code == status
