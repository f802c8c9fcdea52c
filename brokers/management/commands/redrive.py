"""``mqconsole redrive``: list, redrive or discard dead letters."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any, Final

from django.core.management.base import CommandError

from brokers.features.dead_letters.operations import Discard, Redrive
from brokers.framework.operations.base import OperationType
from brokers.management.common import QueueCommand, add_selection_options, read_header_options, run_and_report
from brokers.management.options import read_parameter_options
from brokers.models import Cluster
from brokers.system import clock

POLL_INTERVAL_S: Final = 0.2
COUNT_TIMEOUT_S: Final = 120.0


class Command(QueueCommand):
    """Redrive, discard or list dead letters, without asking for confirmation."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "queue", nargs="?", help="dead-letter queue; omit it to list all dead-letter queues"
        )
        add_selection_options(parser, Redrive.parameter_model, queue="--to-queue")
        parser.add_argument(
            "--list",
            action="store_true",
            help="only list the groups of dead letters, with their IDs and message counts",
        )
        parser.add_argument(
            "--discard",
            metavar="QUEUE",
            help="delete the messages instead; repeat the queue's name to confirm",
        )

    def handle_cluster(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if options["queue"] is None:
            self._show_queues(cluster, options["json"])
        elif options["list"]:
            self._show_groups(cluster, options)
        else:
            self._run(cluster, options)

    def _show_queues(self, cluster: Cluster, as_json: bool) -> None:
        rows = []
        for dead_letter_queue in cluster.adapter().dead_letters().queues():
            queue = cluster.adapter().queue(*dead_letter_queue.key)
            rows.append({"vhost": queue.vhost, "name": queue.name, "messages": queue.messages})
        if as_json:
            self.stdout.write(json.dumps({"queues": rows}))
            return
        for row in rows:
            self.stdout.write(f"{row['messages']:>10,}  {row['vhost']} {row['name']}")

    def _show_groups(self, cluster: Cluster, options: dict[str, Any]) -> None:
        parameters = read_parameter_options(Redrive.parameter_model, options)
        if options["header"] or any(value is not None for value in parameters.values()):
            raise CommandError(
                "--list counts all messages of the queue. To filter them, use `mqconsole messages`."
            )
        dead_letters, queue = cluster.adapter().dead_letters(), (options["vhost"], options["queue"])
        summary, deadline = dead_letters.groups(queue), clock.monotonic() + COUNT_TIMEOUT_S
        # Do not wait for later messages, which can arrive without end.
        total = summary.messages
        while summary.is_counting and summary.counted < total and clock.monotonic() < deadline:
            clock.sleep(POLL_INTERVAL_S)
            summary = dead_letters.groups(queue)
        if summary.unreadable_reason:
            raise CommandError(summary.unreadable_reason)
        if (listed := sum(group.count for group in summary.groups)) < summary.messages:
            self.stderr.write(f"The listed causes cover only {listed:,} of {summary.messages:,} messages.")
        cause_fields = ("reason", "queue", "routing_key", "exception", "shape", "task")
        rows = [
            {name: getattr(group, name) for name in ("id", "count", *cause_fields)}
            for group in summary.groups
        ]
        if options["json"]:
            self.stdout.write(json.dumps({"messages": summary.messages, "groups": rows}))
            return
        for row in rows:
            cause = [row[name] for name in cause_fields if row[name]]
            self.stdout.write(f"{row['count']:>10,}  {row['id']}  {' · '.join(map(str, cause))}")

    def _run(self, cluster: Cluster, options: dict[str, Any]) -> None:
        if options["discard"] not in (None, options["queue"]):
            raise CommandError(
                f"To confirm, --discard must repeat the queue's name, {options['queue']!r}. Nothing was changed."
            )
        kind: OperationType[Any] = Redrive() if options["discard"] is None else Discard()
        params = self.queue_parameters(kind, options, headers=read_header_options(options))
        operation = self.confirm_or_preview(kind, cluster, params, options, ("until", "count"))
        if operation is not None:
            run_and_report(self, operation, options["json"])
