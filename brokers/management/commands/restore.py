"""``mqconsole restore NAME`` (or ``--archive NAME --at MOMENT``): put it back, whole or in part."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from brokers.backups.renaming import full
from brokers.backups.selection import selected
from brokers.management.common import (
    ClusterCommand,
    add_queues,
    add_risk_argument,
    do,
    finish,
    moment,
    store_location,
)
from brokers.models import Cluster
from brokers.operations.backup import Recovery
from brokers.operations.restore import Restore


class Command(ClusterCommand):
    """Restore all or part of a backup, or a point in time from an archive. A backup from another console needs
    that console's MQ_BACKUP_KEY.
    """

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("name", nargs="?", help="name of the backup (its directory in MQ_BACKUPS)")
        parser.add_argument("--archive", help="name or URL of an archive to restore from; requires --at")
        parser.add_argument(
            "--at", type=moment, help="point in time to restore, such as 2026-11-24T17:15:00 (UTC)"
        )
        parser.add_argument(
            "--no-definitions", action="store_true", help="restore only queues and their messages"
        )
        parser.add_argument("--no-messages", action="store_true", help="restore only definitions")
        parser.add_argument(
            "--all-definitions",
            action="store_true",
            help="with --queue or --delayed: also restore the definitions that these do not need",
        )
        add_queues(parser)
        add_risk_argument(parser)
        parser.add_argument(
            "--since",
            type=moment,
            help="RabbitMQ histories: only messages published at or after this time (UTC)",
        )
        parser.add_argument(
            "--until", type=moment, help="RabbitMQ histories: only messages published before this time (UTC)"
        )
        parser.add_argument("--prefix", default="", help="prefix for the names of the restored queues")
        parser.add_argument(
            "--rename",
            action="append",
            nargs="+",
            default=[],
            metavar="WORD",
            help="'queue VHOST OLD NEW', 'exchange VHOST OLD NEW' or 'vhost OLD NEW' (repeatable)",
        )
        parser.add_argument(
            "--plan", dest="dry_run", action="store_true", help="show the plan without running it"
        )

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if (options["name"] is None) == (options["archive"] is None):
            raise CommandError("name a backup, or an archive with --archive and --at")
        if options["archive"] is not None and options["at"] is None:
            raise CommandError("--archive needs --at, the moment to restore")
        queues = selected(options["queue"], options["delayed"])
        if options["archive"] is not None:
            store, _, archive = options["archive"].rpartition("/")
            taken = {
                "store": store_location(store),
                "archive": archive,
                "at": options["at"],
                "queues": queues,
            }
            options["name"] = do(Recovery(), cluster, taken).result["name"]
        params = {
            "backup": options["name"],
            "definitions": not options["no_definitions"],
            "all_definitions": options["all_definitions"],
            "queues": [] if options["no_messages"] else queues,
            "prefix": options["prefix"],
            "names": [full(words) for words in options["rename"]],
            **{name: None if options[name] is None else int(options[name]) for name in ("since", "until")},
        }
        operation = self.begin(Restore(), cluster, params, options)
        if operation is not None:
            finish(self, operation, options["json"])
