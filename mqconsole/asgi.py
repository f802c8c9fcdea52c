"""The ASGI application: pages over HTTP, and live updates over WebSockets."""

import asyncio
import os
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

import django
from asgiref.sync import sync_to_async
from channels.auth import AuthMiddlewareStack
from channels.routing import ProtocolTypeRouter, URLRouter
from channels.security.websocket import WebsocketDenier
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.urls import path, re_path

from brokers.system.network.fair_budget import BudgetExceeded
from mqconsole.proxied_requests import allow_underscores_in_host_names

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
django.setup(set_prefix=False)  # the imports below load models

from monitoring.websockets.consumers import LiveConsumer  # noqa: E402  models can't be imported before the line above
from monitoring.websockets.middleware import SameOriginMiddleware, StartWatchersMiddleware  # noqa: E402  imports models
from mqconsole import web_budgets  # noqa: E402  imports models
from mqconsole.accounts.mfa import SecondFactorWebSocketMiddleware  # noqa: E402  imports models
from mqconsole.path_prefix import PathPrefixMiddleware  # noqa: E402  imports models

DOWNLOAD_COST_BYTES: Final = 8 << 20
"""The budget that a streaming response uses for its current chunk, its thread and its database connection."""
_owner: Final[ContextVar[web_budgets.Owner]] = ContextVar("owner", default="")

allow_underscores_in_host_names()

# The event loop releases the GIL on each socket write, and gets it back from a rendering thread only after
# the switch interval. With the default of 5 ms, updating 200 browsers takes a second.
sys.setswitchinterval(0.0005)

# Daphne imports the application before it starts its server, so the limits apply to every Daphne command line.
if "daphne.server" in sys.modules:
    from mqconsole import http_limits

    http_limits.install()


class RequestHandler(ASGIHandler):
    """Handle each request in a single thread call, since all middleware and views are synchronous.

    Django's handler returns to the event loop between them, and each switch waits for the GIL and a CPU core.
    On a busy machine that is a third of the time of a small response.
    """

    def load_middleware(self, is_async: bool = False) -> None:
        super().load_middleware(is_async=False)

    async def get_response_async(self, request: HttpRequest) -> HttpResponseBase:
        """Run the request within its client's share of threads. Django cancels this if the client disconnects."""
        try:
            _owner.set(await web_budgets.owner_of(request))
            async with web_budgets.threads_for(request.path_info).slot(_owner.get()):
                try:
                    return await sync_to_async(self.get_response)(request)
                except asyncio.CancelledError:
                    await _wait_for_thread()
                    raise
        except BudgetExceeded:
            return _busy_response()

    async def send_response(self, response: HttpResponseBase, send: Any) -> None:
        """Send a response. A large one counts against the client's memory budget until the client has read it."""
        size = len(response.content) if isinstance(response, HttpResponse) else DOWNLOAD_COST_BYTES
        owner = _owner.get()
        budget = web_budgets.buffers_for(_owner.get())
        # The upper bound lets a single response of any size through.
        cost = 0 if size <= web_budgets.MAX_UNCOUNTED_BYTES else min(size, budget.capacity // 4)
        if cost > budget.available(owner):
            response = _busy_response()
            cost = 0
        budget.acquire(owner, cost)
        try:
            await super().send_response(response, send)
        finally:
            budget.release(owner, cost)


async def _wait_for_thread() -> None:
    """Wait until this request's thread is idle. A view cannot be interrupted, so it must keep its slot."""
    idle = asyncio.ensure_future(sync_to_async(lambda: None)())
    while not idle.done():
        with suppress(
            asyncio.CancelledError
        ):  # Daphne cancels again after ten seconds. The caller re-raises.
            await asyncio.shield(idle)


def _busy_response() -> HttpResponse:
    return HttpResponse(web_budgets.BUSY_MESSAGE, "text/plain", 429, headers={"Retry-After": "1"})


# Without the last route, an unknown path would write a traceback to the log.
_SOCKETS = [path("live/", LiveConsumer.as_asgi()), re_path("", WebsocketDenier.as_asgi())]

_router = ProtocolTypeRouter(
    {
        "http": RequestHandler(),
        "websocket": SameOriginMiddleware(
            web_budgets.SocketBudgetMiddleware(
                AuthMiddlewareStack(SecondFactorWebSocketMiddleware(URLRouter(_SOCKETS)))
            )
        ),
    }
)
application = StartWatchersMiddleware(PathPrefixMiddleware(_router))
