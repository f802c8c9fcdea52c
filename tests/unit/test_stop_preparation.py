"""The decisions of ``cluster prepare-stop`` and ``cluster shrink``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from brokers.domain.types import ClusterUpdate
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import CallTimeoutError, ControlClient
from brokers.embedded.engine.control.protocol import UNAVAILABLE
from brokers.embedded.engine.control.rows import Node, Queue, QueueState, Replica
from brokers.embedded.engine.core.catch_up import LEADER_WAIT_S, CatchUp
from brokers.embedded.supervisor.stop_preparation import Assessment, StillNeeded, assess_stop, prepare_stop
from brokers.features.nodes.operations.shrink import select_nodes_to_remove
from brokers.framework.operations.base import PreconditionFailed
from tests.unit.snapshots import build_snapshot

METADATA = "the cluster metadata"
ORDERS = "queue 'orders' in vhost '/'"
LEADER = Replica("a", "leader", 0)
FOLLOWER = Replica("b", "follower", 0)


def nodes(**changes: dict[str, Any]) -> tuple[Node, ...]:
    return tuple(
        Node(number, name, f"{name}:5672", **{"state": "running", **changes.get(name, {})})
        for number, name in enumerate("abc", 1)
    )


def assess(*replicas: Replica, state: QueueState = "running", **changes: dict[str, Any]) -> Assessment:
    """Assess stopping node a."""
    leader = "a" if state == "running" else None
    queue = Queue("/", "orders", leader=leader, state=state, replicas=replicas)
    snapshot = build_snapshot(nodes(**changes), [queue], state)
    return assess_stop(snapshot, {"a"})


@pytest.mark.parametrize(
    ("third", "critical"),
    [
        (Replica("c", "follower", 0), ()),
        (Replica("c", "follower", 5000, lag_seconds=0.2), ()),
        (Replica("c", "follower", 5000, lag_seconds=30), (ORDERS,)),
        (Replica("c", "follower"), (ORDERS,)),
        (Replica("c", "learner", 0), (ORDERS,)),
        (Replica("c", "fenced", 0), (ORDERS,)),
    ],
)
def test_stop_waits_for_replicas_to_catch_up(third: Replica, critical: tuple[str, ...]) -> None:
    assert assess(LEADER, FOLLOWER, third) == Assessment(critical)


@pytest.mark.parametrize(
    "change",
    [
        {"state": "down"},
        {"state": "starting"},
        {"announced_shutdown": True},
        {"repairing": 1},
        {"catching_up": True},
    ],
)
def test_stop_waits_for_an_unavailable_node(change: dict[str, Any]) -> None:
    assert assess(LEADER, FOLLOWER, Replica("c", "follower", 0), c=change).critical == (METADATA, ORDERS)


def test_queues_that_can_never_spare_the_node_do_not_delay_it() -> None:
    assert assess(LEADER) == assess(LEADER, FOLLOWER) == Assessment()


def test_concurrent_stops_take_turns() -> None:
    early = {"stop_requested_at": 1.0}
    late = {"stop_requested_at": 2.0}
    assert assess(a=early, b=late) == Assessment()
    assert assess(a=late, b=early).critical == (METADATA,)


def test_stop_does_not_wait_in_vain() -> None:
    down = {"state": "down"}
    stopping = {"stop_requested_at": 1.0}
    assert assess(state="no-quorum", b=down, c=down).skip_reason == "the cluster has no majority"
    assert assess(b=stopping, c=down).skip_reason == "all nodes are stopping"


def test_unresponsive_node_is_not_reported_as_ready_to_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*arguments: object, **options: object) -> None:
        raise CallTimeoutError(UNAVAILABLE, "no answer")

    ClusterConfig.ensure(tmp_path, 1)
    monkeypatch.setattr(ControlClient, "call", time_out)
    with pytest.raises(StillNeeded, match="no answer"):
        prepare_stop(tmp_path, 0, print)


def test_node_has_caught_up_once_all_its_replicas_vote() -> None:
    catch_up = CatchUp()
    for now, filling, leaderless in ((100, 0, 2), (101, 2, 0), (1000, 1, 0)):
        catch_up.observe(now, filling=filling, leaderless=leaderless)
        assert not catch_up.is_done
    for filling in (0, 1):
        catch_up.observe(1001, filling=filling, leaderless=0)
        assert catch_up.is_done


def test_queue_without_a_leader_does_not_keep_a_node_unready() -> None:
    catch_up = CatchUp()
    for now in (100, 100 + LEADER_WAIT_S):
        assert not catch_up.is_done
        catch_up.observe(now, filling=0, leaderless=1)
    assert catch_up.is_done


def test_shrink_removes_stopped_machines_first() -> None:
    leaving = select_nodes_to_remove(ClusterUpdate(nodes=nodes(c={"state": "down"})), {"a"}, "a")
    assert [node.name for node in leaving] == ["c", "b"]


def test_shrink_accepts_machines_that_have_yet_to_join() -> None:
    assert select_nodes_to_remove(ClusterUpdate(nodes=nodes()), set("abcde"), "a") == []


@pytest.mark.parametrize(
    ("keep", "reason"), [("ax", "no machine x"), ("c", "cannot remove itself"), ("ab", "must be running")]
)
def test_unsafe_shrink_is_refused(keep: str, reason: str) -> None:
    with pytest.raises(PreconditionFailed, match=reason):
        select_nodes_to_remove(ClusterUpdate(nodes=nodes(b={"state": "down"})), set(keep), "a")
