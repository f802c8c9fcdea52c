"""Drills on real nodes: leadership transfers, kills and pauses, and the accuracy of the probe results."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.embedded.processes import node_name, signal_node
from brokers.domain.errors import RequestRejected
from brokers.features.drills import stages
from brokers.features.drills.operations import Drill
from brokers.features.drills.probes import Probes
from brokers.features.drills.stages import InjectedFault, undo
from brokers.framework.operations.base import Job
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

QUEUE = "orders"
OBJECTIVE = {"lost": 0, "unavailable_s": 60.0, "catch_up_s": None}


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start()
        with channel_on(cluster, "node1") as channel:
            channel.queue_declare(QUEUE, durable=True)
        yield cluster


@pytest.fixture(autouse=True)
def _short_probe_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a second of probes is as informative as the default, which is three times longer."""
    monkeypatch.setattr(stages, "BASELINE_DURATION_S", 0.5)
    monkeypatch.setattr(stages, "COOLDOWN_DURATION_S", 0.5)


@pytest.fixture
def cluster_with_queue(shared_cluster: Cluster) -> Cluster:
    """Three running nodes with one queue."""
    for name in shared_cluster.names:
        if name not in shared_cluster.running():
            shared_cluster.start_node(name)
    shared_cluster.wait_until_complete()
    shared_cluster.wait_until_caught_up(QUEUE)
    return shared_cluster


@contextmanager
def auto_restart(cluster: Cluster) -> Iterator[None]:
    """Restart killed nodes for the duration of the block, as the supervisor does in production."""
    stop = threading.Event()

    def restart_dead_nodes() -> None:
        # A node exits with the thread that started it, so this thread lives until the block ends.
        while not stop.wait(0.05):
            for name in cluster.names:
                if name not in cluster.running():
                    cluster.start_node(name)

    restarter = threading.Thread(target=restart_dead_nodes)
    restarter.start()
    try:
        yield
    finally:
        stop.set()
        restarter.join()


def run_drill(cluster: Cluster, scope: str, fault: str, nodes: list[str]) -> dict[str, Any]:
    steps: list[str] = []
    params = {
        "scope": scope,
        "fault": fault,
        "nodes": nodes,
        "node": ", ".join(nodes),
        "objective": OBJECTIVE,
    }
    adapter = EmbeddedCluster(cluster.config.home)
    target = {"vhost": "/", "name": QUEUE} if scope == "queue" else {}
    result = Drill().run(adapter, Drill().load(params | target), lambda percent, step: steps.append(step))
    assert len(steps) >= 5
    assert [queue.name for queue in adapter.snapshot().queues] == [QUEUE]
    return result.as_json()


def assert_drill_passed(result: dict[str, Any]) -> None:
    assert result["confirmed"] > 20  # Enough for a meaningful result, even on a slow machine.
    assert result["lost"] == 0
    assert result["unflagged"] == 0
    assert result["stopped"] == ""
    assert result["catch_up_s"] is not None
    assert 0 < result["unavailable_ms"] < 60_000
    assert result["verdict"]["met"]
    assert set(result["versions"]["nodes"]) == {"node1", "node2", "node3"}


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped. See proc_pid_stat(5)."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "Tt"


def test_console_logs_in_when_guest_user_is_deleted(cluster_with_queue: Cluster) -> None:
    adapter = EmbeddedCluster(cluster_with_queue.config.home)
    administration = adapter.administration()
    guest = next(user for user in administration.users() if user.name == "guest")
    permissions = administration.permissions(user="guest")
    administration.delete_user("guest")
    try:
        with closing(adapter.connector("node1")()) as client:
            client.declare("probes", {})
            client.enable_confirms()
            assert client.send("probes", b"x", WAIT_TIMEOUT_S) == "confirmed"
            client.delete("probes")
    finally:
        administration.set_user("guest", password="guest", tags=guest.tags)
        for permission in permissions:
            administration.set_permission(permission)


def test_queue_leadership_transfer_drill(cluster_with_queue: Cluster) -> None:
    leader = cluster_with_queue.leader(QUEUE)
    result = run_drill(cluster_with_queue, "queue", "transfer", [leader])
    assert_drill_passed(result)
    assert result["node"] == leader != result["leader"]


