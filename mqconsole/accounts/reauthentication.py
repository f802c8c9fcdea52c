"""Step-up authentication: ask for the password again before irreversible actions (OWASP ASVS 5.0, 7.5.3).

The session stores the time of the last sign-in or re-authentication, which is valid for ``MQ_PROOF_SECONDS``.
``StepUpMiddleware`` adds ``step_up`` to every request (see ``StepUpMixin``), and templates get
``needs_reauthentication``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from django.conf import settings
from django.contrib.auth import authenticate
from django.dispatch import Signal
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import render
from django.utils.translation import gettext as _

PASSWORD_FIELD: Final = "reauthentication_password"  # noqa: S105 - the name of a form field
AUTHENTICATED_AT_KEY: Final = "authenticated_at"
"""The session key for the Unix time of the last authentication."""
MAX_PASSWORD_LENGTH: Final = 4096
"""The max length of a password. Longer ones are rejected, because they only cost hashing time."""

reauthenticated = Signal()
"""Sent when a user has re-authenticated. Argument: ``request``."""


def mark_authenticated(request: HttpRequest, at: int | None = None) -> None:
    """Record that the session's user authenticated at the Unix time ``at``, by default now."""
    request.session[AUTHENTICATED_AT_KEY] = int(time.time()) if at is None else at


def is_recently_authenticated(request: HttpRequest) -> bool:
    """Return whether the last authentication is within ``MQ_PROOF_SECONDS`` and not in the future."""
    at = request.session.get(AUTHENTICATED_AT_KEY)
    return isinstance(at, int) and 0 <= time.time() - at < settings.MQ_PROOF_SECONDS


def check_password(request: HttpRequest, password: str) -> bool:
    """Check the current user's password. Success re-authenticates, and failure counts as a failed sign-in."""
    user = request.user
    if not password or len(password) > MAX_PASSWORD_LENGTH:
        return False
    authenticated_user = authenticate(request, username=user.get_username(), password=password)
    if authenticated_user is None or authenticated_user.pk != user.pk:
        return False
    mark_authenticated(request)
    reauthenticated.send(sender=check_password, request=request)
    return True


def require_reauthentication(request: HttpRequest) -> HttpResponse | None:
    """Return None if the user authenticated recently or the form has the password, and otherwise the prompt.

    With htmx, the prompt opens above the form, and the browser repeats its request with the password. Otherwise
    the prompt contains the submitted form, except for password fields, which are never sent back to the browser.
    """
    if is_recently_authenticated(request):
        return None
    password = request.POST.get(PASSWORD_FIELD)
    if password is not None and check_password(request, password):
        return None
    return render_prompt(request, has_failed=bool(password))


def render_prompt(request: HttpRequest, *, has_failed: bool = False) -> HttpResponse:
    """Render the page or dialog that asks for the password and resubmits the form."""
    preserved_fields = [
        (name, value)
        for name, values in request.POST.lists()
        for value in values
        if name != "csrfmiddlewaretoken" and "password" not in name
    ]
    context = {
        "url": request.get_full_path(),
        "preserved_fields": preserved_fields,
        "error_message": _("The password is incorrect, or there were too many attempts.")
        if has_failed
        else "",
        "minutes": max(1, settings.MQ_PROOF_SECONDS // 60),
    }
    in_dialog = bool(getattr(request, "htmx", False))
    template = (
        "accounts/reauthentication/_dialog.html" if in_dialog else "accounts/reauthentication/page.html"
    )
    response = render(request, template, context, status=409)
    if in_dialog:
        response["HX-Retarget"] = "#sign-in"
        response["HX-Reselect"] = "form"
        response["HX-Reswap"] = "innerHTML"
    return response


def context(request: HttpRequest) -> dict[str, Any]:
    """Provide ``needs_reauthentication``, which tells dialogs of destructive operations to ask for the password."""

    def needs_reauthentication() -> bool:
        return hasattr(request, "session") and not is_recently_authenticated(request)

    return {"needs_reauthentication": needs_reauthentication}


class StepUpMiddleware:
    """Add ``request.step_up()``, which returns a password prompt if the user must re-authenticate, or else None."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        cast(Any, request).step_up = partial(require_reauthentication, request)
        return self.get_response(request)
