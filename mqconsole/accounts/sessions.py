"""The session engine: Django's database sessions, with a short lifetime until a user has signed in."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from django.contrib.auth import SESSION_KEY
from django.contrib.sessions.backends import db
from django.utils import timezone

ANONYMOUS_LIFETIME: Final = timedelta(minutes=15)
"""The session lifetime before sign-in: enough for single sign-on, a second factor or a password reset."""


class SessionStore(db.SessionStore):
    """Database sessions that expire early unless a user has signed in.

    Django signs session data with the class name, so renaming this class ends all sessions.
    """

    def create_model_instance(self, data: dict[str, Any]) -> Any:
        row = super().create_model_instance(data)
        if SESSION_KEY not in data:
            row.expire_date = min(row.expire_date, timezone.now() + ANONYMOUS_LIFETIME)
        return row
