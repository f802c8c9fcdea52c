"""The alert history page and its CSV export."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from django.db.models import QuerySet
from django.http import HttpRequest, QueryDict, StreamingHttpResponse

from brokers.framework.live.state import State
from brokers.framework.live.table import clean_page_param, paginate_queryset
from brokers.framework.permissions.authorization import VIEW_ALERTS
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.downloads import lines_download
from brokers.text import csv_export
from monitoring.alerts.views.active import AlertsTab
from monitoring.alerts.views.filters import history, history_filters
from monitoring.alerts.views.rule_descriptions import rule_name
from monitoring.models import Alert, Rule
from monitoring.models.alerts import Severity

COLUMNS: Final = (
    "id", "rule", "severity", "state", "kind", "subject", "text", "started", "fired", "acknowledged",
    "acknowledged_by", "note", "resolved", "seconds", "cause",
)  # fmt: skip


class AlertsHistoryPage(AlertsTab):
    template = "alerts/history.html"
    supports_queue_scope = True
    partials = ("alerts/_history.html",)

    def clean(self, query: QueryDict) -> dict[str, str]:
        return history_filters(query) | clean_page_param(query)

    def context(self, state: State) -> dict[str, Any]:
        alerts, pagination = paginate_queryset(history(self.cluster, self.params), self.params)
        rules = Rule.objects.filter(pk__in=Alert.objects.visible_in(self.cluster).values("rule"))
        rules |= Rule.objects.visible_in(self.cluster)
        return {
            **pagination,
            "alerts": alerts,
            "rules": {rule.slug: rule_name(rule) for rule in rules},
            "severities": [*reversed(Severity.choices)],
            "states": [choice for choice in Alert.State.choices if choice[0] != Alert.State.PENDING],
        }


class AlertsExportView(ClusterView):
    """Exports the filtered alert history as CSV, oldest first."""

    permission_required = VIEW_ALERTS
    supports_queue_scope = True

    def get(self, request: HttpRequest, **kwargs: str) -> StreamingHttpResponse:
        alerts = history(self.cluster, history_filters(request.GET)).order_by("fired", "pk")
        return lines_download(
            request, csv_export.csv_lines(COLUMNS, _rows(alerts)), f"alerts-{self.cluster.slug}.csv"
        )


def _rows(alerts: QuerySet[Alert]) -> Iterator[dict[str, Any]]:
    for alert in alerts.iterator(chunk_size=1000):
        yield {
            **{name: getattr(alert, name, None) or "" for name in COLUMNS},
            "rule": alert.rule.slug,
            "kind": alert.subject_kind,
            "started": alert.started,
            "acknowledged_by": alert.acknowledged_by.get_username() if alert.acknowledged_by else "",
            "seconds": _seconds(alert),
            "cause": alert.cause_id or "",
        }


def _seconds(alert: Alert) -> float | str:
    if alert.resolved is None or alert.fired is None:
        return ""
    return round((alert.resolved - alert.fired).total_seconds(), 3)
