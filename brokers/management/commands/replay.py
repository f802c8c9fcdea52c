"""``mqconsole replay``: publish again what a queue has had, for cron and scripts."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from brokers.management.common import QueueCommand, add_risk_argument, finish, moment
from brokers.models import Cluster
from brokers.operations.replay import ReplayKind, read_headers


class Command(QueueCommand):
    """Publish messages from the history of a queue again, without asking for confirmation."""

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        """The queue, what of it, where to."""
        super().add_arguments(parser)
        parser.add_argument("queue", help="queue whose history is replayed")
        add_risk_argument(parser)
        parser.add_argument(
            "--since",
            type=moment,
            metavar="TIME",
            help="only messages published at or after this time (ISO 8601, UTC)",
        )
        parser.add_argument(
            "--until", type=moment, metavar="TIME", help="only messages published before this time"
        )
        parser.add_argument("--first", type=int, metavar="N", help="first position to replay")
        parser.add_argument("--end", type=int, metavar="N", help="position to stop before")
        parser.add_argument(
            "--key",
            default="",
            metavar="PATTERN",
            help="only routing keys that match this topic pattern (* and #)",
        )
        parser.add_argument(
            "--header",
            action="append",
            default=[],
            metavar="NAME=VALUE",
            help="only messages with this header (repeatable; all must match)",
        )
        parser.add_argument("--to-queue", metavar="QUEUE", help="target queue (default: the same queue)")
        parser.add_argument("--to-exchange", metavar="EXCHANGE", help="target exchange, instead of a queue")
        parser.add_argument(
            "--to-key", metavar="KEY", help="routing key for --to-exchange (default: the original key)"
        )
        parser.add_argument(
            "--to-vhost", metavar="VHOST", help="target virtual host (default: that of the queue)"
        )

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if options["to_queue"] is not None and options["to_exchange"] is not None:
            raise CommandError("--to-queue and --to-exchange exclude each other")
        if any((options[name] or 0) < 0 for name in ("first", "end", "rate")):
            raise CommandError("--first, --end and --rate are not below 0")
        names = ("vhost", "first", "end", "since", "until", "key", "search")
        params = {
            **{name: options[name] for name in (*names, "to_vhost", "to_queue", "to_exchange", "to_key")},
            "name": options["queue"],
            "headers": read_headers("\n".join(options["header"])),
        }
        operation = self.begin(ReplayKind(), cluster, params, options, "first", "end", "count")
        if operation is not None:
            finish(self, operation, options["json"])
