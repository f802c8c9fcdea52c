"""``mqconsole demo``: start or stop the demo shop."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError

from brokers.domain.errors import ClusterUnavailable
from brokers.embedded.supervisor.home import HomeLock
from brokers.features.demo.operations import StartDemo, StopDemo, wait_for_traffic
from brokers.framework.operations import runner
from brokers.framework.operations.base import refuse_if
from brokers.management.commands.run import run
from brokers.management.common import ClusterCommand, run_and_report
from brokers.management.standalone import STARTUP_ERRORS
from brokers.models import Cluster, Demo


class Command(ClusterCommand):
    """Run a demo shop that sends real AMQP traffic through its own virtual host. Without a subcommand, also
    start the broker and the console if they are not running.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = self.add_subcommands(parser, required=False)
        subcommands.add("start", "start the demo in a running console")
        stop = subcommands.add("stop", "stop the demo and delete its data")
        stop.add_argument(
            "--force", action="store_true", help="also delete queues that the demo did not create"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        holder = HomeLock.holder(settings.MQ_HOME)
        if options["action"] is None and holder is None:
            try:
                run(settings.MQ_HOME, demo=True)
            except STARTUP_ERRORS as error:
                raise CommandError(str(error)) from error
        elif options["action"] is None and holder is not None and holder.command == "cluster":
            raise CommandError(
                "the broker is running without the console, which the demo needs. "
                "Run 'mqconsole cluster stop', then 'mqconsole demo'."
            )
        else:
            super().handle(*args, **options)

    def handle_cluster(self, cluster: Cluster, options: dict[str, Any]) -> None:
        try:
            if options["action"] == "stop":
                self._stop(cluster, options)
            else:
                self._start(cluster, options)
        except ClusterUnavailable as error:
            raise CommandError(
                f"{error}\nStart the broker and the console with 'mqconsole run' first."
            ) from error

    def _start(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if Demo.objects.filter(cluster=cluster, started__isnull=False).exists() and not options["json"]:
            wait_for_traffic(cluster.adapter())
            self.stdout.write("The demo is already running.")
        else:
            run_and_report(self, runner.plan_and_confirm(StartDemo(), cluster, {}), options["json"])
        if not options["json"]:
            self.stdout.write("Open the console's overview page and follow the eight suggested steps.")

    def _stop(self, cluster: Cluster, options: dict[str, Any]) -> None:
        kind = StopDemo()
        plan = kind.plan(cluster, cluster.adapter(), kind.parameter_model())
        refuse_if(plan.refusal)
        if plan.warnings and not options["force"]:
            raise CommandError("\n".join((*plan.warnings, "Nothing was changed. To proceed, add --force.")))
        run_and_report(self, runner.confirm(kind, cluster, plan), options["json"])
