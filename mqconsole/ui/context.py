"""The layout context that base.html needs, and the user's time zone."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.utils import timezone
from django.utils.deprecation import MiddlewareMixin
from django.utils.functional import SimpleLazyObject

from brokers.adapters.embedded.logins import RemoteGuestCheck
from brokers.framework.live.locale import time_zone_from_cookies
from brokers.framework.permissions.authorization import VIEW
from brokers.models import Cluster
from mqconsole.ui import preferences

_remote_guest = RemoteGuestCheck()


def layout(request: HttpRequest) -> dict[str, Any]:
    """Provide ``layout``: the preferences, the languages and the clusters for the cluster switcher."""
    return {
        "layout": {
            "theme": preferences.get_preference(request, "theme"),
            "sidebar": preferences.get_preference(request, "sidebar"),
            "clock": preferences.get_preference(request, "clock"),
            "languages": settings.LANGUAGES,
            "current_url": request.get_full_path(),
            "uplot": settings.HAS_UPLOT,
            "allows_remote_guest": lambda: _remote_guest.is_allowed(settings.MQ_HOME),
            # Lazy, so that it is queried only when the layout renders the cluster switcher.
            "clusters": SimpleLazyObject(
                lambda: Cluster.objects.order_by("name").accessible_to(request.user, VIEW)
            ),
        }
    }


class TimeZoneMiddleware(MiddlewareMixin):
    """Activate the time zone that the user's cookie names."""

    def process_request(self, request: HttpRequest) -> None:
        timezone.activate(time_zone_from_cookies(request.COOKIES))
