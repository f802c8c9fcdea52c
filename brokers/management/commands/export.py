"""``mqconsole export``: write the messages of a queue to a JSON Lines file."""

from __future__ import annotations

import shutil
from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path

from django.core.management import CommandError

from brokers.features.messages.operations import export
from brokers.features.messages.operations.export import Export
from brokers.management.common import (
    QueueCommand,
    QueueOptions,
    SelectionOptions,
    add_selection_options,
    print_result,
    run_operation,
)
from brokers.models import Cluster, Operation
from brokers.system.files import open_output


@dataclass(frozen=True, kw_only=True)
class ExportOptions(QueueOptions, SelectionOptions):
    queue: str
    output: Path | None


class Command(QueueCommand):
    """Export the messages of a queue to a JSON Lines file."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queue", help="queue to export")
        add_selection_options(parser, Export.parameter_model)
        parser.add_argument(
            "--output",
            type=Path,
            metavar="FILE",
            help="copy the export to this file (default: print its path in MQ_HOME)",
        )
        self.set_cluster_handler(parser, ExportOptions, self._run)

    def _run(self, cluster: Cluster, options: ExportOptions) -> None:
        kind = Export()
        params = self.queue_parameters(kind, options, options.queue, headers=options.parse_headers())
        operation = self.confirm_or_preview(kind, cluster, params, options, ("until", "count"))
        if operation is None:
            return
        run_operation(operation, self)
        file = export.export_path(operation.pk)
        if operation.state == Operation.State.DONE:
            export.record_download(operation)
            if (output := options.output) is not None:
                try:
                    with file.open("rb") as source, open_output(output) as target:
                        shutil.copyfileobj(source, target)
                except OSError as error:
                    raise CommandError(f"Cannot copy {file} to {output}: {error.strerror}") from error
                file = output
        print_result(self, operation, options.json, file=str(file))
        if not options.json:
            self.stdout.write(str(file))
