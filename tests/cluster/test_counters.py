"""Node counters never decrease, whether clients disconnect or leaders change."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.types import Node
from brokers.embedded.http_api.prometheus.nodes import EXTRA_METRICS, NODE_FAMILIES, queue_type_metrics
from brokers.embedded.http_api.prometheus.queues import QUEUE_FAMILIES
from monitoring.prometheus.queues import EXTRA_METRICS as OUR_QUEUES
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A three-node cluster shared by this module."""
    with Cluster(tmp_path_factory.mktemp("totals"), env={"MQ_LOG_FORMAT": "json"}) as cluster:
        yield cluster.start()


@pytest.fixture(scope="module")
def adapter(cluster: Cluster) -> EmbeddedCluster:
    return EmbeddedCluster(cluster.config.home)


def totals(nodes: Sequence[Node]) -> Counter[str]:
    """Sum the counters of all nodes. Queue counters are named like ``quorum.published``."""
    summed: Counter[str] = Counter()
    for node in nodes:
        summed.update(node.totals)
        for kind, counts in node.queue_totals.items():
            summed.update({f"{kind}.{name}": count for name, count in counts.items()})
    return summed


def wait_for_increase(
    cluster: Cluster, port: EmbeddedCluster, before: Counter[str], **expected: int
) -> Counter[str]:
    """Wait until the counters have increased as expected and return the increase.

    ``quorum_x`` means ``quorum.x``.
    """
    expected_increase = {name.replace("quorum_", "quorum."): count for name, count in expected.items()}

    def matching_increase() -> Counter[str] | None:
        nodes = port.snapshot().nodes
        if not all(node.running for node in nodes):
            return None  # The counters of a briefly unreachable node are unknown.
        now = totals(nodes)
        assert all(now[name] >= count for name, count in before.items())
        now.subtract(before)
        return now if expected_increase.items() <= now.items() else None

    return cluster.wait_for(matching_increase, f"the counters have increased by {expected_increase}")


def test_client_activity_is_counted(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    before = totals(adapter.snapshot().nodes)
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("counted", durable=True)
        channel.basic_publish("", "nowhere", b"x")
        channel.confirm_delivery()
        for _ in range(10):
            channel.basic_publish("", "counted", b"x")
        for _ in range(3):
            method, _, _ = channel.basic_get("counted")
            assert method is not None
            channel.basic_ack(method.delivery_tag)
        method, _, _ = channel.basic_get("counted", auto_ack=True)
        assert method is not None
        counts = {
            "publish": 11,
            "sequenced": 10,
            "confirm": 10,
            "get": 4,
            "get_auto": 1,
            "unroutable": 1,
            "ack": 3,
        }
        increase = wait_for_increase(
            cluster, adapter, before, **counts, quorum_published=10, quorum_delivered=4
        )
        assert increase["channels"] == 1
        assert increase["channels_closed"] == 0
        assert sum(node.channels or 0 for node in adapter.snapshot().nodes) == 1
        assert sum(node.publishers or 0 for node in adapter.snapshot().nodes) == 1
    # The counters persist after the client disconnects.
    after_close = wait_for_increase(cluster, adapter, before, **counts, connections_closed=1)
    assert after_close["connections_opened"] == 1
    assert after_close["channels_closed"] == 1
    assert after_close["logins"] == 1
    assert after_close["queues_declared"] == 1
    assert after_close["queues_created"] == 1
    assert after_close["queues_deleted"] == 0
    assert after_close["syncs"] > 0


def test_counters_survive_leader_change_and_queue_deletion(
    cluster: Cluster, adapter: EmbeddedCluster
) -> None:
    before = totals(adapter.snapshot().nodes)
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("moved", durable=True)
        channel.confirm_delivery()
        for _ in range(10):
            channel.basic_publish("", "moved", b"x")
        wait_for_increase(cluster, adapter, before, quorum_published=10)
        leader = cluster.leader("moved")
        adapter.transfer_leadership("/", "moved", cluster.followers("moved")[0])
        cluster.wait_for_leader("moved", leader)
        for _ in range(5):
            channel.basic_publish("", "moved", b"x")
    wait_for_increase(cluster, adapter, before, quorum_published=15, publish=15)
    adapter.topology().delete_queue(("/", "moved"))
    wait_for_increase(cluster, adapter, before, quorum_published=15, publish=15, queues_deleted=1)


def test_every_exported_metric_has_a_value(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    with channel_on(cluster, "node3") as channel:
        gate = {"x-delivery-rate": 100, "x-breaker-threshold": 50, "x-delivery-paused": True}
        channel.queue_declare(
            "measured", durable=True, arguments={"x-max-length": 10, "x-due-header": "eta", **gate}
        )
        channel.basic_publish("", "measured", b"x")
        channel.basic_consume("measured", lambda *args: None)
        cluster.wait_for(
            lambda: adapter.queue("/", "measured").oldest_age is not None, "the queue has a message"
        )
        nodes = cluster.wait_for(_with_queue_totals(adapter), "a leader reports queue counters")
        queue = adapter.queue("/", "measured")
        unknown = [
            metric.name
            for node in nodes
            for metrics in (
                *NODE_FAMILIES.values(),
                EXTRA_METRICS,
                *map(queue_type_metrics, node.queue_totals),
            )
            for metric in metrics
            if metric.value(node) is None
        ]
        unknown += [
            metric.name
            for metrics in QUEUE_FAMILIES.values()
            for metric in metrics
            if metric.value(queue) is None
        ]
        unknown += [metric.name for metric in OUR_QUEUES if metric.value(queue) is None]
        assert unknown == []


def _with_queue_totals(adapter: EmbeddedCluster) -> Callable[[], Sequence[Node] | None]:
    def nodes_with_totals() -> Sequence[Node] | None:
        nodes = adapter.snapshot().nodes
        return (
            nodes
            if any(node.queue_totals for node in nodes) and all(node.running for node in nodes)
            else None
        )

    return nodes_with_totals


def test_nodes_log_json_when_configured(cluster: Cluster) -> None:
    for name in cluster.names:
        lines = [json.loads(line) for line in cluster.log_path(name).read_text().splitlines()]
        assert {line["program"] for line in lines} == {name}
        assert any("serves AMQP" in line["message"] for line in lines)
