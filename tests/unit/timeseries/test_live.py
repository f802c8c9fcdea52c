"""Cluster metrics derived from node and queue state."""

from __future__ import annotations

from dataclasses import replace

from brokers.domain.types import Node, Queue, Replica
from monitoring.timeseries.live import compute_metrics, limit_ratio_of, node_values, queue_values
from monitoring.timeseries.metric import METRICS
from monitoring.timeseries.subject import Subject

NODE = Node(
    1, "node1", "127.0.0.1:5672", "running", memory=50, memory_limit=200, disk_free=400, disk_limit=100
)
QUEUE = Queue(
    "/",
    "orders",
    leader="node1",
    replicas=(
        Replica("node1", "leader"),
        Replica("node2", "follower", 4, 100, 2.0),
        Replica("node3", "down"),
    ),
    messages=7,
    ready=5,
    unacked=2,
    deliver_rate=10.0,
    redeliver_rate=4.0,
)


def nodes(*skews: float) -> list[Node]:
    return [replace(NODE, id=n, name=f"node{n}", clock_skew=skew) for n, skew in enumerate(skews, 1)]


def test_queue_metrics() -> None:
    metrics = queue_values(QUEUE, 3)
    assert metrics["replicas_missing"] == 1
    assert metrics["replica_lag"] == 4
    assert metrics["replica_lag_bytes"] == 100
    assert metrics["replica_lag_seconds"] == 2.0
    assert metrics["redeliver_share"] == 0.4
    assert "utilisation" not in metrics
    assert "oldest_age" not in metrics


def test_under_replicated_queue_reports_missing_replicas() -> None:
    single_replica = replace(QUEUE, replicas=QUEUE.replicas[:1])
    assert queue_values(single_replica, 3)["replicas_missing"] == 2
    assert queue_values(single_replica, 1)["replicas_missing"] == 0
    assert (
        queue_values(replace(single_replica, arguments={"x-quorum-initial-group-size": 1}), 3)[
            "replicas_missing"
        ]
        == 0
    )
    assert "replicas_missing" not in queue_values(replace(single_replica, type="classic"), 3)


def test_replicas_stopped_for_maintenance_are_not_missing() -> None:
    replicas = (QUEUE.replicas[0], Replica("node2", "down"), Replica("node3", "down"))
    cluster = [replace(node, state="draining") if node.name == "node2" else node for node in nodes(0, 0, 0)]
    metrics = compute_metrics(cluster, [replace(QUEUE, replicas=replicas)])
    assert metrics[Subject("queue", QUEUE.name)]["replicas_missing"] == 1


def test_effective_limits_override_arguments() -> None:
    assert limit_ratio_of(QUEUE) is None
    assert limit_ratio_of(replace(QUEUE, arguments={"x-max-length": 10})) == 0.5
    assert limit_ratio_of(replace(QUEUE, arguments={"x-max-length": 10}, max_length=5)) == 1.0
    assert limit_ratio_of(replace(QUEUE, max_length=50, max_bytes=10, bytes=9)) == 0.9


def test_node_metrics() -> None:
    metrics = node_values(NODE)
    assert metrics["memory_share"] == 0.25
    assert metrics["disk_left_share"] == 0.75
    assert metrics["alarm"] == 0.0
    assert node_values(replace(NODE, disk_free=50))["disk_left_share"] == 0.0
    assert node_values(replace(NODE, state="down")) == {"up": 0.0}


def test_relayed_peers_count_as_broken_links() -> None:
    assert node_values(NODE)["broken_links"] == 0.0
    assert node_values(replace(NODE, relayed={"node3": "node2"}))["broken_links"] == 1.0


def test_clock_skew_is_reported_as_absolute_value() -> None:
    metrics = compute_metrics(nodes(0.0, -30.0, 0.1), [])
    assert [metrics[Subject("node", f"node{n}")]["clock_skew"] for n in (1, 2, 3)] == [0.0, 30.0, 0.1]


def test_cluster_metrics() -> None:
    metrics = compute_metrics(nodes(0, 0, 0), [QUEUE, replace(QUEUE, name="b", leader=None, oldest_age=9.0)])
    cluster_metrics = metrics[Subject("cluster", "")]
    assert cluster_metrics["ready"] == 10
    assert cluster_metrics["queues"] == 2
    assert cluster_metrics["queues_without_leader"] == 1
    assert cluster_metrics["oldest_age"] == 9.0
    assert cluster_metrics["quorum"] == cluster_metrics["reachable"] == 1.0
    assert compute_metrics([], [], "no node responded") == {Subject("cluster", ""): {"reachable": 0.0}}
    for subject, subject_metrics in metrics.items():
        assert all(subject.kind in METRICS[name].kinds for name in subject_metrics)


def test_joining_node_is_not_reported_as_down() -> None:
    metrics = compute_metrics([NODE, Node(2, "node2", "10.0.0.2:5672", "down", joining=True)], [])
    assert "up" not in metrics[Subject("node", "node2")]
    assert metrics[Subject("cluster", "")]["quorum"] == 1
