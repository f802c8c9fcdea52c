"""The CPU time of nodes that have many idle queues or connections."""

from __future__ import annotations

import resource
import time
from collections.abc import Callable
from typing import Final

from tests.bench.many_queues import wait_for_leaders
from tests.bench.rawclient import RawClient, frame
from tests.bench.results import Metrics
from tests.bench.workloads import Trial, Workload, queues_for

CONNECTIONS = 20_000
QUEUES = 10_000
RESERVED_DESCRIPTORS: Final = 400
"""The files that a node needs for its log, its peers and the console."""
PHASES: Final = 4
"""The length of a measurement as a multiple of ``Limits.seconds``. It must cover the brokers' periodic work."""
QUEUE_SETTLE_PHASES: Final = 3
"""The time for the first snapshots of new queues, as a multiple of ``Limits.settle_s``."""
HEARTBEAT_TIMEOUT_S: Final = 60
HEARTBEAT_PHASES: Final = 10
"""The interval between two heartbeats of a client, as a multiple of ``Limits.seconds``: half of the timeout."""
HEARTBEAT: Final = frame(8, 0, b"")


def count_connections() -> int:
    """Return ``CONNECTIONS``, or as many as the limit of open files allows."""
    return min(CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - RESERVED_DESCRIPTORS)


def measure_cpu(trial: Trial, wait: Callable[[], None] | None = None) -> Metrics:
    """Return the busiest node's share of one core during ``wait``, or during ``PHASES``."""
    nodes = trial.deployment.nodes
    trial.deployment.wait_until_idle()
    before_s = [node.cpu_seconds() for node in nodes]
    started_at = time.monotonic()
    if wait:
        wait()
    else:
        time.sleep(PHASES * trial.limits.seconds)
    used_s = max(node.cpu_seconds() - start_s for node, start_s in zip(nodes, before_s, strict=True))
    return {"cpu_percent": 100 * used_s / (time.monotonic() - started_at)}


def measure_queues(trial: Trial) -> Metrics:
    with queues_for(trial, Workload(queues=QUEUES, retains_queues=True)):
        if trial.deployment.cluster is not None:
            wait_for_leaders(trial.deployment.cluster, QUEUES)
        time.sleep(QUEUE_SETTLE_PHASES * trial.limits.settle_s)
        return measure_cpu(trial)


def measure_amqp_connections(trial: Trial) -> Metrics:
    """Measure one node whose clients have one channel each, and send only heartbeats."""
    count = count_connections()
    clients: list[RawClient] = []
    for number in range(count):
        trial.check_setup_time(number, count, "clients connected")
        clients.append(
            trial.adopt(RawClient(trial.deployment.nodes[0].port, heartbeat_s=HEARTBEAT_TIMEOUT_S))
        )

    def send_heartbeats() -> None:
        started_at = time.monotonic()
        interval_s = HEARTBEAT_PHASES * trial.limits.seconds
        for number, client in enumerate(clients, 1):
            client.socket.sendall(HEARTBEAT)
            time.sleep(max(0.0, started_at + interval_s * number / count - time.monotonic()))

    trial.deployment.wait_until_balanced()
    metrics = measure_cpu(trial, send_heartbeats)
    clients[0].confirm()  # Fails if the broker has closed the oldest connection.
    return metrics | {"connection_count": count}
