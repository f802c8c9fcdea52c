"""Django admin pages for allowed addresses, and read-only ones for alert rules, alerts and notifications.

The latter are changed on the console's own pages, which audit, confirm and preview them.
"""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest

from brokers.admin import ReadOnly, ReadOnlyAdmin
from monitoring.models import (
    Alert,
    AlertChange,
    AllowedAddress,
    Channel,
    Delivery,
    MaintenanceWindow,
    Notification,
    Route,
    Rule,
    Silence,
)
from monitoring.notifications import sender


@admin.register(Rule)
class RuleAdmin(ReadOnlyAdmin):
    list_display = ("name", "enabled", "severity", "kind", "subject_kind", "metric", "builtin", "changed")
    list_filter = ("enabled", "builtin", "severity", "kind", "subject_kind")
    search_fields = ("name", "slug", "metric", "scope")


class ChangeInline(ReadOnly, admin.TabularInline):
    model = AlertChange
    fields = ("at", "state", "text", "changed_by", "notified")


@admin.register(Alert)
class AlertAdmin(ReadOnlyAdmin):
    list_display = ("text", "rule", "cluster", "severity", "state", "silenced", "fired", "resolved")
    list_filter = ("state", "severity", "cluster", "fired")
    search_fields = ("text", "subject", "note", "rule__name")
    date_hierarchy = "started"
    list_select_related = ("rule", "cluster")
    exclude = ("cause",)  # It can be outside the user's scope.
    inlines = (ChangeInline,)


class _SuppressionAdmin(ReadOnlyAdmin):
    list_display: tuple[str, ...] = (
        "reason",
        "cluster",
        "subject_kind",
        "subject",
        "starts",
        "ends",
        "created_by",
    )
    list_filter = ("cluster", "ends")
    search_fields = ("reason", "subject")
    list_select_related = ("cluster", "created_by")


@admin.register(Silence)
class SilenceAdmin(_SuppressionAdmin):
    """The Django admin page for alert silences."""


@admin.register(MaintenanceWindow)
class MaintenanceWindowAdmin(_SuppressionAdmin):
    list_display = (*_SuppressionAdmin.list_display, "weekly", "zone")


@admin.register(Channel)
class ChannelAdmin(ReadOnlyAdmin):
    """Notification channels. Their settings contain secrets and are not shown."""

    list_display = ("name", "kind", "enabled", "created")
    list_filter = ("kind", "enabled")
    exclude = ("settings",)


@admin.register(AllowedAddress)
class AllowedAddressAdmin(admin.ModelAdmin):
    """The private addresses that channels may use. The audit log records each addition and deletion."""

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Deny edits, whose audit events would not name the address that is no longer allowed."""
        return False

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        """Save the address, and retry the notifications that its refusal may have held back."""
        super().save_model(request, obj, form, change)
        for channel in Channel.objects.filter(failing_since__isnull=False):
            sender.retry_waiting_notifications(channel)


@admin.register(Route)
class RouteAdmin(ReadOnlyAdmin):
    list_display = ("channel", "min_severity", "labels", "after", "send_resolved", "enabled", "position")
    list_select_related = ("channel",)


class DeliveryInline(ReadOnly, admin.TabularInline):
    model = Delivery
    fields = ("at", "ok", "detail", "seconds")


@admin.register(Notification)
class NotificationAdmin(ReadOnlyAdmin):
    list_display = ("created", "channel", "state", "attempts", "escalated", "delivered")
    list_filter = ("state", "channel", "created")
    list_select_related = ("channel",)
    exclude = ("lease", "leased_until")
    inlines = (DeliveryInline,)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        is_visible = Q(alert=None) | Q(alert__in=Alert.objects.visible_to(request.user))
        return super().get_queryset(request).filter(is_visible)
