"""The WebSocket consumer: each browser page subscribes with its URL and receives its updates."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs
from weakref import WeakKeyDictionary

from channels.db import database_sync_to_async
from channels.generic.websocket import AsyncWebsocketConsumer
from django.core.exceptions import PermissionDenied
from django.http import Http404

from brokers.framework.live.locale import Locale, locale_for_user
from brokers.framework.live.page import Page
from brokers.framework.ui.base import resolve_live_page
from brokers.models import Masking
from monitoring.broadcast import FEED, PERMISSIONS, broadcaster
from monitoring.websockets.guard import SIGNED_OUT, SocketAuthorization, guard, permission_fingerprints
from monitoring.websockets.hub import Subscription, View, hub

logger = logging.getLogger(__name__)

FORBIDDEN: Final = 4403
NOT_FOUND: Final = 4404
"""Close codes (the HTTP status plus 4000) after which the browser does not reconnect, as with ``SIGNED_OUT``."""
MAX_URL_LENGTH: Final = 4000
Callback = Callable[[], None]

SendFactory = Callable[[], Coroutine[Any, Any, None]]
"""Called in the event loop. A coroutine created earlier would never be awaited if the loop closed first."""


async def _send_ignoring_disconnect(send_factory: SendFactory) -> None:
    try:
        await send_factory()
    except Exception:
        # Each ASGI server raises a different error if the browser has just left. The consumer ends next.
        logger.debug("Cannot send a live update: the client has disconnected", exc_info=True)


class CallbackQueue:
    """Runs callbacks from any thread in the event loop, in FIFO order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: deque[Callback] = deque()
        self._is_scheduled = False

    def put(self, callback: Callback) -> None:
        """Schedule ``callback`` to run in the event loop."""
        self._callbacks.append(callback)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon_threadsafe(self._run_callbacks)

    def _run_callbacks(self) -> None:
        # Reset the flag first, so that a callback added from now on wakes the loop again.
        self._is_scheduled = False
        while self._callbacks:
            self._callbacks.popleft()()


_callback_queues: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, CallbackQueue]] = WeakKeyDictionary()


def callback_queue_of(loop: asyncio.AbstractEventLoop) -> CallbackQueue:
    """Return the callback queue of ``loop``. Call this from within that loop."""
    queue = _callback_queues.get(loop)
    if queue is None:
        queue = _callback_queues[loop] = CallbackQueue(loop)
    return queue


class LiveConsumer(AsyncWebsocketConsumer):
    """Authorizes a WebSocket for the page in its query string and sends it that page's updates.

    The query has the form ``?view=/clusters/.../&language=en``. The browser acknowledges each message with
    one byte after displaying it. After a pause, it sends "resync" to receive the whole page again.
    """

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve one WebSocket, and then release what it has registered.

        Channels does not call ``disconnect`` after an error, or if Daphne cancels a consumer that ends too slowly.
        """
        with ExitStack() as self._cleanup:
            await super().__call__(scope, receive, send)

    async def connect(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._callback_queue = callback_queue_of(self._loop)
        self._view: tuple[View, Subscription] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        # Accept first: to the browser, a rejected handshake looks like a server outage, so it would retry.
        await self.accept()
        user = self.scope["user"]
        if not user.is_authenticated:
            await self.close(SIGNED_OUT)
            return
        try:
            page, authorization = await self._authorize(user)
        except PermissionDenied:
            await self.close(FORBIDDEN)
            return
        except Http404:
            await self.close(NOT_FOUND)
            return
        broadcaster.receivers = {FEED: hub.refresh_feed, PERMISSIONS: guard.recheck}
        broadcaster.start()
        guard.register(authorization)
        self._cleanup.callback(guard.unregister, authorization)
        self._view = hub.subscribe(page, self._deliver, self._locale())
        self._cleanup.callback(hub.unsubscribe, *self._view)

    def _locale(self) -> Locale:
        """Return the language from the query and the time zone from the cookie that the page sets."""
        language = parse_qs(self.scope["query_string"].decode("latin1")).get("language", [""])[0]
        return locale_for_user(language, self.scope.get("cookies", {}))

    async def dispatch(self, message: dict[str, Any]) -> None:
        """Handle the browser's acknowledgments directly, bypassing the base class.

        The base class cleans up database connections in another thread for every message, which is wasteful
        for hundreds of acknowledgments per second.
        """
        if message["type"] == "websocket.receive":
            await self.receive(message.get("text"))
        else:
            await super().dispatch(message)

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        if self._view is not None:
            (hub.resynchronize if text_data == "resync" else hub.acknowledge)(self._view[1])

    @database_sync_to_async
    def _authorize(self, user: Any) -> tuple[Page, SocketAuthorization]:
        url = parse_qs(self.scope["query_string"].decode("latin1")).get("view", [""])[0]
        if not url.startswith("/") or len(url) > MAX_URL_LENGTH:
            raise Http404("no page at this URL")
        masking = Masking.load()  # before the page loads its rules, so that no change is missed
        page = resolve_live_page(url, user)
        fingerprint = permission_fingerprints({user.pk}).get(user.pk)
        # The guard compares with ``fingerprint``, so it would miss a revocation since the session was
        # checked.
        if fingerprint is None or not user.has_current_credentials():
            raise PermissionDenied
        return page, SocketAuthorization(
            user.pk, self.scope["session"].session_key or "", fingerprint, self._revoke, masking
        )

    # The hub and the guard call these in their own threads.

    def _deliver(self, html: str) -> None:
        self._callback_queue.put(partial(self._start, partial(self.send, text_data=html)))

    def _revoke(self, code: int) -> None:
        self._callback_queue.put(partial(self._start, partial(self.close, code)))

    def _start(self, send_factory: SendFactory) -> None:
        task = self._loop.create_task(_send_ignoring_disconnect(send_factory))
        self._tasks.add(task)  # the loop itself keeps only a weak reference
        task.add_done_callback(self._tasks.discard)
