"""``mqconsole drill``: a fail-over drill of a queue, a node or the whole cluster, for cron and scripts."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from brokers.management.common import ClusterCommand, finish
from brokers.models import Cluster
from brokers.operations import worker
from brokers.operations.drill import Drill
from brokers.operations.drill_stage import FAULTS
from brokers.operations.evidence import Objective


class Command(ClusterCommand):
    """Run a failover drill on a queue, a node or the whole cluster, without asking for confirmation. Exits
    with status 1 if an objective is missed. Ctrl-C cancels the drill and reverts the fault.
    """

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        """What the drill is of, the fault, the objective."""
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
        parser.add_argument("--dry-run", action="store_true", help="show the plan without running it")
        parser.add_argument("--reason", default="", help="reason to record in the audit log")

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        objective = Objective(options["max_lost"], options["max_unavailable"], options["max_catch_up"])
        params = _scope(options) | {"fault": options["fault"], "objective": objective.as_json()}
        operation = self.begin(Drill(), cluster, params, options, "nodes", "lines", "warnings")
        if operation is None:
            return
        try:
            finish(self, operation, options["json"])
        except KeyboardInterrupt:
            # The fault is undone by now. Whoever looks at the operation next only has to write that down.
            worker.cancel(operation)
            raise CommandError("the drill was broken off, and its fault undone") from None
        verdict = operation.result.get("verdict")
        if verdict is not None and not verdict["met"]:
            missed = [check for check in verdict["checks"] if not check["met"]]
            told = "; ".join(f"{check['what']}: {check['found']} ({check['limit']})" for check in missed)
            raise CommandError(f"the objective was missed. {told}")


def _scope(options: dict[str, Any]) -> dict[str, Any]:
    given = [options["queue"] is not None, options["node"] is not None, options["every_node"]]
    if sum(given) != 1:
        raise CommandError("a drill is of one of these: a queue, --node NODE, --every-node")
    if options["every_node"]:
        return {"scope": "cluster"}
    if options["node"] is not None:
        return {"scope": "node", "node": options["node"]}
    return {"scope": "queue", "vhost": options["vhost"], "name": options["queue"]}
