"""Theme, language, time zone and sidebar width. They are stored in cookies, so they apply before sign-in."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from django.conf import settings
from django.contrib import messages
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import reverse
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.translation import gettext as _
from django.views.decorators.http import require_POST

from brokers.framework.live.locale import TIME_ZONE_COOKIE, find_time_zone

CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    "theme": ("auto", "light", "dark"),
    "sidebar": ("wide", "narrow"),
    "clock": ("local", "utc", "zone"),
    "language": tuple(code for code, _name in settings.LANGUAGES),
}
"""The allowed values, default first. The clock value "zone" uses the zone in the time zone cookie."""
MAX_ZONE_NAME_LENGTH: Final = 60
COOKIE_MAX_AGE_S: Final = 365 * 24 * 3600


def get_preference(request: HttpRequest, name: str) -> str:
    """Return the user's value for the preference ``name``, or its default."""
    value = request.COOKIES.get(name, "")
    return value if value in CHOICES[name] else CHOICES[name][0]


@require_POST
def preferences(request: HttpRequest) -> HttpResponse:
    """Store the submitted preferences in cookies, and redirect to the originating page."""
    next_url = request.POST.get("next", "")
    if not url_has_allowed_host_and_scheme(next_url, {request.get_host()}, require_https=request.is_secure()):
        next_url = reverse("home")
    response = HttpResponseRedirect(next_url.partition("#")[0])
    for name, values in CHOICES.items():
        value = request.POST.get(name)
        if value in values:
            _set_cookie(response, settings.LANGUAGE_COOKIE_NAME if name == "language" else name, value)
    if request.POST.get("clock") == "utc":
        _set_cookie(response, TIME_ZONE_COOKIE, "UTC")
    elif request.POST.get("clock") == "local":
        response.delete_cookie(TIME_ZONE_COOKIE, samesite="Lax")
    elif "zone" in request.POST:
        _choose_zone(request, response, request.POST["zone"].strip()[:MAX_ZONE_NAME_LENGTH])
    return response


def _choose_zone(request: HttpRequest, response: HttpResponse, name: str) -> None:
    zone = find_time_zone(name)
    if zone is None:
        # Unread messages overflow into the session, which would let anonymous requests create sessions.
        if request.user.is_authenticated:
            messages.warning(request, _("Unknown time zone %s. Select one from the list.") % name)
        return
    _set_cookie(response, TIME_ZONE_COOKIE, quote(zone, safe=""))  # the same encoding as in the page's script
    _set_cookie(response, "clock", "zone")


def _set_cookie(response: HttpResponse, name: str, value: str) -> None:
    # Not HttpOnly: the page's script reads and sets these cookies, and they contain no secrets.
    response.set_cookie(
        name, value, max_age=COOKIE_MAX_AGE_S, samesite="Lax", secure=settings.SESSION_COOKIE_SECURE
    )
