"""The Explore page: charts of any metrics, subjects and time range, with the state in the URL."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import reverse
from django.utils.functional import Promise
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.text.patterns.wildcards import matches_wildcard
from monitoring.alerts.views.rule_descriptions import SUBJECT_KIND_PLURALS, UNIT_LABELS
from monitoring.models import Series
from monitoring.timeseries import store
from monitoring.timeseries.metric import PERCENTILE_METRICS, Metric, Unit, metrics_for_kind
from monitoring.timeseries.views.lines import SeriesLine, load_annotations, load_series
from monitoring.timeseries.views.selection import (
    COMPARISON_PERIODS,
    MAX_NAME_LENGTH,
    MAX_SERIES,
    RANGES,
    SeriesQuery,
    parse_series_query,
)
from monitoring.timeseries.views.svg import SvgChart, draw

UNIT_HEADINGS: Final[dict[Unit, str | Promise]] = {
    "seconds": lazy("Time"),
    "share": lazy("Ratios"),
    "count": lazy("Counts"),
    "count/s": lazy("Counts per second"),
    "flag": lazy("Yes (1) or no (0)"),
}
"""Headings for units whose name would mislead: charts format times and ratios in their own units."""
MAX_METRICS_IN_TITLE: Final = 2
"""A chart with more metrics is titled by their unit."""


@dataclass(frozen=True, slots=True)
class UnitChart:
    """A chart of series that share a unit."""

    id: str
    title: str
    unit: Unit
    drawing: SvgChart
    lines: Sequence[SeriesLine]
    query: str
    """The query string for the chart's data, and for opening only this chart in Explore."""


def build_charts(view: ClusterView, query: SeriesQuery) -> list[UnitChart]:
    """Return one chart per unit for ``query``."""
    annotations = load_annotations(view.cluster, query)
    charts: list[UnitChart] = []
    remaining = MAX_SERIES
    for unit, part in query.by_unit():
        unit_lines = load_series(view.cluster, part)[:remaining]
        remaining -= len(unit_lines)
        if not unit_lines:
            break
        charts.append(
            UnitChart(
                f"chart-{len(charts)}",
                chart_title(part.metrics),
                unit,
                draw(unit_lines, part, annotations),
                unit_lines,
                part.query(),
            )
        )
    return charts


def chart_title(metrics: Sequence[Metric]) -> str:
    """Return the title of a chart of ``metrics``, which share a unit."""
    titles = [str(metric.title) for metric in metrics]
    if tuple(metric.name for metric in metrics) in PERCENTILE_METRICS.values():
        return titles[0].removesuffix(" p50")
    return ", ".join(titles) if len(titles) <= MAX_METRICS_IN_TITLE else _heading(metrics[0].unit)


def time_range_context(query: SeriesQuery) -> dict[str, Any]:
    """Return the template context for the time range and comparison controls."""
    return {
        "selection": query,
        "ranges": [
            (name, label, query.query(range=name), name == query.range)
            for name, (label, _s) in RANGES.items()
        ],
        "comparison_periods": [(name, label) for name, (label, _s) in COMPARISON_PERIODS.items()],
    }


class ExploreView(ClusterView):
    """Renders the Explore page. Without JavaScript, it works as a plain GET form."""

    permission_required = VIEW

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        query = parse_series_query(request.GET)
        added, error = self._resolve_added(query, request.GET.get("add", "").strip()[:MAX_NAME_LENGTH])
        existing = self._existing_subjects(query)
        names = tuple(dict.fromkeys((*existing, *added)))[:MAX_SERIES]
        if not names and query.kind != "cluster":
            # Preselect a few subjects so that the page is not empty.
            names = tuple(store.subjects(self.cluster.pk, query.kind, "", 3))
        unknown_errors = [_unknown_subject_error(name) for name in query.names if name not in existing]
        errors = (*query.errors, *unknown_errors, *((error,) if error else ()))
        query = replace(query, names=names, errors=errors)
        charts = build_charts(self, query)
        context = {
            "cluster": self.cluster,
            "active_section": "explore",
            "kinds": SUBJECT_KIND_PLURALS,
            "charts": charts,
            "unselected_metrics": _unselected_metrics(query),
            "max_series": MAX_SERIES,
            "path": reverse("explore", args=(self.cluster.slug,)),
            "empty": not any(not chart.drawing.empty for chart in charts),
            **time_range_context(query),
        }
        return render(request, "timeseries/explore.html", context)

    def _existing_subjects(self, query: SeriesQuery) -> tuple[str, ...]:
        """Return the requested subjects that have stored metrics."""
        rows = Series.objects.filter(cluster=self.cluster, kind=query.kind, name__in=query.names)
        existing = set(rows.values_list("name", flat=True))
        return tuple(name for name in query.names if name in existing)

    def _resolve_added(self, query: SeriesQuery, text: str) -> tuple[Sequence[str], str]:
        """Return the subjects that match ``text`` as a name or pattern, and an error message if any."""
        if not text or query.kind == "cluster":
            return (), ""
        if not any(wildcard in text for wildcard in "*?"):
            containing = store.subjects(self.cluster.pk, query.kind, text)
            if text in containing:
                return (text,), ""
            matching: Sequence[str] = containing
        else:
            candidates = store.subjects(self.cluster.pk, query.kind)
            matching = [name for name in candidates if matches_wildcard(text, name)]
        if not matching:
            return (), _unknown_subject_error(text)
        return matching[:MAX_SERIES], ""


def _unknown_subject_error(name: str) -> str:
    return _("No metrics found for %(name)s.") % {"name": name}


def _heading(unit: Unit) -> str:
    return str(UNIT_HEADINGS.get(unit) or capfirst(str(UNIT_LABELS[unit])))


def _unselected_metrics(query: SeriesQuery) -> list[tuple[str, list[tuple[str, str | Promise]]]]:
    """Return the name and title of each metric that can be added to ``query``, grouped by unit."""
    units = list(UNIT_LABELS)
    candidates = [metric for metric in metrics_for_kind(query.kind) if metric not in query.metrics]
    candidates.sort(key=lambda metric: units.index(metric.unit))
    return [
        (_heading(unit), [(metric.name, metric.title) for metric in group])
        for unit, group in groupby(candidates, key=lambda metric: metric.unit)
    ]
