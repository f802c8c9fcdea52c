"""``mqconsole redrive``: dead letters sent on, discarded or listed, for cron and scripts."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from brokers.management.common import QueueCommand, add_risk_argument, finish
from brokers.models import Cluster
from brokers.operations.base import LongKind
from brokers.operations.redrive import Discard, Redrive


class Command(QueueCommand):
    """Redrive, discard or list dead letters, without asking for confirmation."""

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        """The queue, what of it, where to."""
        super().add_arguments(parser)
        parser.add_argument(
            "queue", nargs="?", help="dead-letter queue; omit it to list all dead-letter queues"
        )
        self.add_selection_arguments(parser)
        add_risk_argument(parser)
        parser.add_argument(
            "--list", action="store_true", help="only list the causes and their message counts"
        )
        parser.add_argument(
            "--to-queue", metavar="QUEUE", help="redrive to this queue (default: the original queue)"
        )
        parser.add_argument("--exchange", help="redrive to this exchange instead")
        parser.add_argument("--routing-key", help="routing key for --exchange (default: the original key)")
        parser.add_argument(
            "--stop-after",
            type=int,
            default=10,
            metavar="N",
            help="stop if more than N messages are dead-lettered again (default: 10)",
        )
        parser.add_argument(
            "--discard",
            metavar="QUEUE",
            help="delete the messages instead; repeat the queue's name to confirm",
        )

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if options["queue"] is None:
            self._show_queues(cluster, options["json"])
        elif options["list"]:
            self._show_groups(cluster, options)
        else:
            self._run(cluster, options)

    def _show_queues(self, cluster: Cluster, as_json: bool) -> None:
        rows = []
        for found in cluster.adapter().dead_letters().queues():
            queue = cluster.adapter().queue(*found.key)
            rows.append({"vhost": found.vhost, "name": found.name, "messages": queue.messages})
        if as_json:
            self.stdout.write(json.dumps({"queues": rows}))
            return
        for row in rows:
            self.stdout.write(f"{row['messages']:>10,}  {row['vhost']} {row['name']}")

    def _show_groups(self, cluster: Cluster, options: dict[str, Any]) -> None:
        found = cluster.adapter().dead_letters().groups((options["vhost"], options["queue"]))
        if found.closed:
            raise CommandError(found.closed)
        about = ("reason", "queue", "routing_key", "exception", "shape")
        rows = [{name: getattr(group, name) for name in ("id", "count", *about)} for group in found.groups]
        if options["json"]:
            self.stdout.write(json.dumps({"messages": found.messages, "groups": rows}))
            return
        for row in rows:
            words = [row[name] for name in about if row[name]]
            self.stdout.write(f"{row['count']:>10,}  {row['id']}  {' · '.join(map(str, words))}")

    def _run(self, cluster: Cluster, options: dict[str, Any]) -> None:
        params = self.chosen(options)
        kind: LongKind
        if options["discard"] is not None:
            if options["discard"] != options["queue"]:
                raise CommandError(
                    f"--discard needs the queue's name, {options['queue']!r}; nothing was done"
                )
            kind = Discard()
        else:
            kind = Redrive()
            params |= {
                "queue": options["to_queue"],
                "exchange": options["exchange"],
                "routing_key": options["routing_key"],
                "stop_after": options["stop_after"],
                "edit": None,
            }
        operation = self.begin(kind, cluster, params, options, "until", "count")
        if operation is not None:
            finish(self, operation, options["json"])
