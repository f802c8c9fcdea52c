"""The living style guide, which shows every UI component in all its states."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.conf import settings
from django.contrib.auth.mixins import PermissionRequiredMixin
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone
from django.views import View

from brokers.framework.live.table import TablePage
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui import client_snippets
from brokers.models import Cluster


class StyleguideView(PermissionRequiredMixin, View):
    """Shows all UI components to administrators and, in debug mode, to every user."""

    permission_required = MANAGE

    def has_permission(self) -> bool:
        return settings.DEBUG or super().has_permission()

    def get(self, request: HttpRequest) -> HttpResponse:
        return render(request, "styleguide/page.html", _context())


def _context() -> dict[str, Any]:
    now = timezone.now()
    lines = ["12 messages will be moved from orders to orders.retry.", "Their order is preserved."]
    return {
        "cluster": Cluster.objects.order_by("created").first(),
        "states": [
            "running",
            "leader",
            "follower",
            "learner",
            "electing",
            "paused",
            "planned",
            "down",
            "failed",
        ],
        "tones": ["", "good", "warn", "bad"],
        "tabs": [("Overview", "#", True), ("Messages", "#", False), ("History", "#", False)],
        "samples": client_snippets.publish_snippets(""),
        "plan": {"lines": lines, "warnings": ["3 messages are unacknowledged and will be skipped."]},
        "refused": {
            "refusal": "orders has no leader. It is unavailable until a majority of its replicas is back."
        },
        "headings": [
            {"title": "Queue", "numeric": False, "query": "?sort=-name", "sorted": "ascending"},
            {"title": "Ready", "numeric": True, "query": "?sort=-ready", "sorted": ""},
            {"title": "In", "numeric": True, "query": "?sort=-publish", "sorted": ""},
            {"title": "Last minutes", "numeric": False, "query": "", "sorted": ""},
        ],
        "rows": [("orders", 1234, 52.3, [3, 5, 4, 8, 13, 9, 7]), ("payments", 0, 0.0, [2, 2, 1, 0, 0, 0, 0])],
        "slice": TablePage((), 2, 5, 51, 100, 232, 10_000),
        "columns": [
            {"name": "name", "title": "Queue", "shown": True, "fixed": True},
            {"name": "ready", "title": "Ready", "shown": True, "fixed": False},
            {"name": "size", "title": "Size", "shown": False, "fixed": False},
        ],
        "just": now,
        "earlier": now - timedelta(minutes=7),
        "yesterday": now - timedelta(days=1, hours=3),
    }
