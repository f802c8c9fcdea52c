"""``cluster status`` explains why a cluster or a queue waits, and names the command that resumes it."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.control.api import Snapshot, Survivor
from brokers.embedded.engine.control.rows import Node, Queue, QueueState, Replica
from brokers.embedded.supervisor.diagnosis import explain
from tests.unit.snapshots import build_snapshot


def snapshot(metadata: QueueState, queues: Sequence[Queue] = (), nodes: int = 3) -> Snapshot:
    rows = [Node(node, f"node{node}", "", "running") for node in range(1, nodes + 1)]
    return build_snapshot(rows, queues, metadata)


def queue(group: int, durable: bool = True) -> Queue:
    replicas = tuple(Replica(f"node{node}", "follower") for node in (1, 2, 3))
    return Queue("/", f"q{group}", group=group, state="no-quorum", durable=durable, replicas=replicas)


def replica(node: int, damaged: bool = False, required_index: int = 0) -> Survivor:
    return Survivor(0, node, 1, 10, 1, (1, 2, 3), damaged, 0, required_index)


def test_election_in_progress_is_not_waiting() -> None:
    replicas = [replica(1), replica(2)]
    assert explain(snapshot("electing", [queue(1)]), {0: replicas, 1: replicas}, {3}) == []


def test_missing_majority_names_the_nodes_to_start_or_give_up() -> None:
    lines = explain(snapshot("no-quorum"), {0: [replica(1)]}, {2, 3})
    assert lines[0] == "The cluster has no majority: node2, node3 down or unreachable."
    assert any(line.endswith("mqconsole cluster recover --lost node2 node3") for line in lines)


def test_outdated_logs_are_recovered_without_giving_up_a_node() -> None:
    lines = explain(snapshot("electing"), {0: [replica(1), replica(2, True), replica(3, True)]}, ())
    assert "node2, node3 log outdated or damaged" in lines[0]
    assert any(line.endswith("mqconsole cluster recover") for line in lines)


def test_replica_that_has_not_caught_up_does_not_count_as_a_vote() -> None:
    lines = explain(snapshot("running", [queue(1)]), {1: [replica(1), replica(2, required_index=11)]}, {3})
    assert lines[0] == (
        "Queue 'q1' in '/' has no majority: node3 down or unreachable; node2 replica has not caught up."
    )


def test_queues_with_the_same_cause_share_a_line() -> None:
    queues = [queue(group) for group in range(1, 9)]
    lines = explain(snapshot("running", queues, nodes=5), {}, {1, 2, 3})
    assert lines[0].endswith(
        "'q5' in '/' and 3 more have no majority: node1, node2, node3 down or unreachable."
    )
    assert lines[1] == "To resume:"


def test_transient_queue_does_not_wait() -> None:
    assert explain(snapshot("running", [queue(1, durable=False)]), {}, {1}) == []
