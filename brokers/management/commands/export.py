"""``mqconsole export QUEUE``: messages of a queue as JSON lines in a file, for cron and scripts."""

from __future__ import annotations

import shutil
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from brokers.management.common import QueueCommand, carry_out, report
from brokers.models import Cluster, Operation
from brokers.operations import export
from brokers.operations.export import Export


class Command(QueueCommand):
    """Export the messages of a queue to a JSON Lines file."""

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        """The queue, what of it, where to."""
        super().add_arguments(parser)
        parser.add_argument("queue", help="queue to export")
        self.add_selection_arguments(parser)
        parser.add_argument(
            "--output",
            type=Path,
            metavar="FILE",
            help="copy the export to this file (default: print its path in MQ_HOME)",
        )

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        operation = self.begin(Export(), cluster, self.chosen(options), options, "until", "count")
        if operation is None:
            return
        carry_out(operation, self)
        file = export.path_of(operation.pk)
        if operation.state == Operation.State.DONE:
            export.record_download(operation)
            if options["output"] is not None:
                file = Path(shutil.copyfile(file, options["output"]))
        report(self, operation, options["json"], file=str(file))
        if not options["json"]:
            self.stdout.write(str(file))
