"""The timeline of operations, client and node events, and alerts around any point in time."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby, islice
from typing import Any, Final

from django.db.models import Q
from django.http import QueryDict

from brokers.features.operation_log.views import (
    filter_operations,
    operation_filter_choices,
    parse_operation_filters,
)
from brokers.framework.db.text_search import search_filter
from brokers.framework.live.client_texts import describes, read_message_count
from brokers.framework.live.page import Context, Page, Part, Rows
from brokers.framework.live.state import State
from brokers.framework.live.table import PAGE_SIZE, clean_page_param, paginate_queryset
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.form_values import date_range_filter, format_timestamp, parse_filters
from brokers.models import Cluster, Event, Operation
from monitoring.alerts.views import filters
from monitoring.models import Alert
from monitoring.timeseries.views.selection import parse_time

LOOKAHEAD_S: Final = 300.0
"""The timeline extends this far past the requested time, to show how events unfolded."""

MIN_COLLAPSED_EVENTS: Final = 4
"""This many consecutive minor queue events collapse into one line. A node restart causes many."""

MAX_CHURN_LIFETIME: Final = timedelta(minutes=1)
"""The deletion of an empty queue that is at most this old is a minor event."""

OPERATION_FILTERS: Final = ("only", "kind", "state", "user")
"""With any of these filters, the timeline has only operations."""

TimelineEntry = Alert | Event | Operation


@dataclass(frozen=True, slots=True)
class CollapsedEvents:
    """Consecutive minor queue events, newest first."""

    events: Sequence[TimelineEntry]

    @property
    def started(self) -> datetime:
        """The time of the newest event."""
        return time_of(self.events[0])

    @property
    def queues(self) -> list[str]:
        """The sorted names of the affected queues."""
        return sorted({entry.subject for entry in self.events if isinstance(entry, Event)})


def time_of(entry: TimelineEntry) -> datetime:
    """Return the time at which ``entry`` appears in the timeline."""
    if isinstance(entry, Operation):
        return entry.created
    return (entry.fired or entry.started) if isinstance(entry, Alert) else entry.started


def merge_newest(count: int, *sources: Iterable[TimelineEntry]) -> list[TimelineEntry]:
    """Return the newest ``count`` entries of ``sources``, each of which must be sorted newest first."""
    return list(islice(heapq.merge(*sources, key=time_of, reverse=True), count))


def collapse_minor_events(entries: Iterable[TimelineEntry]) -> list[TimelineEntry | CollapsedEvents]:
    """Return ``entries`` with each sequence of consecutive minor events collapsed into one item."""
    lines: list[TimelineEntry | CollapsedEvents] = []
    newest_first = list(entries)
    churn = _find_churn(newest_first)
    for is_minor, run in groupby(newest_first, key=lambda entry: id(entry) in churn or _is_minor(entry)):
        group = list(run)
        lines += [CollapsedEvents(group)] if is_minor and len(group) >= MIN_COLLAPSED_EVENTS else group
    return lines


def _find_churn(newest_first: Sequence[TimelineEntry]) -> set[int]:
    """Return the ``id`` of each event that deletes an empty queue soon after its declaration."""
    declared_at: dict[tuple[str, str], datetime] = {}
    churn = set()
    for event in reversed(newest_first):
        if not isinstance(event, Event):
            continue
        key = event.vhost, event.queue
        if describes(event.text, "declared"):
            declared_at[key] = event.started
        elif describes(event.text, "deleted") and key in declared_at:
            is_short_lived = event.started - declared_at.pop(key) <= MAX_CHURN_LIFETIME
            if is_short_lived and not read_message_count(event.text):
                churn.add(id(event))
    return churn


def _is_minor(entry: TimelineEntry) -> bool:
    return isinstance(entry, Event) and entry.severity == Event.Severity.INFO and entry.subject != ""


def timeline_until(
    cluster: Cluster, end: datetime | None, count: int, wanted: Mapping[str, str] | None = None
) -> list[TimelineEntry]:
    """Return the last ``count`` timeline entries up to ``end`` that match the filters ``wanted``, newest first."""
    wanted = wanted or {}
    events = Event.objects.visible_in(cluster).filter(
        search_filter(wanted.get("q", ""), "subject", "text"),
        date_range_filter("started", wanted),
        Q(started__lte=end) if end else Q(),
    )
    operations = filter_operations(cluster, wanted).filter(Q(created__lte=end) if end else Q())
    alerts = filters.history(cluster, wanted).filter(Q(fired__lte=end) if end else Q())
    return merge_newest(count, events.root_causes()[:count], operations[:count], alerts[:count])


class TimelinePage(Page):
    """Shows the full retained timeline."""

    permission = VIEW
    template = "timeseries/events/page.html"
    section = "events"
    changes_with = ("feed",)

    def clean(self, query: QueryDict) -> dict[str, str]:
        at = parse_time(query.get("at", ""))
        params = parse_operation_filters(query) | parse_filters(query, only=("operations",))
        return params | ({} if at is None else {"at": f"{at:.0f}"}) | clean_page_param(query)

    def context(self, state: State) -> dict[str, Any]:
        at = float(self.params["at"]) if "at" in self.params else None
        end = None if at is None else datetime.fromtimestamp(at + LOOKAHEAD_S, UTC)
        pages = int(self.params.get("page", "1"))
        entries, pagination = paginate_queryset(
            timeline_until(self.cluster, end, pages * PAGE_SIZE + 1, self.params)
            if self.params.keys().isdisjoint(OPERATION_FILTERS)
            else filter_operations(self.cluster, self.params).filter(Q(created__lte=end) if end else Q()),
            self.params,
        )
        return {
            **pagination,
            **operation_filter_choices(self.cluster),
            "entries": collapse_minor_events(entries),
            "at_local": format_timestamp(at),
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        yield Part("timeseries/events/_rows.html", depends_on=self.feed_version)


class OperationsPage(TimelinePage):
    """The timeline without events and alerts, which users whose role is limited to some queues may open too."""

    permission = "brokers.view_operation"
    supports_queue_scope = True
    section = "operations"

    def clean(self, query: QueryDict) -> dict[str, str]:
        return super().clean(query) | {"only": "operations"}
