"""``mqconsole drill``: run a failover drill on a queue, a node or the whole cluster."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Any

from django.core.management.base import CommandError

from brokers.features.drills.evidence import Objective
from brokers.features.drills.operations import Drill
from brokers.features.drills.stages import FAULTS
from brokers.management.common import (
    ClusterCommand,
    RunOptions,
    add_run_options,
    parameters_from_options,
    run_and_report,
)
from brokers.management.interruption import Interrupted
from brokers.models import Cluster


@dataclass(frozen=True, kw_only=True)
class DrillOptions(RunOptions):
    queue: str | None
    node: str | None
    every_node: bool
    fault: str
    vhost: str
    max_lost: int
    max_unavailable: float | None
    max_catch_up: float | None


class Command(ClusterCommand):
    """Run a failover drill on a queue, a node or the whole cluster, without asking for confirmation. Exits
    with status 1 if an objective is missed. Ctrl-C cancels the drill and reverts the fault.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queue", nargs="?", help="queue whose leader fails")
        parser.add_argument("--node", help="node that fails, instead of a queue's leader")
        parser.add_argument("--every-node", action="store_true", help="fail every node in turn")
        parser.add_argument(
            "--fault", choices=list(FAULTS), default="transfer", help="fault to inject (default: transfer)"
        )
        parser.add_argument("--vhost", default="/", help="virtual host (default: /)")
        parser.add_argument(
            "--max-lost",
            type=int,
            default=0,
            metavar="N",
            help="objective: max confirmed probe messages lost (default: 0)",
        )
        parser.add_argument(
            "--max-unavailable",
            type=float,
            metavar="SECONDS",
            help="objective: max duration of the outage (default: no limit)",
        )
        parser.add_argument(
            "--max-catch-up",
            type=float,
            metavar="SECONDS",
            help="objective: max time for replicas to catch up (default: no limit)",
        )
        add_run_options(parser)
        self.set_cluster_handler(parser, DrillOptions, self._run)

    def _run(self, cluster: Cluster, options: DrillOptions) -> None:
        objective = Objective(options.max_lost, options.max_unavailable, options.max_catch_up)
        kind = Drill()
        params = parameters_from_options(kind, options, fault=options.fault, **_drill_target(options))
        operation = self.confirm_or_preview(
            kind, cluster, params.replace(objective=objective), options, ("nodes", "lines", "warnings")
        )
        if operation is None:
            return
        try:
            run_and_report(self, operation, options.json)
        except Interrupted:
            raise CommandError("The drill was interrupted, and its fault was reverted.") from None
        result = kind.result_of(operation)
        if result is None:
            raise CommandError(f"The result of the drill cannot be read. See operation {operation.pk}.")
        if result.verdict is not None and not result.verdict.met:
            missed = [check for check in result.verdict.checks if not check.met]
            details = "; ".join(f"{check.label}: {check.measured} ({check.limit})" for check in missed)
            raise CommandError(f"The objective was missed. {details}")


def _drill_target(options: DrillOptions) -> dict[str, Any]:
    targets = [options.queue is not None, options.node is not None, options.every_node]
    if targets.count(True) != 1:
        raise CommandError("Specify exactly one of a queue, --node NODE and --every-node.")
    if options.every_node:
        return {"scope": "cluster"}
    if options.node is not None:
        return {"scope": "node", "node": options.node}
    return {"scope": "queue", "vhost": options.vhost, "name": options.queue}
