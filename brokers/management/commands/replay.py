"""``mqconsole replay``: publish messages from the history of a queue again."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from brokers.features.messages.operations.replay import ReplayOperation
from brokers.framework.operations.selection import parse_headers
from brokers.management.common import QueueCommand, add_time_option, run_and_report
from brokers.management.options import add_parameter_options
from brokers.models import Cluster


class Command(QueueCommand):
    """Publish messages from the history of a queue again, without asking for confirmation."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queue", help="queue whose history is replayed")
        add_time_option(parser, "--since", "only messages published at or after this time (ISO 8601, UTC)")
        add_time_option(parser, "--until", "only messages published before this time")
        parser.add_argument(
            "--header",
            action="append",
            default=[],
            metavar="NAME=VALUE",
            help="only messages with this header (repeatable; all must match)",
        )
        add_parameter_options(parser, ReplayOperation.parameter_model, exclude=("vhost", "name", "headers"))

    def handle_cluster(self, cluster: Cluster, options: dict[str, Any]) -> None:
        kind = ReplayOperation()
        params = self.queue_parameters(kind, options, headers=parse_headers("\n".join(options["header"])))
        if params.to_queue is not None and params.to_exchange is not None:
            raise CommandError("--to-queue and --to-exchange are mutually exclusive.")
        params = params.replace(since=options["since"], until=options["until"])
        operation = self.confirm_or_preview(kind, cluster, params, options, ("first", "end", "count"))
        if operation is not None:
            run_and_report(self, operation, options["json"])
