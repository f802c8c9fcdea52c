"""``mqconsole messages``: list or search the messages of queues."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES
from brokers.adapters.interfaces.retained import outcome_of
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.selection import MessageParameters, describe_omissions
from brokers.management.common import (
    ClusterCommand,
    ClusterOptions,
    SelectionOptions,
    add_selection_options,
)
from brokers.management.options import read_parameter_options
from brokers.models import Cluster

PAGE_SIZE: Final = 100


@dataclass(frozen=True, kw_only=True)
class MessagesOptions(ClusterOptions, SelectionOptions):
    queues: list[str]
    vhost: str
    limit: int | None


class Command(ClusterCommand):
    """List the selected messages of each queue, one per line and newest first, without removing them."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queues", nargs="+", metavar="queue", help="queue to search")
        parser.add_argument("--vhost", default="/", help="virtual host (default: /)")
        parser.add_argument("--limit", type=int, metavar="N", help="stop after this many messages")
        add_selection_options(parser, MessageParameters, exclude=("accept_risks",))
        self.set_cluster_handler(parser, MessagesOptions, self._run)

    def _run(self, cluster: Cluster, options: MessagesOptions) -> None:
        lines = chain.from_iterable(self._search(cluster, name, options) for name in options.queues)
        for line in islice(lines, options.limit):
            self.stdout.write(line)

    def _search(self, cluster: Cluster, name: str, options: MessagesOptions) -> Iterator[str]:
        queue = (options.vhost, name)
        browser = cluster.adapter().browser()
        values = read_parameter_options(MessageParameters, options)
        params = MessageParameters(vhost=queue[0], name=name, headers=options.parse_headers(), **values)
        record_message_access(cluster, "searched" if params.is_search else "viewed", queue)
        selection = browser.bound(queue, params.selection)
        for page in browser.pages(
            queue, selection, count=PAGE_SIZE, max_bytes=DEFAULT_PREVIEW_BYTES, newest_first=True
        ):
            for warning in describe_omissions(page):
                self.stderr.write(f"{name}: {warning}")
            for row in page.messages:
                outcome = ",".join(filter(None, outcome_of(row)))
                # The representation escapes a body's terminal control characters.
                text = f"{name}  {row['position']}  {outcome}  {row['payload']!r:.200}"
                yield json.dumps({"queue": name, **row}) if options.json else text
