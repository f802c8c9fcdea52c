"""Shares the web process's threads, buffers and WebSockets fairly among its clients (docs/guides/sign-in.md).

Usage is counted per *owner*: the user of a session or an API token, or else the client's network. The owner grants
no access. Django authenticates a request when it runs, which is after its body has arrived and after any wait here.
"""

from __future__ import annotations

import logging
import time
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from io import BytesIO
from typing import Any, Final

from channels.db import database_sync_to_async
from django.conf import settings
from django.contrib.auth import SESSION_KEY
from django.core.handlers.asgi import ASGIRequest
from django.db import Error
from django.http import HttpRequest

from brokers.system.network.fair_budget import BudgetExceeded, FairBudget, FairSemaphore
from monitoring.websockets.middleware import Application
from mqconsole.accounts.client_ip import client_network
from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.sessions import SessionStore

logger = logging.getLogger(__name__)

Owner = int | str
"""Identifies whose budget a request uses: the ID of a user, or a client network."""

BUSY_MESSAGE: Final = "Too many of your requests are in progress. Retry when they have finished.\n"
MAX_UNCOUNTED_BYTES: Final = 64 << 10
"""A request or response body up to this size is limited only by the number of connections."""
MAX_CACHED_OWNERS: Final = 2048
OWNER_TTL_S: Final = 60
"""The time for which a revoked session or token still uses its user's share."""


class Slots:
    """Separate concurrency limits for users and for anonymous clients, so that these cannot block users."""

    def __init__(self, users: int, anonymous: int, max_tasks: int) -> None:
        self._users = FairSemaphore(users, max_tasks)
        self._anonymous = FairSemaphore(anonymous, max_tasks)

    def slot(self, owner: Owner) -> AbstractAsyncContextManager[None]:
        return (self._users if isinstance(owner, int) else self._anonymous).slot(owner)


# One owner gets at most half of each number.
_pages: Final = Slots(users=24, anonymous=8, max_tasks=1024)
_scrapes: Final = Slots(users=4, anonymous=4, max_tasks=128)
_probes: Final = Slots(users=2, anonymous=8, max_tasks=1024)
_lookups: Final = Slots(users=4, anonymous=4, max_tasks=1024)
_handshakes: Final = Slots(users=8, anonymous=2, max_tasks=1024)
_sockets: Final = FairBudget(1024)
_anonymous_sockets: Final = FairBudget(256)
_user_bytes: Final = FairBudget(192 << 20)
_anonymous_bytes: Final = FairBudget(64 << 20)

_owners: Final[dict[str, tuple[int | None, float]]] = {}
"""The user ID and the expiry time, by the hash of a request's credentials."""
_unknown_owners: Final[dict[str, tuple[int | None, float]]] = {}
"""Like ``_owners``, for credentials without a user. It is separate so that forged ones evict no user."""


def threads_for(path: str) -> Slots:
    """Return the semaphore that limits threads for ``path``. Slow pages must not block health checks or scrapes."""
    if path in ("/healthz", "/readyz"):
        return _probes
    return _scrapes if path.startswith("/metrics") else _pages


def buffers_for(owner: Owner) -> FairBudget:
    """Return the byte budget for ``owner``'s HTTP bodies. Anonymous clients can be many, so theirs is separate."""
    return _user_bytes if isinstance(owner, int) else _anonymous_bytes


async def owner_of(request: HttpRequest) -> Owner:
    """Return the user ID, or else the client network, whose budget ``request`` uses. Raises ``BudgetExceeded``."""
    token = request.headers.get("Authorization", "").partition(" ")[2].strip()
    session = request.COOKIES.get(settings.SESSION_COOKIE_NAME, "")
    key = ApiToken.hash_key(ascii((token, session)))
    user_id, expiry = _owners.get(key) or _unknown_owners.get(key, (None, 0.0))
    if (token or session) and expiry < time.monotonic():
        async with _lookups.slot(client_network(request) if user_id is None else user_id):
            user_id = await database_sync_to_async(_find_user)(token, session)
        _owners.pop(key, None)
        cache = _unknown_owners if user_id is None else _owners
        cache[key] = user_id, time.monotonic() + OWNER_TTL_S
        if len(cache) > MAX_CACHED_OWNERS:
            del cache[next(iter(cache))]
    return client_network(request) if user_id is None else user_id


def _find_user(token_key: str, session_key: str) -> int | None:
    try:
        token = ApiToken.objects.filter(digest=ApiToken.hash_key(token_key)).first() if token_key else None
        if token is not None and token.state == "valid":
            return token.owner_id
        user_id = SessionStore(session_key).get(SESSION_KEY) if session_key.isalnum() else None
    except Error as error:
        logger.warning("cannot look up the user of a request, so it is counted for its address: %s", error)
        return None
    return None if user_id is None else int(user_id)


class SocketBudgetMiddleware:
    """Limits the open WebSockets of each user or anonymous network, and lets them take turns in connecting."""

    def __init__(self, application: Application) -> None:
        self.application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        has_connected = False

        async def receive_after_handshake() -> Any:
            nonlocal has_connected
            if (
                has_connected
            ):  # A consumer asks for its second event after it has handled "websocket.connect".
                await handshake.aclose()
            has_connected = True
            return await receive()

        async with AsyncExitStack() as socket, AsyncExitStack() as handshake:
            try:
                owner = await owner_of(ASGIRequest({**scope, "method": "GET"}, BytesIO()))
                budget = _sockets if isinstance(owner, int) else _anonymous_sockets
                budget.acquire(owner)
                socket.callback(budget.release, owner)
                await handshake.enter_async_context(_handshakes.slot(owner))
            except BudgetExceeded:
                await send({"type": "websocket.close"})  # The browser retries with a backoff.
                return
            await self.application(scope, receive_after_handshake, send)
