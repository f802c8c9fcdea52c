"""``mqconsole import``: publish the messages of an export file to a queue."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path

from django.core.management.base import CommandError

from brokers.features.messages import uploads
from brokers.features.messages.operations.import_messages import ImportMessages
from brokers.management.common import (
    QueueCommand,
    QueueOptions,
    run_and_report,
)
from brokers.management.options import add_parameter_options
from brokers.models import Cluster


@dataclass(frozen=True, kw_only=True)
class ImportOptions(QueueOptions):
    queue: str
    file: Path


class Command(QueueCommand):
    """Publish the messages of a file from "mqconsole export" to a queue. The whole file is checked first."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queue", help="existing queue to publish to")
        parser.add_argument("file", type=Path, help="JSON Lines file, optionally compressed with gzip")
        add_parameter_options(parser, ImportMessages.parameter_model, exclude=("vhost", "name", "upload"))
        self.set_cluster_handler(parser, ImportOptions, self._run)

    def _run(self, cluster: Cluster, options: ImportOptions) -> None:
        try:
            with options.file.open("rb") as file:
                upload = uploads.store_upload(cluster, (options.vhost, options.queue), file)
        except OSError as error:
            raise CommandError(f"Cannot read {options.file}: {error}.") from error
        kind = ImportMessages()
        operation = None
        try:
            params = self.queue_parameters(kind, options, options.queue, upload=upload.name)
            operation = self.confirm_or_preview(kind, cluster, params, options)
        finally:
            if operation is None:
                uploads.delete_upload(upload.name)
        if operation is not None:
            run_and_report(self, operation, options.json)
            uploads.delete_upload(upload.name)
