"""The cluster metrics that only the console exports."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from brokers.adapters.fault_domains import count_missing_replicas
from brokers.domain.types import Queue
from brokers.embedded.http_api.prometheus.exposition import ExportedMetric
from brokers.framework.live.placement import fault_tolerance
from brokers.framework.live.state import State
from monitoring.prometheus.queues import oldest_age

ClusterMetric = ExportedMetric[State]


def _all_queues(state: State) -> list[Queue]:
    return list((state.queues | state.internal_queues).values())


def _queue_count(name: str, help: str, has_problem: Callable[[Queue, State], bool | None]) -> ClusterMetric:
    """Define a metric that counts the queues for which ``has_problem`` is true.

    A count of 0 is not exported if ``has_problem`` returns None (unknown) for any queue.
    """

    def count(state: State) -> int | None:
        verdicts = [has_problem(queue, state) for queue in _all_queues(state)]
        return verdicts.count(True) or (None if None in verdicts else 0)

    return ClusterMetric(name, help, count)


def _max_age(state: State) -> float | None:
    """Return the age in seconds of the cluster's oldest message. Return None, not 0, if any age is unknown."""
    ages = [
        oldest_age(queue)
        for queue in _all_queues(state)
        if (queue.ready or queue.lacks_statistics or queue.oldest_age is not None)
        and not (queue.mqtt_role or queue.is_failed_task_queue)
    ]
    return max(filter(None, ages), default=None if None in ages else 0.0)


def _health_count(name: str, help: str) -> ClusterMetric:
    def count(state: State) -> int | None:
        return None if (health := state.health) is None else health.problem_counts().get(name)

    return ClusterMetric(name, help, count)


AVAILABILITY_METRICS: Final = (
    ClusterMetric(
        "cluster_up", "1 if the cluster is reachable", lambda state: state.connection_error is None
    ),
    ClusterMetric(
        "cluster_has_quorum", "1 if a majority of nodes is running", lambda state: state.has_quorum
    ),
)
"""The only metrics that an unreachable cluster has."""

CLUSTER_METRICS: Final = (
    ClusterMetric("cluster_nodes", "Nodes in the cluster", lambda state: len(state.nodes)),
    ClusterMetric("cluster_nodes_running", "Running nodes", State.running_nodes),
    ClusterMetric(
        "queues_at_risk",
        "Queues that become unavailable if one machine or zone fails",
        lambda state: fault_tolerance(state).at_risk,
    ),
    _queue_count("queues_without_leader", "Queues without a leader", lambda queue, state: not queue.led),
    _queue_count(
        "queues_without_quorum",
        "Queues without a majority of running replicas",
        lambda queue, state: queue.state == "no-quorum",
    ),
    _queue_count(
        "queues_below_target",
        "Queues with fewer running replicas than their target",
        lambda queue, state: bool(count_missing_replicas(queue, len(state.nodes))),
    ),
    _queue_count(
        "queues_without_consumers",
        "Queues with ready messages and no consumers",
        lambda queue, state: (
            None
            if queue.lacks_statistics
            else bool(queue.ready) and queue.consumers == 0 and queue.expects_consumers
        ),
    ),
    ClusterMetric("oldest_message_age_seconds", "Age of the oldest message of all queues", _max_age),
    ClusterMetric(
        "queues_without_statistics",
        "Queues that the sums omit because their message counts are unknown",
        lambda state: state.totals.without_statistics,
    ),
    _health_count("shovels_down", "Shovels that are not forwarding messages"),
    _health_count("federation_links_down", "Federation links that are not running"),
    _health_count("partitioned_nodes", "Running nodes that cannot reach another running node"),
    _health_count("vhosts_down", "Virtual hosts that are stopped on a running node"),
    _health_count("feature_flags_disabled", "Stable feature flags that are disabled"),
    _health_count("health_checks_unreadable", "Health checks that could not be completed"),
)
