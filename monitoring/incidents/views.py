"""The incident report as a printable page and as a Markdown download."""

from __future__ import annotations

import math
import time
from dataclasses import replace

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.shortcuts import get_object_or_404, render
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext as _

from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.downloads import streaming_download
from brokers.text.formatting import duration
from monitoring.alerts.descriptions import describe
from monitoring.alerts.views.detail import CHART_TIME_AFTER, CHART_TIME_BEFORE
from monitoring.incidents.markdown import markdown_lines
from monitoring.incidents.report import IncidentReport, format_range, format_time
from monitoring.models import Alert
from monitoring.timeseries.views.selection import MIN_RANGE_S, parse_series_query


class IncidentReportView(ClusterView):
    """Reports on the time range in the query string, or else on the time around the alert in the URL."""

    permission_required = VIEW
    supports_queue_scope = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        alert = self._alert() if "pk" in self.names else None
        query = parse_series_query(request.GET)
        now = time.time()
        start, end = query.start, query.end
        if alert is not None and query.range:
            start = (alert.since - CHART_TIME_BEFORE).timestamp()
            end = (alert.resolved + CHART_TIME_AFTER).timestamp() if alert.resolved else now
        end = math.ceil(min(max(end, MIN_RANGE_S), now))
        report = IncidentReport(self.cluster, int(min(start, end - MIN_RANGE_S)), end, alert)
        summary = {
            _("Cluster"): self.cluster.name,
            **({_("Alert"): describe(alert)} if alert else {}),
            _("Time range"): f"{format_range(report.start, end)} ({get_current_timezone_name()})",
            _("Chart interval"): duration(report.resolution_s),
            _("Created"): f"{format_time(now)}, {request.user}",
        }
        selection = replace(query, range="", start=report.start, end=end)
        if request.GET.get("format") == "md":
            content = "".join(f"{line}\n" for line in markdown_lines(report, summary)).encode()
            name = f"incident-{self.cluster.slug}-{selection.from_text}.md"
            return streaming_download(
                request, iter([content]), name, len(content), "text/markdown; charset=utf-8"
            )
        context = {
            "cluster": self.cluster,
            "active_section": "alerts" if alert else "events",
            "report": report,
            "summary": summary,
            "selection": selection,
            "markdown_query": f"?from={int(start)}&to={end}&format=md",
        }
        return render(request, "incidents/report.html", context)

    def _alert(self) -> Alert:
        return get_object_or_404(Alert.objects.visible_in(self.cluster), pk=self.names["pk"])
