"""Failover drills: inject a fault while probes measure its effect on clients.

A drill targets a queue (its leader's node), a node, or every node in turn. Each fault is recorded before it
is injected, so that another worker can roll it back if this one dies.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, ClassVar, Final

import msgspec

from brokers import models
from brokers.adapters import VERSION
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected
from brokers.features.drills import stages
from brokers.features.drills.evidence import DrillParameters
from brokers.features.drills.stages import InjectedFault, StageProgress
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    Step,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import queues_led_by
from brokers.framework.operations.side_effects import node_loss_effects
from brokers.text.formatting import duration, millis
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy

SUMMED_METRICS: Final = ("confirmed", "delivered", "lost", "duplicated", "unflagged")


class Drill(BackgroundOperation[DrillParameters]):
    """Injects a fault and measures availability, message loss and catch-up time.

    The test of a node cannot be paused or handed to another worker. That is possible only between two nodes.
    """

    name: ClassVar[str] = "drill"
    title = gettext_lazy("Drill")
    access = WRITES_CLUSTER
    parameter_model = DrillParameters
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
        refuse_if(stages.drill_refusal(cluster, snapshot, target) or _conflicting_drill(row.pk, None))
        nodes = target.nodes(snapshot)
        lines = list(stages.plan_lines(snapshot, target))
        objective = params.objective
        if objective is not None:
            lines.append(_("Objective: %s.") % objective.describe())
        resolved = params.replace(nodes=nodes, node=", ".join(nodes))
        warnings, basis = stages.plan_warnings(snapshot, target), stages.plan_basis(snapshot, target)
        effects = [Effect("create", "message", count=UNKNOWN), Effect("move", "leader", count=UNKNOWN)]
        if params.fault != "transfer":
            effects += [
                Effect("interrupt", "node", count=Count.estimated(len(nodes))),
                *node_loss_effects(cluster, *nodes),
            ]
        return Plan(tuple(lines), tuple(warnings), basis, resolved, effects=effects)

    def steps(self, cluster: Cluster, job: Job[DrillParameters]) -> Generator[Step, None, dict[str, Any]]:
        target, nodes = job.params.drill_target, job.params.nodes
        completed: list[dict[str, Any]] = list(job.cursor.get("stages", []))
        recorded_fault = job.cursor.get("fault")
        if recorded_fault is not None and recorded_fault["begun"]:
            # ``rollback`` has already undone the fault. Do not inject it again without confirmation.
            raise RequestRejected(
                _(
                    "The worker running the drill stopped while testing %s. The fault was rolled back, but "
                    "the measurement is incomplete. Start the drill again."
                )
                % recorded_fault["node"]
            )
        versions = job.cursor.get("versions") or _versions(cluster)
        total = stages.STEPS_PER_STAGE * len(nodes)

        def step(progress: StageProgress | None) -> Step:
            fault = None if progress is None else msgspec.to_builtins(progress.fault)
            cursor = {"stages": completed, "fault": fault, "versions": versions, "nodes": len(nodes)}
            at = stages.STEPS_PER_STAGE * len(completed) + (0 if progress is None else progress.step)
            note = _("ready") if progress is None else _node_prefix(len(completed), nodes) + progress.note
            return Step(cursor, at, total, note=note, is_uninterruptible=progress is not None)

        while len(completed) < len(nodes) and all(stage["recovered"] for stage in completed):
            node = nodes[len(completed)]
            snapshot = cluster.status()
            refuse_if(_earlier_drill(job.pk) or stages.node_refusal(cluster, snapshot, node, target.fault))
            affected_queues = (
                [target.key] if target.key else [queue.key for queue in queues_led_by(snapshot, node)]
            )
            stage = stages.run(
                cluster, node, target.fault, affected_queues, probe_other_nodes=target.key is None
            )
            result = yield from _uninterruptible_steps(stage, step)
            if target.key is not None:
                result["leader"] = stages.leader_of(cluster, target.key)
            completed.append(result)
            yield step(None)
        return self._result(job.params, completed, versions, len(nodes))

    def verify_result(
        self, cluster: Cluster, params: DrillParameters, result: Mapping[str, Any]
    ) -> Iterable[str]:
        # A drill is a measurement. Its probes are the read-back, and a failure to recover is part of its verdict.
        return ()

    def rollback(self, cluster: Cluster, cursor: Mapping[str, Any]) -> None:
        if (recorded_fault := cursor.get("fault")) is not None:
            stages.undo(cluster, msgspec.convert(recorded_fault, InjectedFault))

    def partial_result(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        """Return the measurements of the nodes tested so far. They are not compared with the objective."""
        completed = cursor.get("stages") or []
        return {
            **aggregate_metrics(completed),
            "planned": cursor.get("nodes", 0),
            "versions": cursor.get("versions", {}),
        }

    def summary(self, result: Mapping[str, Any]) -> str:
        caught_up = result["catch_up_s"]
        text = _(
            "Unavailable for %(unavailable)s; %(lost)s of %(confirmed)s confirmed probes lost, %(duplicated)s "
            "duplicated; "
        ) % {
            "unavailable": millis(result["unavailable_ms"]),
            "lost": f"{result['lost']:,}",
            "confirmed": f"{result['confirmed']:,}",
            "duplicated": f"{result['duplicated']:,}",
        }
        if caught_up is None:
            text += _("not all replicas have caught up.")
        else:
            text += _("all replicas caught up after %s.") % duration(caught_up)
        verdict = result.get("verdict")
        if verdict is None:
            return text
        return (_("Objective met. ") if verdict["met"] else _("Objective missed. ")) + text

    @staticmethod
    def _result(
        params: DrillParameters, completed: list[dict[str, Any]], versions: Mapping[str, Any], planned: int
    ) -> dict[str, Any]:
        failed = next((stage for stage in completed if not stage["recovered"]), None)
        result = {
            **aggregate_metrics(completed),
            "fault": params.fault,
            "node": params.node,
            "planned": planned,
            "stopped": "" if failed is None else f"{failed['node']}: {failed['problem']}",
            "versions": dict(versions),
        }
        if len(completed) == 1 and "leader" in completed[0]:
            result["leader"] = completed[0]["leader"]
        objective = params.objective
        if objective is not None:
            result["objective"] = objective.as_json()
            result["verdict"] = objective.verdict(result)
        return result


def aggregate_metrics(completed: list[dict[str, Any]]) -> dict[str, Any]:
    """Combine the measurements of all tested nodes: sum the message counts and take the worst times.

    ``other_nodes_ms`` is the worst downtime of queues led by other nodes, or None if none were probed. In the
    stored result of a probe queue, ``is_affected`` means that the faulted node led it.
    """
    probes = [probe for stage in completed for probe in stage["probes"]]
    unaffected_ms = [probe["unavailable_ms"] for probe in probes if not probe["is_affected"]]
    catch_up_times = [stage["catch_up_s"] for stage in completed]
    return {
        **{name: sum(probe[name] for probe in probes) for name in SUMMED_METRICS},
        "unavailable_ms": max((probe["unavailable_ms"] for probe in probes), default=0.0),
        "delivery_gap_ms": max((probe["delivery_gap_ms"] for probe in probes), default=0.0),
        "other_nodes_ms": max(unaffected_ms, default=None),
        "catch_up_s": None if None in catch_up_times else max(catch_up_times, default=None),
        "stages": completed,
    }


def _node_prefix(completed: int, nodes: list[str]) -> str:
    """Return the progress prefix for the current node, or ``""`` if there is only one."""
    return f"{nodes[completed]} ({completed + 1}/{len(nodes)}): " if len(nodes) > 1 else ""


def _uninterruptible_steps(
    stage: stages.StageSteps[dict[str, Any]], step: Callable[[StageProgress], Step]
) -> Generator[Step, None, dict[str, Any]]:
    """Run the drill on one node, yielding its progress as operation steps, and return its measurements.

    Errors after the fault was injected are final, because a retry would inject it again.
    """
    is_injected = False
    try:
        while True:
            try:
                progress = next(stage)
            except StopIteration as end:
                result: dict[str, Any] = end.value
                return result
            except RETRYABLE_ERRORS as error:
                if is_injected:
                    raise RequestRejected(_("the drill was aborted after the fault: %s") % error) from error
                raise
            is_injected = progress.fault.begun
            yield step(progress)
    finally:
        stage.close()


def _versions(cluster: Cluster) -> dict[str, Any]:
    nodes = {node.name: node.version for node in cluster.status().nodes}
    return {"console": VERSION, "nodes": nodes}


def _earlier_drill(pk: int) -> str:
    """Return a refusal if an earlier drill is still open on the same cluster."""
    row = models.Operation.objects.filter(pk=pk).values_list("cluster", flat=True).first() if pk else None
    return "" if row is None else _conflicting_drill(row, pk)


def _conflicting_drill(cluster: int, before: int | None) -> str:
    drills = models.Operation.objects.filter(
        cluster=cluster, kind=Drill.name, state__in=models.Operation.OPEN_STATES
    )
    if before is not None:
        drills = drills.filter(pk__lt=before)
    other = drills.order_by("pk").first()
    if other is None:
        return ""
    return _(
        "Another drill is in progress (%(target)s, operation %(number)s). Two simultaneous faults could "
        "cause a loss of quorum. Wait for it to finish, or cancel it."
    ) % {"target": other.target, "number": other.pk}
