"""Loads the series of a query, with names and colors, and the annotations for its time range."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from django.db.models import Q
from django.urls import reverse

from brokers.framework.live.charts import Annotation
from brokers.framework.live.colors import series_colors
from brokers.framework.operations import visible_operations
from brokers.models import Cluster, Event
from brokers.text.formatting import UNKNOWN, abbreviate
from monitoring.alerts.views.rule_descriptions import UNIT_FORMATTERS
from monitoring.models import Alert
from monitoring.timeseries import store
from monitoring.timeseries.buckets import Points
from monitoring.timeseries.metric import Metric
from monitoring.timeseries.subject import Subject, queue_of_subject
from monitoring.timeseries.views.selection import MAX_SERIES, SeriesQuery

MAX_ANNOTATIONS: Final = 60
TONES: Final = {"critical": "bad", "warning": "warn", "info": ""}


@dataclass(frozen=True, slots=True)
class SeriesLine:
    """One series of a chart. ``earlier`` holds the values of the comparison period."""

    name: str
    css: str
    metric: Metric
    points: Points
    earlier: Points | None = None

    @property
    def known_values(self) -> list[float]:
        """The values of the series, skipping intervals that have no data."""
        return [value for value in self.points.values if value is not None]

    @property
    def last(self) -> str:
        """The latest value, formatted."""
        return format_value(self.known_values[-1] if self.known_values else None, self.metric)

    @property
    def mean(self) -> str:
        """The mean, formatted."""
        known_values = self.known_values
        return format_value(sum(known_values) / len(known_values) if known_values else None, self.metric)

    @property
    def worst(self) -> str:
        """The maximum, or the minimum for a metric such as free disk space, formatted."""
        known_values = [value for value in self.points.worst if value is not None]
        pick = max if self.metric.worst == "max" else min
        return format_value(pick(known_values) if known_values else None, self.metric)


def format_value(value: float | None, metric: Metric) -> str:
    """Format a value compactly with its unit."""
    if value is None:
        return UNKNOWN
    return f"{value:.2g}" if metric.unit == "flag" else UNIT_FORMATTERS.get(metric.unit, abbreviate)(value)


def load_series(
    cluster: Cluster, query: SeriesQuery, max_points: int = store.DEFAULT_MAX_POINTS
) -> list[SeriesLine]:
    """Return the first ``MAX_SERIES`` series of ``query``."""
    series: list[SeriesLine] = []
    names = [metric.name for metric in query.metrics]
    colors = series_colors((names * len(query.subjects))[:MAX_SERIES])
    for subject in query.subjects:
        if len(series) >= MAX_SERIES:
            break
        series_subject = Subject(query.kind, subject)
        values = store.read(cluster.pk, series_subject, names, query.start, query.end, max_points)
        offset_s = query.comparison_offset_s
        earlier = (
            store.read(
                cluster.pk, series_subject, names, query.start - offset_s, query.end - offset_s, max_points
            )
            if offset_s
            else {}
        )
        for metric in query.metrics[: MAX_SERIES - len(series)]:
            series.append(
                SeriesLine(
                    _series_name(query, subject, metric),
                    colors[len(series)],
                    metric,
                    values[metric.name],
                    earlier.get(metric.name),
                )
            )
    return series


def _series_name(query: SeriesQuery, subject: str, metric: Metric) -> str:
    if len(query.subjects) <= 1:
        return str(metric.title)
    return subject if len(query.metrics) == 1 else f"{subject} · {metric.title}"


def as_json(
    series: Sequence[SeriesLine], query: SeriesQuery, annotations: Sequence[Annotation]
) -> dict[str, Any]:
    """Return the data for the browser's charts."""
    times = series[0].points.at if series else []
    return {
        "from": query.start,
        "to": query.end,
        "times": times,
        "series": [
            {
                "name": line.name,
                "css": line.css,
                "unit": line.metric.unit,
                "values": _round_values(line.points.values),
                "worst": _round_values(line.points.worst),
                "earlier": _round_values(line.earlier.values)[: len(times)]
                if line.earlier is not None
                else None,
            }
            for line in series
        ],
        "marks": [
            {name: getattr(mark, name) for name in ("at", "text", "href", "tone")} for mark in annotations
        ],
    }


def _round_values(values: Iterable[float | None]) -> list[float | None]:
    return [None if value is None else float(f"{value:.6g}") for value in values]


def load_annotations(cluster: Cluster, query: SeriesQuery) -> list[Annotation]:
    """Return the events, operations and alerts for the query's subjects and time range, in order."""
    start, end = (datetime.fromtimestamp(at, UTC) for at in (query.start, query.end))
    annotations = [
        mark for load in (_events, _operations, _alerts) for mark in load(cluster, query, start, end)
    ]
    return sorted(annotations, key=lambda mark: mark.at)


def _events(cluster: Cluster, query: SeriesQuery, start: datetime, end: datetime) -> list[Annotation]:
    rows = Event.objects.visible_in(cluster).filter(started__gte=start, started__lt=end)
    if query.kind == "queue":
        rows = rows.about(*map(queue_of_subject, query.names))
    elif query.kind == "node":
        rows = rows.filter(subject="", node__in=query.names)
    else:
        rows = rows.root_causes().exclude(severity=Event.Severity.INFO)
    href = reverse("events", args=(cluster.slug,)) + "?at="
    return [
        Annotation(
            row.started.timestamp(), row.text, f"{href}{row.started.timestamp():.0f}", TONES[row.severity]
        )
        for row in rows[:MAX_ANNOTATIONS]
    ]


def _operations(cluster: Cluster, query: SeriesQuery, start: datetime, end: datetime) -> list[Annotation]:
    rows = visible_operations(cluster).filter(created__gte=start, created__lt=end)
    if query.kind == "queue":
        rows = rows.filter(target__in=query.names)
    elif query.kind == "node":
        rows = rows.filter(params__node__in=query.names)
    return [
        Annotation(
            row.created.timestamp(), row.title, reverse("operation", args=(cluster.slug, row.pk)), "operation"
        )
        for row in rows[:MAX_ANNOTATIONS]
    ]


def _alerts(cluster: Cluster, query: SeriesQuery, start: datetime, end: datetime) -> list[Annotation]:
    rows = Alert.objects.visible_in(cluster).filter(fired__gte=start, fired__lt=end).order_by("-fired")
    if query.kind in ("queue", "node"):
        is_selected = Q(subject_kind=query.kind, subject__in=query.names)
        rows = rows.filter(is_selected | Q(subject_kind="cluster"))
    elif query.kind == "cluster":
        rows = rows.filter(cause__isnull=True)
    return [
        Annotation(
            row.fired.timestamp(),
            row.text,
            reverse("alert", args=(cluster.slug, row.pk)),
            TONES[row.severity],
        )
        for row in rows[:MAX_ANNOTATIONS]
        if row.fired is not None
    ]