@pytest.mark.slow
def test_node_pause_drill_reports_affected_queues(cluster_with_queue: Cluster) -> None:
    leader = cluster_with_queue.leader(QUEUE)
    result = run_drill(cluster_with_queue, "node", "pause", [leader])
    assert_drill_passed(result)
    assert cluster_with_queue.running() == cluster_with_queue.names
    (stage,) = result["stages"]
    assert {probe["leader"]: probe["is_affected"] for probe in stage["probes"]} == {
        name: name == leader for name in cluster_with_queue.names
    }
    assert result["other_nodes_ms"] == max(
        p["unavailable_ms"] for p in stage["probes"] if not p["is_affected"]
    )


def test_aborted_drill_resumes_node_and_deletes_probe_queues(cluster_with_queue: Cluster) -> None:
    leader = cluster_with_queue.leader(QUEUE)
    adapter = EmbeddedCluster(cluster_with_queue.config.home)
    params = {"scope": "node", "fault": "pause", "nodes": [leader], "node": leader}
    steps = Drill().steps(adapter, Drill().new_job(Drill().load(params)))
    for step in steps:
        assert step.is_uninterruptible
        if is_stopped(cluster_with_queue.pid(leader)):
            break
    assert step.cursor.fault is not None
    assert step.cursor.fault.begun
    steps.close()
    assert not is_stopped(cluster_with_queue.pid(leader))
    cluster_with_queue.wait_until_complete()
    assert [queue.name for queue in adapter.snapshot().queues] == [QUEUE]


def test_fault_left_by_crashed_worker_is_rolled_back(cluster_with_queue: Cluster) -> None:
    adapter = EmbeddedCluster(cluster_with_queue.config.home)
    login = "amq.console", cluster_with_queue.config.console_password()
    with channel_on(cluster_with_queue, "node1", login, adapter.probe_vhost) as channel:
        channel.queue_declare("mqconsole.drill.left.0", durable=True)
    fault = InjectedFault(
        "node3", cluster_with_queue.pid("node3"), "pause", ("mqconsole.drill.left.0",), begun=True
    )
    cluster_with_queue.pause("node3")
    undo(adapter, fault)
    assert not is_stopped(cluster_with_queue.pid("node3"))
    assert [queue.name for queue in adapter.snapshot().queues] == [QUEUE]
    params = {"scope": "node", "fault": "pause", "nodes": ["node3"], "node": "node3"}
    job = Job(
        0,
        Drill().load(params),
        Drill().load_cursor({"stages": [], "fault": asdict(fault), "nodes": 1}),
        was_interrupted=True,
    )
    with pytest.raises(RequestRejected, match="the measurement is incomplete"):
        next(Drill().steps(adapter, job))
    # A PID that does not belong to this node must not be signaled.
    undo(adapter, InjectedFault("node3", os.getpid(), "pause", ()))


def test_only_processes_of_this_cluster_are_signaled(cluster_with_queue: Cluster, tmp_path: Any) -> None:
    adapter = EmbeddedCluster(cluster_with_queue.config.home)
    node = adapter.snapshot().nodes[0]
    assert node.pid is not None
    assert node_name(cluster_with_queue.config.home, node.pid) == node.name
    assert adapter.signal_unsupported_reason(node, "kill") is None
    assert "does not run on" in str(EmbeddedCluster(tmp_path).signal_unsupported_reason(node, "kill"))
    with pytest.raises(RequestRejected, match="does not run on this machine"):
        signal_node(tmp_path, node.name, node.pid, "kill")
    assert cluster_with_queue.running() == cluster_with_queue.names


def test_probes_detect_lost_messages(cluster_with_queue: Cluster) -> None:
    probes = Probes(EmbeddedCluster(cluster_with_queue.config.home).connector("node2"), "probed")
    probes.declare(60)
    probes.start()
    cluster_with_queue.wait_for(lambda: probes.confirm_count() > 20, "probes are confirmed")
    probes.finish(10)
    probes._confirmed.add(1_000_000)
    assert probes.results(0.0).lost == 1
    probes.delete()


@pytest.mark.slow
def test_cluster_drill_kills_a_node_and_waits_for_its_restart(shared_cluster: Cluster) -> None:
    # This must be the last test: nodes started by the ``auto_restart`` thread exit with it.
    with auto_restart(shared_cluster):
        shared_cluster.wait_until_complete()
        result = run_drill(shared_cluster, "cluster", "kill", ["node2"])
        assert_drill_passed(result)
        (stage,) = result["stages"]
        assert stage["node"] == "node2"
        assert len(stage["probes"]) == 3
