"""``mqconsole cluster shrink``: remove whole machines with the remove-node operation."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.types import ClusterUpdate, Node
from brokers.features.nodes.operations.membership import RemoveNode, check_can_remove, removal_warnings
from brokers.framework.operations.base import RETRYABLE_ERRORS, Job, PreconditionFailed
from brokers.framework.operations.cluster_checks import (
    POLL_INTERVAL_S,
    format_names,
    format_queue_names,
    queues_on_node,
)
from brokers.framework.operations.parameters import NodeParameters
from brokers.framework.operations.stalls import StallDetector, WaitingCursor
from brokers.system import clock


def select_nodes_to_remove(snapshot: ClusterUpdate, keep: Collection[str], own_machine: str) -> list[Node]:
    """Return the nodes on machines other than ``keep``, in order of removal.

    Raises ``PreconditionFailed`` if removing them is unsafe.
    """
    leaving = [node for node in snapshot.nodes if node.machine not in keep]
    if not leaving:
        return []  # ``keep`` may name machines that are about to join.
    machines = sorted({node.machine for node in snapshot.nodes})
    if unknown := sorted(set(keep) - set(machines)):
        raise PreconditionFailed(
            f"The cluster has no machine {format_names(unknown)}. Its machines are {', '.join(machines)}."
        )
    if any(node.machine == own_machine for node in leaving):
        raise PreconditionFailed(
            f"{own_machine} cannot remove itself. Run this command on a machine that stays."
        )
    if unavailable := [n.name for n in snapshot.nodes if n.machine in keep and n.state != "running"]:
        raise PreconditionFailed(
            "The nodes that stay must be running. Start these or return them to service first: "
            f"{format_names(unavailable)}."
        )
    if stuck := [queue for queue in snapshot.queues if queue.replicated and queue.state == "no-quorum"]:
        raise PreconditionFailed(
            f"The replicas of queues without a majority cannot be moved: {format_queue_names(stuck)}. "
            "Start their nodes first."
        )
    # Remove stopped machines first, because removing a running one could cost the cluster its majority.
    running_machines = {node.machine for node in leaving if node.running}
    return sorted(leaving, key=lambda node: (node.machine in running_machines, node.machine, node.id))


def shrink(
    cluster: Cluster,
    keep: Collection[str],
    own_machine: str,
    report: Callable[[str], None],
    audit: Callable[[str, Sequence[str]], None],
) -> None:
    """Remove the nodes of all machines other than ``keep``, one at a time. Repeat the call to resume it.

    ``audit`` receives "started" and the names of all leaving nodes before any change, and "finished" for each node.
    Raises ``ClusterError``. Nodes that were not removed then stay drained.
    """
    leaving = select_nodes_to_remove(cluster.snapshot(), keep, own_machine)
    if leaving:
        check_can_remove(cluster.snapshot(), leaving[0].name)
        audit("started", [node.name for node in leaving])
    # Drained nodes receive no replicas, so every replica moves only once.
    for node in leaving:
        cluster.node_control().drain(node.name)
    for node in leaving:
        snapshot = cluster.snapshot()
        check_can_remove(snapshot, node.name)
        report(f"Removing {node.name} on {node.machine}.")
        for warning in removal_warnings(snapshot, node.name, queues_on_node(snapshot.queues, node.name)):
            report(f"Warning: {warning}")
        report(_remove(cluster, node.name))
        audit("finished", [node.name])
    machines = sorted({node.machine for node in cluster.snapshot().nodes})
    if surplus := [machine for machine in machines if machine not in keep]:
        raise PreconditionFailed(
            f"{format_names(surplus)} joined in the meantime. Stop such machines, and run this command again."
        )
    report(f"The cluster's machines are {', '.join(machines)}.")


def _remove(cluster: Cluster, name: str) -> str:
    """Run and verify the operation, resuming it after transient errors as a worker does. Return its summary."""
    operation = RemoveNode()
    job = operation.new_job(NodeParameters(node=name))
    stall_detector = StallDetector(WaitingCursor(), f"{name} could not be removed")
    while True:
        steps = operation.steps(cluster, job)
        try:
            while True:
                job = Job(0, job.params, next(steps).cursor, was_interrupted=True)
        except StopIteration as end:
            if problems := list(operation.verify_result(cluster, job.params, end.value)):
                raise PreconditionFailed(" ".join(problems)) from None
            return operation.summary(end.value)
        except RETRYABLE_ERRORS:
            stall_detector.observe(job.cursor.without_stall())
            clock.sleep(POLL_INTERVAL_S)
