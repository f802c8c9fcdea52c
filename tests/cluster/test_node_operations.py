"""Node operations on a cluster under traffic. Clients get no errors other than the announced ones."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.errors import NotFound, RequestRejected
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.background import start_in_background, stop_in_background
from brokers.framework.operations import OPERATION_TYPES
from tests.browser.traffic import Publisher, declare, drain
from tests.cluster.harness import Control, free_base_port, remove_home
from tests.plans import refusal_of
from tests.timeouts import until

QUEUES = [f"n{number}" for number in range(6)]
OTHER_QUEUE = "other"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("operations")


@pytest.fixture(scope="module")
def supervised(home: Path) -> Iterator[tuple[EmbeddedCluster, int]]:
    """Three supervised nodes with six queues, and automatic leader balancing disabled."""
    base = free_base_port(4)
    config = start_in_background(home, 3, base)
    try:
        adapter = EmbeddedCluster(home)
        adapter.node_control().set_automatic_balance(False)
        for queue in (*QUEUES, OTHER_QUEUE):
            declare(base, queue)
        yield adapter, base
    finally:
        assert stop_in_background(config.home)
        remove_home(home)


def run_operation(port: EmbeddedCluster, kind: str, **params: Any) -> dict[str, Any]:
    """Plan and run an operation, and return its result."""
    plan = OPERATION_TYPES[kind].plan(models.Cluster(), port, params)
    assert not plan.refusal, plan.refusal
    return OPERATION_TYPES[kind].run(port, plan.params, lambda percent, step: None).as_json()


def leaders(adapter: EmbeddedCluster) -> Counter[str | None]:
    return Counter(queue.leader for queue in adapter.snapshot().queues if queue.name in QUEUES)


def states(adapter: EmbeddedCluster) -> dict[str, str]:
    return {node.name: node.state for node in adapter.status().nodes}


def metadata_voters(home: Path) -> set[str]:
    control = Control.from_config(ClusterConfig.load(home))
    return set(control.call("snapshot", node="node1")["metadata"]["voters"])


def test_drain_undrain_and_rebalance_do_not_affect_clients(supervised: tuple[EmbeddedCluster, int]) -> None:
    adapter, base = supervised
    led_queue = QUEUES[1]
    until(lambda: not leaders(adapter)[None], "all queues have a leader")
    if adapter.queue("/", led_queue).leader != "node2":
        adapter.transfer_leadership("/", led_queue, "node2")
    with Publisher(base + 1, led_queue) as on_drained_node, Publisher(base, QUEUES[0]) as on_other_node:
        until(
            lambda: min(len(on_drained_node.confirmed), len(on_other_node.confirmed)) > 50,
            "both clients are publishing",
        )
        result = run_operation(adapter, "drain", node="node2")
        assert result["moved"] > 0
        assert result["stuck"] == 0
        until(lambda: not leaders(adapter)["node2"], "node2 leads no queue")
        before = len(on_drained_node.confirmed)
        until(
            lambda: len(on_drained_node.confirmed) > before + 50,
            "the client on the drained node keeps publishing",
        )
        run_operation(adapter, "undrain", node="node2")
        moved = run_operation(adapter, "rebalance")
        assert moved["moved"] > 0
        assert moved["left"] == 0
        until(lambda: leaders(adapter) == {"node1": 2, "node2": 2, "node3": 2}, "the leaders are balanced")
    assert on_drained_node.error is None
    assert on_other_node.error is None
    for publisher, name in ((on_drained_node, led_queue), (on_other_node, QUEUES[0])):
        assert drain(base, name) == publisher.confirmed


def test_hung_node_is_killed_and_restarted(supervised: tuple[EmbeddedCluster, int]) -> None:
    adapter, _base = supervised
    before = next(node.pid for node in adapter.status().nodes if node.name == "node3")
    assert before is not None
    assert "Restart it instead" in refusal_of(
        OPERATION_TYPES["kill"].plan(models.Cluster(), adapter, {"node": "node3"})
    )
    os.kill(before, signal.SIGSTOP)
    try:
        until(lambda: states(adapter)["node3"] == "down", "node3 is reported as down")
        assert "is not responding" in refusal_of(
            OPERATION_TYPES["restart"].plan(models.Cluster(), adapter, {"node": "node3"})
        )
        assert (
            "stopped by a signal"
            in OPERATION_TYPES["kill"].plan(models.Cluster(), adapter, {"node": "node3"}).lines[0]
        )
        run_operation(adapter, "kill", node="node3")
        until(lambda: states(adapter)["node3"] == "running", "node3 is running again")
    finally:
        with suppress(ProcessLookupError):
            os.kill(before, signal.SIGCONT)
    process = adapter.node_control().process("node3")
    assert process is not None
    assert process.pid != before
    assert process.state == "normal"
    assert process.is_supervised


@pytest.mark.slow
def test_nodes_restart_join_and_leave_while_a_client_publishes(
    supervised: tuple[EmbeddedCluster, int], home: Path
) -> None:
    adapter, base = supervised
    with Publisher(base, OTHER_QUEUE) as publisher:
        before = {node.name: node.pid for node in adapter.status().nodes}
        result = run_operation(adapter, "restart", node="node3")
        assert result["pid"] not in (None, before["node3"])
        added = run_operation(adapter, "add-node")["node"]
        assert added == "node4"
        moved = {"vhost": "/", "name": OTHER_QUEUE, "add": added, "remove": "node3"}
        assert set(run_operation(adapter, "change-replicas", **moved)["replicas"]) == {
            "node1",
            "node2",
            "node4",
        }
        with pytest.raises(RequestRejected, match="still has replicas"):
            adapter.node_control().remove_node(added)
        until(lambda: added in metadata_voters(home), "the new node is a voter")
        pid = running_nodes(home)[added]

        removal = run_operation(adapter, "remove-node", node=added)
        assert removal["moved"] == 1
        assert removal["shrunk"] == 0
        assert {replica.node for replica in adapter.queue("/", OTHER_QUEUE).replicas} == {
            "node1",
            "node2",
            "node3",
        }
        assert {node.name for node in adapter.status().nodes} == {"node1", "node2", "node3"}
        until(lambda: metadata_voters(home) == {"node1", "node2", "node3"}, "the node no longer votes")
        until(lambda: not Path(f"/proc/{pid}").exists(), "the removed node's process has exited")
        assert ClusterConfig.load(home).next_free_id == 5
        with pytest.raises(NotFound):
            adapter.node_control().remove_node(added)

        count = len(publisher.confirmed)
        until(lambda: len(publisher.confirmed) > count + 20, "the client keeps publishing")
    assert publisher.error is None
    assert drain(base, OTHER_QUEUE) == publisher.confirmed
