"""Views that acknowledge alerts, and mark them as expected."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import cached_property
from typing import Any, ClassVar, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404
from django.utils.translation import gettext as _
from django.utils.translation import gettext_noop, ngettext

from monitoring.alerts import actions
from monitoring.alerts.expected import list_targets
from monitoring.alerts.views.active import HANDLE_ALERTS
from monitoring.alerts.views.filters import MAX_CAUSES, firing_alerts
from monitoring.models import Alert
from monitoring.views.dialogs import DialogView

MAX_NOTE_LENGTH: Final = 300
MAX_ALERTS_SHOWN: Final = 12
"""The maximum number of alerts that the bulk acknowledgment dialog lists."""
NOTHING_TO_ACKNOWLEDGE: Final = gettext_noop("All selected alerts are already acknowledged or resolved.")
_ID_PATTERN: Final = re.compile("[0-9]{1,18}")


class AlertActionView(DialogView):
    """Base class for actions on the alert in the URL."""

    permission_required = HANDLE_ALERTS
    supports_queue_scope = True
    parent: ClassVar[tuple[str, ...]] = ("alert", "pk")

    @cached_property
    def alert(self) -> Alert:
        """The alert whose ID is in the URL. Raises ``Http404``."""
        queryset = Alert.objects.visible_in(self.cluster).select_related("rule", "acknowledged_by")
        return get_object_or_404(queryset, pk=self.names["pk"])

    @property
    def note(self) -> str:
        return self.request.POST.get("note", "").strip()[:MAX_NOTE_LENGTH]

    def context(self) -> dict[str, Any]:
        return {"alert": self.alert, "alerts": [self.alert], "max_shown": 1, "note": self.note}


class AcknowledgeView(AlertActionView):
    """Acknowledges an alert, which stops its escalation and shows who is handling it."""

    template = "alerts/_acknowledge.html"

    def perform(self) -> str:
        actions.acknowledge(self.alert, self.request.user, self.note)
        return _("Alert acknowledged.")


class BulkAcknowledgeView(AlertActionView):
    """Acknowledges the firing alerts whose IDs are in the ``alert`` parameter."""

    template = "alerts/_acknowledge.html"
    parent = ("alerts",)

    def selected_alerts(self) -> list[Alert]:
        """Return the selected alerts that are still firing, in list order."""
        fields = self.request.POST if self.request.method == "POST" else self.request.GET
        ids = {int(text) for text in fields.getlist("alert")[:MAX_CAUSES] if _ID_PATTERN.fullmatch(text)}
        return list(firing_alerts(self.cluster).filter(state=Alert.State.FIRING, pk__in=ids))

    def context(self) -> dict[str, Any]:
        alerts = self.selected_alerts()
        more = len(alerts) - MAX_ALERTS_SHOWN
        return {
            "alerts": alerts,
            "is_bulk": True,
            "max_shown": MAX_ALERTS_SHOWN,
            "more": more,
            "note": self.note,
        }

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self.show() if self.selected_alerts() else self.show(_(NOTHING_TO_ACKNOWLEDGE), 409)

    def perform(self) -> str:
        acknowledged_count = 0
        for alert in self.selected_alerts():
            # Skip alerts that were acknowledged or resolved concurrently.
            with suppress(ValueError):
                actions.acknowledge(alert, self.request.user, self.note)
                acknowledged_count += 1
        if not acknowledged_count:
            raise ValueError(_(NOTHING_TO_ACKNOWLEDGE))
        return ngettext(
            "Acknowledged %(count)s alert.", "Acknowledged %(count)s alerts.", acknowledged_count
        ) % {"count": acknowledged_count}


class UnacknowledgeView(AlertActionView):
    """Removes an acknowledgment, so that the alert fires and escalates again."""

    template = "alerts/_unacknowledge.html"

    def perform(self) -> str:
        actions.unacknowledge(self.alert, self.request.user)
        return _("Acknowledgment removed.")


class MarkExpectedView(AlertActionView):
    """Marks the alert as expected for one queue, exchange or other affected object."""

    template = "alerts/_expect.html"

    def context(self) -> dict[str, Any]:
        return {**super().context(), "targets": list_targets(self.alert)}

    def perform(self) -> str:
        actions.mark_expected(self.alert, self.request.user, self.request.POST.get("target", ""), self.note)
        return _("Marked as expected.")
