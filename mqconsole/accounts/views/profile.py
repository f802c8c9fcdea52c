"""A user's profile page: preferences, second factor, API tokens and active sessions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from django.contrib import messages
from django.contrib.auth import SESSION_KEY, update_session_auth_hash
from django.contrib.auth.signals import user_logged_in
from django.contrib.sessions.models import Session
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils import timezone
from django.utils.crypto import constant_time_compare, salted_hmac
from django.utils.translation import gettext as _
from django.views import View

from brokers.framework.live.locale import time_zone_choices
from mqconsole.accounts.client_ip import client_address
from mqconsole.accounts.models import User

ORIGIN_SESSION_KEY: Final = "origin"
"""The session key for the time, address and user agent of the sign-in."""
MAX_SESSIONS_SCANNED: Final = 2000
"""The number of most recent sessions, of all users, that are searched for a user's own."""
MAX_USER_AGENT_LENGTH: Final = 200


def record_session_client(sender: object, request: HttpRequest, user: Any, **kwargs: Any) -> None:
    """Record the details that let a user tell sessions apart (a receiver of ``user_logged_in``)."""
    if not hasattr(request, "session"):
        return
    request.session[ORIGIN_SESSION_KEY] = {
        "at": timezone.now().timestamp(),
        "address": client_address(request),
        "agent": request.headers.get("User-Agent", "")[:MAX_USER_AGENT_LENGTH],
    }


def connect() -> None:
    """Connect the receiver (once, when the app is ready)."""
    user_logged_in.connect(record_session_client, dispatch_uid="accounts.origin")


@dataclass(frozen=True, slots=True)
class SessionInfo:
    """One of a user's sessions. ``public_id`` identifies it in forms, and cannot be used as a session key."""

    public_id: str
    started_at: datetime | None
    address: str
    agent: str
    expires: datetime
    is_current: bool


def active_sessions(user: User, current_key: str | None) -> Iterator[tuple[Session, SessionInfo]]:
    """Yield the valid sessions of ``user``, newest first. ``current_key`` is the key of the current session."""
    sessions = Session.objects.filter(expire_date__gt=timezone.now()).order_by("-expire_date")[
        :MAX_SESSIONS_SCANNED
    ]
    for session in sessions:
        data = session.get_decoded()
        if data.get(SESSION_KEY) != str(user.pk):
            continue
        if not constant_time_compare(data.get("_auth_user_hash", ""), user.get_session_auth_hash()):
            continue  # invalidated by a password change or a revocation
        origin = data.get(ORIGIN_SESSION_KEY, {})
        at = origin.get("at")
        yield (
            session,
            SessionInfo(
                public_id=salted_hmac("mqconsole.accounts.profile", session.session_key).hexdigest()[:24],
                started_at=None if at is None else datetime.fromtimestamp(at, UTC),
                address=origin.get("address", ""),
                agent=origin.get("agent", ""),
                expires=session.expire_date,
                is_current=session.session_key == current_key,
            ),
        )


class ProfileView(View):
    """GET shows the profile. POST ends one of the user's sessions, or all other sessions."""

    def get(self, request: HttpRequest) -> HttpResponse:
        sessions = [info for _, info in active_sessions(signed_in_user(request), request.session.session_key)]
        return render(request, "accounts/profile.html", {"sessions": sessions, "zones": time_zone_choices()})

    def post(self, request: HttpRequest) -> HttpResponse:
        user = signed_in_user(request)
        if request.POST.get("end") == "others":
            user.revoke_credentials("signed out everywhere else")
            update_session_auth_hash(request, user)
            messages.success(
                request, _("You are signed out everywhere else, and your API tokens are revoked.")
            )
            return redirect("profile")
        for session, info in active_sessions(user, request.session.session_key):
            if info.public_id == request.POST.get("end") and not info.is_current:
                session.delete()
                messages.success(request, _("The session has been ended."))
                break
        else:
            messages.warning(request, _("That session no longer exists."))
        return redirect("profile")


def signed_in_user(request: HttpRequest) -> User:
    """Return the signed-in user. Raises ``TypeError`` for an anonymous request."""
    if not isinstance(request.user, User):
        raise TypeError("the request has no signed-in user")
    return request.user
