"""Metrics history as JSON for the browser's charts, and as CSV."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from django.http import Http404, HttpRequest, JsonResponse, StreamingHttpResponse
from django.utils.translation import gettext as _

from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.downloads import lines_download
from brokers.text import csv_export
from monitoring.timeseries import store
from monitoring.timeseries.metric import METRICS
from monitoring.timeseries.views.lines import SeriesLine, as_json, load_annotations, load_series
from monitoring.timeseries.views.selection import SeriesQuery, parse_series_query

MAX_CSV_ROWS: Final = 4000


class SeriesView(ClusterView):
    """Returns the requested series and the annotations for their time range as JSON."""

    permission_required = VIEW

    def get(self, request: HttpRequest, **kwargs: str) -> JsonResponse:
        query = series_query_or_404(request)
        series = load_series(self.cluster, query)
        return JsonResponse(as_json(series, query, load_annotations(self.cluster, query)))


class SeriesCsvView(ClusterView):
    """Returns the requested series as CSV, with a row per timestamp and mean and extreme columns."""

    permission_required = VIEW

    def get(self, request: HttpRequest, **kwargs: str) -> StreamingHttpResponse:
        query = series_query_or_404(request)
        columns, rows = csv_table(load_series(self.cluster, query, MAX_CSV_ROWS))
        return lines_download(
            request, csv_export.csv_lines(columns, rows), f"metrics-{self.cluster.slug}.csv"
        )


class SubjectsView(ClusterView):
    """Autocompletes subject names of ``?kind=`` that contain ``?q=``."""

    permission_required = VIEW

    def get(self, request: HttpRequest, **kwargs: str) -> JsonResponse:
        kind = request.GET.get("kind", "queue")
        text = request.GET.get("q", "").strip()[:200]
        return JsonResponse({"names": store.subjects(self.cluster.pk, kind, text, 20)})


def series_query_or_404(request: HttpRequest) -> SeriesQuery:
    """Parse the series query. Raises ``Http404`` if it is invalid, rather than use defaults."""
    query = parse_series_query(request.GET)
    unknown = [name for name in request.GET.getlist("metric") if name not in METRICS]
    if query.errors or unknown:
        raise Http404(" ".join([*query.errors, *(f"Unknown metric {name[:40]!r}." for name in unknown)]))
    return query


def csv_table(series: Sequence[SeriesLine]) -> tuple[list[str], Iterator[dict[str, object]]]:
    """Return the CSV columns and rows. User-chosen names are escaped against formula injection."""
    columns = [_("time (UTC)")]
    for line in series:
        unit = "0/1" if line.metric.unit == "flag" else line.metric.unit
        columns.append(csv_export.escape_formula(f"{line.name} ({unit})"))
        columns.append(csv_export.escape_formula(f"{line.name} ({unit}, {line.metric.worst})"))
    return columns, _rows(series, columns)


def _rows(series: Sequence[SeriesLine], columns: Sequence[str]) -> Iterator[dict[str, object]]:
    if not series:
        return
    for index, at in enumerate(series[0].points.at):
        cells: list[object] = [datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S")]
        for line in series:
            cells += (_number(line.points.values[index]), _number(line.points.worst[index]))
        if any(cell != "" for cell in cells[1:]):
            yield dict(zip(columns, cells, strict=True))


def _number(value: float | None) -> str:
    return "" if value is None else f"{value:.6g}"
