"""The page of firing alerts, grouped by cause, and pending alerts."""

from __future__ import annotations

from typing import Any, Final

from django.http import QueryDict

from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.framework.live.table import clean_page_param, paginate
from brokers.framework.permissions.authorization import VIEW_ALERTS
from brokers.framework.ui.form_values import parse_filters
from monitoring.alerts.views import filters
from monitoring.models.alerts import Severity

HANDLE_ALERTS: Final = "monitoring.handle_alert"
"""The permission to acknowledge and silence alerts."""
CHANGE_RULES: Final = "monitoring.change_rule"
MAX_PENDING_SHOWN: Final = 20


class AlertsTab(Page):
    """Base class for pages in the Alerts section. They update when alerts, silences or rules change."""

    section = "alerts"
    permission = VIEW_ALERTS
    changes_with = ("feed",)


class AlertsPage(AlertsTab):
    """Lists the firing and pending alerts."""

    template = "alerts/page.html"
    supports_queue_scope = True
    partials = ("alerts/_firing.html", "alerts/_pending.html")

    def clean(self, query: QueryDict) -> dict[str, str]:
        return parse_filters(query, "q", severity=Severity.values) | clean_page_param(query)

    def context(self, state: State) -> dict[str, Any]:
        groups = filters.alert_groups(self.cluster, self.params)
        pending = filters.pending(self.cluster)
        return {
            "slice": paginate(groups, self.params),
            "severities": [*reversed(Severity.choices)],
            "filtered": bool({"q", "severity"} & set(self.params)),
            "pending": list(pending[:MAX_PENDING_SHOWN]),
            "pending_count": pending.count(),
        }
