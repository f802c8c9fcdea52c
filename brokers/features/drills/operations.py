"""Failover drills: inject a fault while probes measure its effect on clients.

A drill targets a queue (its leader's node), a node, or every node in turn. Each fault is recorded before it
is injected, so that another worker can roll it back if this one dies.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import replace
from typing import ClassVar

from pydantic import Field

from brokers import models
from brokers.adapters import VERSION
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected
from brokers.features.drills import stages
from brokers.features.drills.evidence import DrillParameters
from brokers.features.drills.results import (
    DrillMetrics,
    DrillResult,
    QueueDrillResult,
    QueueStageResult,
    StageResult,
    Versions,
)
from brokers.features.drills.stages import InjectedFault, StageProgress
from brokers.framework.generators import map_yields
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.cluster_checks import queues_led_by
from brokers.framework.operations.results import Cursor
from brokers.framework.operations.side_effects import node_loss_effects
from brokers.text.formatting import duration, millis
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy


class DrillCursor(Cursor):
    stages: list[QueueStageResult | StageResult] = Field(default=[])
    """The nodes that have been tested."""
    fault: InjectedFault | None = None
    """The fault of the current stage, which must be rolled back if this process dies."""
    versions: Versions = Versions()
    nodes: int = 0
    """The number of nodes to test."""


class Drill(BackgroundOperation[DrillParameters, DrillResult, DrillCursor]):
    """Injects a fault and measures availability, message loss and catch-up time.

    The test of a node cannot be paused or handed to another worker. That is possible only between two nodes.
    """

    name: ClassVar[str] = "drill"
    title = gettext_lazy("Drill")
    access = WRITES_CLUSTER
    parameter_model = DrillParameters
    result_model = DrillResult
    cursor_model = DrillCursor
    unit: ClassVar[str] = ""
    cancels_on_interrupt = True

    def target(self, params: DrillParameters) -> str:
        return params.drill_target.title

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: DrillParameters
    ) -> Plan[DrillParameters]:
        target = params.drill_target
        if target.key is not None:
            cluster.queue(*target.key)
        snapshot = cluster.status()
        stages.check_drill(cluster, snapshot, target)
        _refuse_if_other_drill(row.pk, None)
        nodes = target.nodes(snapshot)
        lines = list(stages.plan_lines(snapshot, target))
        objective = params.objective
        if objective is not None:
            lines.append(_("Objective: %s.") % objective.describe())
        resolved = params.replace(nodes=nodes, node=", ".join(nodes))
        warnings = stages.plan_warnings(snapshot, target)
        basis = stages.plan_basis(snapshot, target)
        effects = [Effect("create", "message", count=UNKNOWN), Effect("move", "leader", count=UNKNOWN)]
        if params.fault != "transfer":
            effects += [
                Effect("interrupt", "node", count=Count.estimated(len(nodes))),
                *node_loss_effects(cluster, *nodes),
            ]
        return Plan(tuple(lines), tuple(warnings), basis, resolved, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[DrillParameters, DrillCursor]
    ) -> Generator[Step[DrillCursor], None, DrillResult]:
        target = job.params.drill_target
        nodes = job.params.nodes
        cursor = job.cursor
        if cursor.fault is not None and cursor.fault.begun:
            # ``rollback`` has already undone the fault. Do not inject it again without confirmation.
            raise RequestRejected(
                _(
                    "The worker running the drill stopped while testing %s. The fault was rolled back, but "
                    "the measurement is incomplete. Start the drill again."
                )
                % cursor.fault.node
            )
        if cursor.versions.console is None:
            cursor.versions = _versions(cluster)
        cursor.nodes = len(nodes)
        completed = cursor.stages
        total = stages.STEPS_PER_STAGE * len(nodes)

        def step(progress: StageProgress | None) -> Step[DrillCursor]:
            cursor.fault = None if progress is None else progress.fault
            at = stages.STEPS_PER_STAGE * len(completed) + (0 if progress is None else progress.step)
            note = _("ready") if progress is None else _node_prefix(len(completed), nodes) + progress.note
            return Step(cursor, at, total, note=note, is_uninterruptible=progress is not None)

        def waiting_step(_poll: None) -> Step[DrillCursor]:
            note = _node_prefix(len(completed), nodes) + _("waiting until all replicas have caught up")
            # Another time slice would start the timeout again.
            return replace(step(None), note=note, is_uninterruptible=True)

        while len(completed) < len(nodes) and all(stage.recovered for stage in completed):
            node = nodes[len(completed)]
            _refuse_if_earlier_drill(job.pk)
            # After a node's test, a replica can lag under load, and a rebalancing can leave a queue leaderless.
            timeout_s = stages.RECOVERY_TIMEOUT_S if completed else 0.0
            snapshot = yield from map_yields(
                stages.wait_for_node(cluster, node, target.fault, timeout_s), waiting_step
            )
            affected_queues = (
                [target.key] if target.key else [queue.key for queue in queues_led_by(snapshot, node)]
            )
            stage = stages.run(
                cluster, node, target.fault, affected_queues, probe_other_nodes=target.key is None
            )
            result = yield from _uninterruptible_steps(stage, step)
            if target.key is not None:
                result = QueueStageResult(leader=stages.leader_of(cluster, target.key), **dict(result))
            completed.append(result)
            yield step(None)
        return _final_result(job.params, cursor)

    def verify_result(self, cluster: Cluster, params: DrillParameters, result: DrillResult) -> Iterable[str]:
        # A drill is a measurement. Its probes are the read-back, and a failure to recover is part of its verdict.
        return ()

    def rollback(self, cluster: Cluster, cursor: DrillCursor) -> None:
        if cursor.fault is not None:
            stages.undo(cluster, cursor.fault)

    def partial_result(self, cursor: DrillCursor) -> DrillMetrics:
        """Return the measurements of the nodes tested so far. They are not compared with the objective."""
        return aggregate_metrics(cursor)

    def summary(self, result: DrillResult) -> str:
        caught_up = result.catch_up_s
        text = _(
            "Unavailable for %(unavailable)s; %(lost)s of %(confirmed)s confirmed probes lost, %(duplicated)s "
            "duplicated; "
        ) % {
            "unavailable": millis(result.unavailable_ms),
            "lost": f"{result.lost:,}",
            "confirmed": f"{result.confirmed:,}",
            "duplicated": f"{result.duplicated:,}",
        }
        if caught_up is None:
            text += _("not all replicas have caught up.")
        else:
            text += _("all replicas caught up after %s.") % duration(caught_up)
        if result.verdict is None:
            return text
        return (_("Objective met. ") if result.verdict.met else _("Objective missed. ")) + text


def _final_result(params: DrillParameters, cursor: DrillCursor) -> DrillResult:
    failed = next((stage for stage in cursor.stages if not stage.recovered), None)
    stopped = "" if failed is None else f"{failed.node}: {failed.problem}"
    result = DrillResult(
        fault=params.fault, node=params.node, stopped=stopped, **dict(aggregate_metrics(cursor))
    )
    if params.objective is not None:
        result.objective = params.objective.as_json()
        result.verdict = params.objective.verdict(result)
    match cursor.stages:
        case [QueueStageResult(leader=leader)]:
            return QueueDrillResult(leader=leader, **dict(result))
    return result


def aggregate_metrics(cursor: DrillCursor) -> DrillMetrics:
    """Combine the measurements of all tested nodes: sum the message counts and take the worst times."""
    probes = [probe for stage in cursor.stages for probe in stage.probes]
    catch_up_times = [stage.catch_up_s for stage in cursor.stages if stage.catch_up_s is not None]
    has_caught_up = len(catch_up_times) == len(cursor.stages)
    return DrillMetrics(
        confirmed=sum(probe.confirmed for probe in probes),
        delivered=sum(probe.delivered for probe in probes),
        lost=sum(probe.lost for probe in probes),
        duplicated=sum(probe.duplicated for probe in probes),
        unflagged=sum(probe.unflagged for probe in probes),
        unavailable_ms=max((probe.unavailable_ms for probe in probes), default=0.0),
        delivery_gap_ms=max((probe.delivery_gap_ms for probe in probes), default=0.0),
        other_nodes_ms=max((probe.unavailable_ms for probe in probes if not probe.is_affected), default=None),
        catch_up_s=max(catch_up_times, default=None) if has_caught_up else None,
        stages=cursor.stages,
        planned=cursor.nodes,
        versions=cursor.versions,
    )


def _node_prefix(completed: int, nodes: list[str]) -> str:
    """Return the progress prefix for the current node, or ``""`` if there is only one."""
    return f"{nodes[completed]} ({completed + 1}/{len(nodes)}): " if len(nodes) > 1 else ""


def _uninterruptible_steps(
    stage: stages.StageSteps[StageResult], step: Callable[[StageProgress], Step[DrillCursor]]
) -> Generator[Step[DrillCursor], None, StageResult]:
    """Run the drill on one node, yielding its progress as operation steps, and return its measurements.

    Errors after the fault was injected are final, because a retry would inject it again.
    """
    is_injected = False
    try:
        while True:
            try:
                progress = next(stage)
            except StopIteration as end:
                result: StageResult = end.value
                return result
            except RETRYABLE_ERRORS as error:
                if is_injected:
                    raise RequestRejected(_("the drill was aborted after the fault: %s") % error) from error
                raise
            is_injected = progress.fault.begun
            yield step(progress)
    finally:
        stage.close()


def _versions(cluster: Cluster) -> Versions:
    nodes = {node.name: node.version for node in cluster.status().nodes}
    return Versions(console=VERSION, nodes=nodes)


def _refuse_if_earlier_drill(pk: int) -> None:
    """Raise ``PreconditionFailed`` if an earlier drill is still open on the same cluster."""
    row = models.Operation.objects.filter(pk=pk).values_list("cluster", flat=True).first() if pk else None
    if row is not None:
        _refuse_if_other_drill(row, pk)


def _refuse_if_other_drill(cluster: int, before: int | None) -> None:
    drills = models.Operation.objects.filter(
        cluster=cluster, kind=Drill.name, state__in=models.Operation.OPEN_STATES
    )
    if before is not None:
        drills = drills.filter(pk__lt=before)
    other = drills.order_by("pk").first()
    if other is None:
        return
    raise PreconditionFailed(
        _(
            "Another drill is in progress (%(target)s, operation %(number)s). Two simultaneous faults could "
            "cause a loss of quorum. Wait for it to finish, or cancel it."
        )
        % {"target": other.target, "number": other.pk}
    )
