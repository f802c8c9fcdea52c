"""``cluster status`` explains a cluster that waits, and the command that it names resumes the cluster."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.management.commands.cluster import EXIT_DATA_LOSS, EXIT_NO_MAJORITY
from tests.cluster.harness import Cluster
from tests.cluster.test_cluster_command import ClusterCommand
from tests.cluster.test_forced_recovery import declare, publish, take_all

pytestmark = pytest.mark.slow


def status_when_waiting(cluster: Cluster, cause: str, exit_code: int = EXIT_NO_MAJORITY) -> str:
    """Wait until ``cluster status`` reports ``cause`` with ``exit_code``, and return its output."""
    outputs = []

    def is_reported() -> bool:
        result = ClusterCommand(cluster.config.home)("status")
        outputs.append(result.stdout)
        return result.returncode == exit_code and re.search(cause, result.stdout) is not None

    cluster.wait_for(is_reported, f"the status reports {cause!r}")
    return outputs[-1]


def run_suggested_recovery(cluster: Cluster, status: str) -> None:
    [arguments] = re.findall(r": mqconsole cluster (recover.*)", status)
    cluster.close()
    result = ClusterCommand(cluster.config.home)(*arguments.split(), "--yes")
    assert result.returncode == 0, result.stderr
    cluster.config = ClusterConfig.load(cluster.config.home)
    cluster.start()


def test_all_disks_are_restored_from_images(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster = make_cluster().start()
    declare(cluster, {"orders": (1, 2, 3)})
    cluster_id = cluster.control.call("archive_topology")["cluster"]
    for name in cluster.names:
        publish(cluster, name, f"before the image of {name}", "orders")
        cluster.wait_until_caught_up("orders")
        cluster.terminate(name)
        shutil.copytree(cluster.config.data_dir(name), tmp_path / f"{name}.image")
        cluster.start_node(name)
        cluster.wait_until_complete()
    publish(cluster, "node1", "after all images", "orders")
    cluster.close()
    for name in cluster.names:
        shutil.rmtree(cluster.config.data_dir(name))
        shutil.copytree(tmp_path / f"{name}.image", cluster.config.data_dir(name))
    for name in cluster.names:
        cluster.start_node(name)

    cause = "The cluster has no majority: node1, node2, node3 log outdated"
    status = status_when_waiting(cluster, cause, EXIT_DATA_LOSS)
    run_suggested_recovery(cluster, status)

    assert cluster.names == ["node1", "node2", "node3"]
    cluster.wait_for(
        lambda: not any(row["repairing"] for row in cluster.snapshot()["nodes"]), "all replicas vote again"
    )
    assert ClusterCommand(cluster.config.home)("status").returncode == 0
    assert take_all(cluster, "orders") == [f"before the image of {name}" for name in cluster.names]
    assert cluster.control.call("archive_topology")["cluster"] != cluster_id, "an archive must not continue"


def test_suggested_recovery_resumes_queue_without_majority(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster().start()
    declare(cluster, {"orders": (1, 3), "healthy": (1, 2, 3)})
    publish(cluster, "node1", "confirmed", "orders")
    cluster.wait_until_caught_up("orders")
    cluster.kill("node3")

    status = status_when_waiting(cluster, "Queue 'orders' in '/' has no majority: node3 down")
    run_suggested_recovery(cluster, status)

    assert take_all(cluster, "orders") == ["confirmed"]
