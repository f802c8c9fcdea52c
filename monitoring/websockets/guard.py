"""Closes WebSockets when their user signs out, is disabled or has a role change.

A socket is authorized when it opens. The guard then periodically compares the session and permissions of all
sockets in the process with the database.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Final

from django.contrib.auth import get_user_model
from django.contrib.auth.models import Permission
from django.contrib.sessions.models import Session
from django.db import close_old_connections
from django.utils import timezone

from brokers.models import Masking

logger = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 2.0
SIGNED_OUT: Final = 4401
"""The close code for revoked access. The browser shows a notice and does not reconnect."""
CHECK_FAILED: Final = 4503
"""The close code for access that cannot be checked right now. The browser reconnects.

The standard code is 1013, but the web server does not let applications send it.
"""


@dataclass(eq=False, slots=True)
class SocketAuthorization:
    """The session and permissions on which a socket's access is based.

    ``revoke`` is called once with the close code, in the guard's thread, and must not block.
    """

    user: int
    session: str
    fingerprint: Hashable
    revoke: Callable[[int], None]
    masking: Masking = field(default_factory=Masking)
    """All masking rules at the time of the authorization."""


def permission_fingerprints(user_ids: set[int]) -> dict[int, Hashable]:
    """Return a fingerprint of each active user's credentials and permissions, by user ID.

    Any change to it closes the user's sockets.
    """
    active_users = get_user_model().objects.with_grant().filter(pk__in=user_ids, is_active=True)
    prefetched = active_users.prefetch_related("user_permissions", "groups__permissions", "groups__limit")
    return {
        user.pk: (
            user.password,
            user.session_salt,
            user.is_superuser,
            _permission_ids(user.user_permissions.all()),
            frozenset(
                (group.pk, _permission_ids(group.permissions.all()), str(getattr(group, "limit", "")))
                for group in user.groups.all()
            ),
        )
        for user in prefetched
        if user.is_confirmed
    }


def _permission_ids(rows: Iterable[Permission]) -> frozenset[int]:
    return frozenset(row.pk for row in rows)


class SocketGuard:
    """Checks the authorization of all open sockets in this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._authorizations: set[SocketAuthorization] = set()
        self._thread: threading.Thread | None = None

    def register(self, authorization: SocketAuthorization) -> None:
        """Start checking a WebSocket's session and permissions periodically."""
        with self._lock:
            self._authorizations.add(authorization)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="socket guard", daemon=True)
                self._thread.start()

    def unregister(self, authorization: SocketAuthorization) -> None:
        """Stop checking a closed socket."""
        with self._lock:
            self._authorizations.discard(authorization)

    def recheck(self) -> None:
        """Trigger an immediate check, after a sign-out or a permission change."""
        self._wake.set()

    def check_all(self) -> None:
        """Revoke each authorization whose session has ended or whose permissions have changed."""
        with self._lock:
            authorizations = tuple(self._authorizations)
        if not authorizations:
            return
        close_old_connections()
        sessions = set(
            Session.objects.filter(
                pk__in={authorization.session for authorization in authorizations},
                expire_date__gt=timezone.now(),
            ).values_list("pk", flat=True)
        )
        fingerprints = permission_fingerprints({authorization.user for authorization in authorizations})
        masking = Masking.load()
        for authorization in authorizations:
            if (
                authorization.session not in sessions
                or fingerprints.get(authorization.user) != authorization.fingerprint
            ):
                self._revoke(authorization, SIGNED_OUT)
            elif authorization.masking != masking:
                self._revoke(authorization, CHECK_FAILED)  # The browser reconnects, and gets the new rules.

    def _revoke(self, authorization: SocketAuthorization, code: int) -> None:
        with self._lock:
            if authorization not in self._authorizations:
                return
            self._authorizations.discard(authorization)
        authorization.revoke(code)

    def _run(self) -> None:
        while True:
            self._wake.wait(CHECK_INTERVAL_S)
            self._wake.clear()
            try:
                self.check_all()
            except Exception:
                # Fail closed. Browsers reconnect, and are authorized again when the database is back.
                logger.exception("Cannot check WebSocket authorizations; closing all sockets")
                with self._lock:
                    authorizations = tuple(self._authorizations)
                for authorization in authorizations:
                    self._revoke(authorization, CHECK_FAILED)
            time.sleep(0.2)


guard = SocketGuard()
