"""The bar charts of the messages that become due in the next hour, day and month."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from math import inf
from typing import Final, NamedTuple

from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import ScheduleSummary
from brokers.domain.content import SourceKey
from brokers.features.messages.schedule import DAY_S, HOUR_S, MONTH_S
from brokers.features.messages.views.traces import Label

CHART_HEIGHT: Final = 100
MIN_BAR_HEIGHT: Final = 4
"""A single message must be visible next to a million."""


class Period(NamedTuple):
    title: Label
    length_s: int
    bar_s: int


PERIODS: Final = (
    Period(gettext_lazy("Next hour"), HOUR_S, 120),
    Period(gettext_lazy("Next day"), DAY_S, HOUR_S),
    Period(gettext_lazy("Next 30 days"), MONTH_S, DAY_S),
)


@dataclass(frozen=True, slots=True)
class DueRange:
    """The messages that are due in a half-open range of Unix times. None stands for no limit."""

    since: float | None
    before: float | None
    messages: int

    @property
    def since_parameter(self) -> str | None:
        return _format_parameter(self.since)

    @property
    def before_parameter(self) -> str | None:
        return _format_parameter(self.before)


class Bar(NamedTuple):
    range: DueRange
    height: int
    is_selected: bool


class Chart(NamedTuple):
    title: Label
    range: DueRange
    bars: list[Bar]
    max_count: int


@dataclass(frozen=True, slots=True)
class ScheduleCharts:
    """The whole schedule. Filters only mark bars, so that users can move from one range to another."""

    summary: ScheduleSummary
    charts: list[Chart]
    later: DueRange
    """The messages beyond the last chart."""
    selection: MessageSelection
    selected_count: int
    """The number of messages in the due range of ``selection``, regardless of its other criteria."""


def read_charts(
    cluster: Cluster, source: SourceKey, selection: MessageSelection, now: datetime
) -> ScheduleCharts:
    """Count the messages for all charts with one request. ``now`` has the user's time zone."""
    ends_by_period = [_list_bar_ends(period, now) for period in PERIODS]
    limits = {limit for limit in (selection.due_since, selection.due_before) if limit is not None}
    bounds = sorted(limits.union(*ends_by_period))
    summary = cluster.messages().count_scheduled(source, bounds)
    due_before = dict(zip(bounds, accumulate(summary.counts), strict=False))

    def count(since: float | None, before: float | None) -> DueRange:
        earlier = 0 if since is None else due_before[since]
        total = summary.messages if before is None else due_before[before]
        return DueRange(since, before, max(0, total - earlier))

    charts = []
    for period, ends in zip(PERIODS, ends_by_period, strict=True):
        # The first bar has no start, so it includes the messages that are overdue.
        starts: list[float | None] = [None, *ends[:-1]]
        ranges = [count(since, before) for since, before in zip(starts, ends, strict=True)]
        max_count = max(item.messages for item in ranges)
        bars = [Bar(item, _scale(item.messages, max_count), _overlaps(item, selection)) for item in ranges]
        charts.append(Chart(period.title, count(None, ends[-1]), bars, max_count))
    return ScheduleCharts(
        summary=summary,
        charts=charts,
        later=count(ends_by_period[-1][-1], None),
        selection=selection,
        selected_count=count(selection.due_since, selection.due_before).messages,
    )


def _list_bar_ends(period: Period, now: datetime) -> list[float]:
    """Return the times at which the bars end: at round local times, except for the last one."""
    start = int(now.timestamp())
    end = start + period.length_s
    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
    # Adding to a local time keeps the days aligned across a change of daylight saving time.
    offsets_s = range(0, period.length_s + 2 * DAY_S, period.bar_s)
    round_times = {(midnight + timedelta(seconds=offset_s)).timestamp() for offset_s in offsets_s}
    return [*sorted(at for at in round_times if start < at < end), end]


def _scale(count: int, max_count: int) -> int:
    return max(MIN_BAR_HEIGHT, CHART_HEIGHT * count // max_count) if count else 0


def _overlaps(item: DueRange, selection: MessageSelection) -> bool:
    since = max(item.since or 0, selection.due_since or 0)
    return since < min(item.before or inf, selection.due_before or inf)


def _format_parameter(at: float | None) -> str | None:
    return None if at is None else datetime.fromtimestamp(at, UTC).isoformat()
