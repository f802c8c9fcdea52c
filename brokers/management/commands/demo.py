"""``mqconsole demo``: start or stop the demo shop."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError

from brokers.domain.errors import ClusterUnavailable
from brokers.embedded.supervisor.home import HomeLock
from brokers.features.demo.operations import StartDemo, StopDemo, wait_for_traffic
from brokers.framework.operations import runner
from brokers.framework.operations.base import refuse_if
from brokers.management.commands.run import run
from brokers.management.common import (
    ClusterCommand,
    ClusterOptions,
    run_and_report,
)
from brokers.management.handlers import run_handler, set_handler
from brokers.management.standalone import STARTUP_ERRORS
from brokers.models import Cluster, Demo


@dataclass(frozen=True, kw_only=True)
class StopOptions(ClusterOptions):
    force: bool


class Command(ClusterCommand):
    """Run a demo shop that sends real AMQP traffic through its own virtual host. Without a subcommand, also
    start the broker and the console if they are not running.
    """

    def handle(self, *args: Any, **options: Any) -> None:
        """Keep the informational log records, because this process can run the console."""
        run_handler(options)

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = self.add_subcommands(parser, required=False)
        set_handler(parser, ClusterOptions, self._run)
        start = subcommands.add("start", "start the demo in a running console")
        self.set_cluster_handler(start, ClusterOptions, self._start)
        stop = subcommands.add("stop", "stop the demo and delete its data")
        stop.add_argument(
            "--force", action="store_true", help="also delete queues that the demo did not create"
        )
        self.set_cluster_handler(stop, StopOptions, self._stop)

    def _run(self, options: ClusterOptions) -> None:
        holder = HomeLock.holder(settings.MQ_HOME)
        if holder is None:
            try:
                run(settings.MQ_HOME, demo=True)
            except STARTUP_ERRORS as error:
                raise CommandError(str(error)) from error
        elif holder.command == "cluster":
            raise CommandError(
                "the broker is running without the console, which the demo needs. "
                "Run 'mqconsole cluster stop', then 'mqconsole demo'."
            )
        else:
            with self.use_cluster(options.cluster) as cluster:
                self._start(cluster, options)

    @contextmanager
    def use_cluster(self, slug: str) -> Iterator[Cluster]:
        with super().use_cluster(slug) as cluster:
            try:
                yield cluster
            except ClusterUnavailable as error:
                raise CommandError(
                    f"{error}\nStart the broker and the console with 'mqconsole run' first."
                ) from error

    def _start(self, cluster: Cluster, options: ClusterOptions) -> None:
        if Demo.objects.filter(cluster=cluster, started__isnull=False).exists() and not options.json:
            wait_for_traffic(cluster.adapter())
            self.stdout.write("The demo is already running.")
        else:
            run_and_report(self, runner.plan_and_confirm(StartDemo(), cluster, {}), options.json)
        if not options.json:
            self.stdout.write("Open the console's overview page and follow the eight suggested steps.")

    def _stop(self, cluster: Cluster, options: StopOptions) -> None:
        kind = StopDemo()
        plan = kind.plan(cluster, cluster.adapter(), kind.parameter_model())
        refuse_if(plan.refusal)
        if plan.warnings and not options.force:
            raise CommandError("\n".join((*plan.warnings, "Nothing was changed. To proceed, add --force.")))
        run_and_report(self, runner.confirm(kind, cluster, plan), options.json)
