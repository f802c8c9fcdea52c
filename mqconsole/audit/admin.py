"""The read-only audit log in the Django admin."""

from __future__ import annotations

from django.contrib import admin

from brokers.admin import ReadOnlyAdmin
from mqconsole.audit.models import Event


@admin.register(Event)
class AuditAdmin(ReadOnlyAdmin):
    list_display = ("seq", "at", "kind", "actor", "token", "address", "cluster", "subject")
    list_filter = ("kind", "cluster", "at")
    search_fields = ("subject", "actor", "token", "details")
    date_hierarchy = "at"
