"""``mqconsole messages``: list or search the messages of queues."""

from __future__ import annotations

import json
import time
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from django.core.management.base import CommandError

from brokers.adapters.interfaces.browser import MessageSelection, ScanPage, criteria_of
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES
from brokers.adapters.interfaces.retained import outcome_of
from brokers.domain.content import DELAYED, SourceKey
from brokers.features.messages.schedule import (
    INCOMPLETE_SCHEDULE,
    ScheduleReader,
    list_default_bounds,
    list_intervals,
    select_scheduled,
)
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.selection import MessageParameters, describe_omissions
from brokers.management.common import (
    ClusterCommand,
    ClusterOptions,
    SelectionOptions,
    add_selection_options,
)
from brokers.management.options import parse_time, read_parameter_options
from brokers.models import Cluster
from brokers.text.formatting import format_utc

PAGE_SIZE: Final = 100


@dataclass(frozen=True, kw_only=True)
class MessagesOptions(ClusterOptions, SelectionOptions):
    queues: list[str]
    vhost: str
    limit: int | None
    scheduled: bool
    delayed: bool
    count_scheduled: list[float] | None

    def get_source(self, name: str) -> SourceKey:
        return (self.vhost, name, DELAYED) if self.delayed else (self.vhost, name)

    def parse_selection(self, name: str) -> MessageParameters:
        values = read_parameter_options(MessageParameters, self)
        return MessageParameters(vhost=self.vhost, name=name, headers=self.parse_headers(), **values)


class Command(ClusterCommand):
    """List the selected messages of each queue, one per line and newest first, without removing them."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("queues", nargs="+", metavar="queue", help="queue to search")
        parser.add_argument("--vhost", default="/", help="virtual host (default: /)")
        parser.add_argument("--limit", type=int, metavar="N", help="stop after this many messages")
        parser.add_argument(
            "--scheduled", action="store_true", help="list only the scheduled messages, by due time"
        )
        parser.add_argument(
            "--delayed", action="store_true", help="read delayed exchanges instead of queues, by due time"
        )
        parser.add_argument(
            "--count-scheduled",
            nargs="*",
            type=parse_time,
            metavar="TIME",
            help="count the scheduled messages between these due times (default: in an hour, a day and 30 days)",
        )
        add_selection_options(parser, MessageParameters, exclude=("accept_risks",))
        self.set_cluster_handler(parser, MessagesOptions, self._run)

    def _run(self, cluster: Cluster, options: MessagesOptions) -> None:
        read = self._search if options.count_scheduled is None else self._count_scheduled
        lines = chain.from_iterable(read(cluster, name, options) for name in options.queues)
        for line in islice(lines, options.limit):
            self.stdout.write(line)

    def _search(self, cluster: Cluster, name: str, options: MessagesOptions) -> Iterator[str]:
        params = options.parse_selection(name)
        record_message_access(cluster, "searched" if params.is_search else "viewed", (options.vhost, name))
        for page in self._read_pages(cluster.adapter(), options.get_source(name), params.selection, options):
            for warning in describe_omissions(page):
                self.stderr.write(f"{name}: {warning}")
            for row in page.messages:
                outcome = ",".join(filter(None, outcome_of(row)))
                if row.get("state") == "scheduled":
                    outcome += f"  {format_utc(row['due'])}"
                elif row.get("is_revoked") and row["state"] != "settled":
                    outcome += ",canceled"
                # The representation escapes a body's terminal control characters.
                text = f"{name}  {row['position']}  {outcome}  {row['payload']!r:.200}"
                yield json.dumps({"queue": name, **row}) if options.json else text

    def _read_pages(
        self, adapter: Adapter, source: SourceKey, selection: MessageSelection, options: MessagesOptions
    ) -> Iterator[ScanPage]:
        browser = adapter.browser()
        if not (options.scheduled or options.delayed):
            selection = browser.bound(source, selection)
            yield from browser.pages(
                source, selection, count=PAGE_SIZE, max_bytes=DEFAULT_PREVIEW_BYTES, newest_first=True
            )
            return
        selection = browser.bound(source, select_scheduled(source, selection))
        for page in ScheduleReader(adapter, source, selection).pages(PAGE_SIZE, DEFAULT_PREVIEW_BYTES):
            if not page.is_complete:
                self.stderr.write(f"{source[1]}: {INCOMPLETE_SCHEDULE}")
            yield page.scan

    def _count_scheduled(self, cluster: Cluster, name: str, options: MessagesOptions) -> Iterator[str]:
        if criteria_of(options.parse_selection(name).selection):
            raise CommandError("--count-scheduled counts all scheduled messages. Remove the filters.")
        bounds = sorted(set(options.count_scheduled or list_default_bounds(time.time())))
        summary = cluster.adapter().messages().count_scheduled(options.get_source(name), bounds)
        if not summary.is_complete:
            self.stderr.write(f"{name}: {INCOMPLETE_SCHEDULE}")
        for interval in list_intervals(bounds, summary.counts):
            start = "now" if interval.since is None else format_utc(interval.since)
            end = "on" if interval.before is None else f"to {format_utc(interval.before)}"
            text = f"{name}  from {start} {end}  {interval.messages}"
            yield json.dumps({"queue": name, **interval._asdict()}) if options.json else text
