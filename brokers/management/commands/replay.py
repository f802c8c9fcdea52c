"""``mqconsole replay``: publish messages from the history of a queue again."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import dataclass

from django.core.management.base import CommandError

from brokers.features.messages.operations.replay import ReplayOperation
from brokers.management.common import (
    QueueCommand,
    QueueOptions,
    SelectionOptions,
    add_selection_options,
    run_and_report,
)
from brokers.models import Cluster


@dataclass(frozen=True, kw_only=True)
class ReplayOptions(QueueOptions, SelectionOptions):
    queue: str


class Command(QueueCommand):
    """Publish messages from the history of a queue again, without asking for confirmation."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queue", help="queue whose history is replayed")
        add_selection_options(parser, ReplayOperation.parameter_model)
        self.set_cluster_handler(parser, ReplayOptions, self._run)

    def _run(self, cluster: Cluster, options: ReplayOptions) -> None:
        kind = ReplayOperation()
        params = self.queue_parameters(kind, options, options.queue, headers=options.parse_headers())
        if params.to_queue is not None and params.to_exchange is not None:
            raise CommandError("--to-queue and --to-exchange are mutually exclusive.")
        operation = self.confirm_or_preview(kind, cluster, params, options, ("first", "end", "count"))
        if operation is not None:
            run_and_report(self, operation, options.json)
