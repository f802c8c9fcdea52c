"""``mqconsole redrive``: list, redrive or discard dead letters."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Any, Final

from django.core.management.base import CommandError

from brokers.embedded.engine.control.message_rows import DeadLetterGroup
from brokers.features.dead_letters.operations import Discard, Redrive
from brokers.framework.operations.base import OperationType
from brokers.management.common import (
    QueueCommand,
    QueueOptions,
    SelectionOptions,
    add_selection_options,
    run_and_report,
)
from brokers.management.options import read_parameter_options
from brokers.models import Cluster
from brokers.system import clock

POLL_INTERVAL_S: Final = 0.2
COUNT_TIMEOUT_S: Final = 120.0


@dataclass(frozen=True, kw_only=True)
class RedriveOptions(QueueOptions, SelectionOptions):
    queue: str | None
    list: bool
    discard: str | None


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
        self.set_cluster_handler(parser, RedriveOptions, self._run)

    def _run(self, cluster: Cluster, options: RedriveOptions) -> None:
        if options.queue is None:
            self._show_queues(cluster, options.json)
        elif options.list:
            self._show_groups(cluster, options.queue, options)
        else:
            self._redrive_or_discard(cluster, options.queue, options)

    def _show_queues(self, cluster: Cluster, as_json: bool) -> None:
        adapter = cluster.adapter()
        queues = [adapter.queue(*queue.key) for queue in adapter.dead_letters().queues()]
        if as_json:
            rows = [
                {"vhost": queue.vhost, "name": queue.name, "messages": queue.messages} for queue in queues
            ]
            self.stdout.write(json.dumps({"queues": rows}))
            return
        for queue in queues:
            count = "unknown" if queue.messages is None else f"{queue.messages:,}"
            self.stdout.write(f"{count:>10}  {queue.vhost} {queue.name}")

    def _show_groups(self, cluster: Cluster, name: str, options: RedriveOptions) -> None:
        parameters = read_parameter_options(Redrive.parameter_model, options)
        if options.header or any(value is not None for value in parameters.values()):
            raise CommandError(
                "--list counts all messages of the queue. To filter them, use `mqconsole messages`."
            )
        dead_letters = cluster.adapter().dead_letters()
        queue = (options.vhost, name)
        summary = dead_letters.groups(queue)
        deadline = clock.monotonic() + COUNT_TIMEOUT_S
        # Do not wait for later messages, which can arrive without end.
        total = summary.messages
        while summary.is_counting and summary.counted < total and clock.monotonic() < deadline:
            clock.sleep(POLL_INTERVAL_S)
            summary = dead_letters.groups(queue)
        if summary.unreadable_reason:
            raise CommandError(summary.unreadable_reason)
        if (listed := sum(group.count for group in summary.groups)) < summary.messages:
            self.stderr.write(f"The listed causes cover only {listed:,} of {summary.messages:,} messages.")
        if options.json:
            rows = [{"id": group.id, "count": group.count, **_cause(group)} for group in summary.groups]
            self.stdout.write(json.dumps({"messages": summary.messages, "groups": rows}))
            return
        for group in summary.groups:
            cause = " · ".join(filter(None, _cause(group).values()))
            self.stdout.write(f"{group.count:>10,}  {group.id}  {cause}")

    def _redrive_or_discard(self, cluster: Cluster, name: str, options: RedriveOptions) -> None:
        if options.discard not in (None, name):
            raise CommandError(
                f"To confirm, --discard must repeat the queue's name, {name!r}. Nothing was changed."
            )
        kind: OperationType[Any, Any] = Redrive() if options.discard is None else Discard()
        params = self.queue_parameters(kind, options, name, headers=options.parse_headers())
        operation = self.confirm_or_preview(kind, cluster, params, options, ("until", "count"))
        if operation is not None:
            run_and_report(self, operation, options.json)


def _cause(group: DeadLetterGroup) -> dict[str, str]:
    return {
        "reason": group.reason,
        "queue": group.queue,
        "routing_key": group.routing_key,
        "exception": group.exception,
        "shape": group.shape,
        "task": group.task,
    }
