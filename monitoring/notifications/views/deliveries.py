"""The delivery log: sent and waiting notifications and the result of each attempt."""

from __future__ import annotations

from typing import Any, Final

from django.contrib import messages
from django.db.models import Prefetch, Q
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import get_object_or_404, redirect
from django.urls import reverse
from django.utils.translation import gettext as _

from brokers.framework.live.state import State
from brokers.framework.live.table import clean_page_param, paginate_queryset
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import parse_filters
from monitoring.models import Alert, Channel, Delivery, Notification
from monitoring.notifications import actions, payload
from monitoring.notifications.views.channels import NotificationsPart

RETRYABLE_STATES: Final = (Notification.State.WAITING, Notification.State.FAILED)


class DeliveriesPage(NotificationsPart):
    """Lists the notifications in the outbox, newest first, with their delivery attempts."""

    template = "notifications/deliveries.html"
    partials = ("notifications/_deliveries.html",)

    def clean(self, query: QueryDict) -> dict[str, str]:
        channels = [str(pk) for pk in Channel.objects.values_list("pk", flat=True)]
        return parse_filters(query, state=Notification.State.values, channel=channels) | clean_page_param(
            query
        )

    def context(self, state: State) -> dict[str, Any]:
        is_visible = Q(alert=None) | Q(alert__in=Alert.objects.visible_to(self.cluster.principal))
        notifications = Notification.objects.filter(is_visible).select_related("channel", "alert__cluster")
        if "state" in self.params:
            notifications = notifications.filter(state=self.params["state"])
        if "channel" in self.params:
            notifications = notifications.filter(channel_id=int(self.params["channel"]))
        attempts = Prefetch("deliveries", queryset=Delivery.objects.order_by("pk"))
        page_rows, pagination = paginate_queryset(notifications.prefetch_related(attempts), self.params)
        return {
            **pagination,
            "rows": [self._row(notification) for notification in page_rows],
            "filtered": bool(self.params),
            "channels": Channel.objects.values_list("pk", "name"),
            "states": Notification.State.choices,
        }

    def _row(self, notification: Notification) -> dict[str, Any]:
        attempts = list(notification.deliveries.all())
        return {
            "notification": notification,
            "event": _event_label(notification.payload.get("event", "")),
            "text": notification.payload.get("text", ""),
            "alert": notification.alert
            and reverse("alert", args=(notification.alert.cluster.slug, notification.alert.pk)),
            "last": attempts[-1] if attempts else None,
            "can_retry": notification.state in RETRYABLE_STATES and notification.change_id is not None,
        }


class RetryView(ClusterView):
    """Retries a waiting or failed notification immediately."""

    permission_required = MANAGE

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        try:
            actions.retry(get_object_or_404(Notification, pk=self.names["pk"]))
        except ValueError as error:
            messages.error(request, str(error))
        else:
            messages.success(request, _("Retrying the notification."))
        return redirect("deliveries", self.cluster.slug)


def _event_label(event: str) -> str:
    return {
        payload.FIRING: _("firing"),
        payload.ESCALATED: _("not acknowledged"),
        payload.RESOLVED: _("resolved"),
        payload.TEST: _("test"),
    }.get(event, event)
