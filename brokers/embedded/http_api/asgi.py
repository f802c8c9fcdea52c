"""The ASGI application: authenticates a request, reads its body, and runs its handler in a thread."""

from __future__ import annotations

import gzip
import json
import logging
import re
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Final

from anyio import CapacityLimiter, to_thread
from starlette import requests, responses
from starlette.types import Receive, Scope, Send

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.http_api import dispatch
from brokers.embedded.http_api.console.proxy import ConsoleProxy
from brokers.embedded.http_api.errors import ApiError, bad_request, from_control_error, not_found
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.login_queue import LoginQueue
from brokers.embedded.http_api.messages import HttpRequest, Request, Response
from brokers.environment import DEFAULT_MAX_BODY_BYTES

ON_AUTHENTICATED: Final = "on_authenticated"
"""The key in the ASGI ``state`` of an optional function that is called when a request has been authenticated."""
MAX_HANDLER_THREADS: Final = 32
MIN_GZIP_BYTES: Final = 1024
CONSOLE_API_PATHS: Final = ("/api/v1/", "/api/docs/")
"""The console's REST API and its documentation. RabbitMQ's API has no such paths."""

_ACCEPTS_GZIP: Final = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)

_log = logging.getLogger(__name__)


class ManagementApp:
    """Serves the management API of one node below ``path_prefix``, and the console at other paths."""

    def __init__(
        self,
        cluster: Gateway,
        path_prefix: str = "",
        max_body_bytes: int = DEFAULT_MAX_BODY_BYTES,
        console: ConsoleProxy | None = None,
    ) -> None:
        self._cluster = cluster
        self._path_prefix = path_prefix
        self._max_body_bytes = max_body_bytes
        self._console = console or ConsoleProxy()
        self._logins = LoginQueue()
        self._threads = CapacityLimiter(MAX_HANDLER_THREADS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        incoming = requests.Request(scope, receive)
        http = _read_head(incoming)
        try:
            if self._is_for_console(http.path):
                await self._console.serve(scope, receive, send, self._path_prefix)
                return
            response = await self._respond(http, incoming)
        except requests.ClientDisconnect:
            return
        except ControlError as error:
            response = self._encode_error(from_control_error(error), http)
        except ApiError as error:
            response = self._encode_error(error, http)
        except Exception:
            _log.exception("%s %.200s failed with an unexpected exception", http.method, http.path)
            reason = "The request failed unexpectedly; see the log of http-api"
            failure = ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "internal_server_error", reason)
            response = self._encode_error(failure, http)
        await response(scope, receive, send)

    def _is_for_console(self, path: str) -> bool:
        is_api = path.startswith(("/api/", f"{self._path_prefix}/api/"))
        return not is_api or f"{path}/".startswith(CONSOLE_API_PATHS)

    async def _respond(self, http: HttpRequest, incoming: requests.Request) -> responses.Response:
        if not http.path.startswith(f"{self._path_prefix}/api/"):
            raise not_found()
        http = replace(http, path=http.path.removeprefix(self._path_prefix))
        call = dispatch.resolve(http)
        if isinstance(call, Response):
            return _encode(call, http)
        log_in = partial(dispatch.authenticate, http, self._cluster, call)
        user = await self._logins.run(http.host, call.user, log_in)
        if on_authenticated := incoming.scope.get("state", {}).get(ON_AUTHENTICATED):
            on_authenticated()
        # The server stops reading while the body is not consumed, so only authorized users can occupy memory.
        request = Request(replace(http, body=await self._read_body(incoming)), user, self._cluster)
        return await to_thread.run_sync(
            lambda: _encode(dispatch.run(request, call), http), limiter=self._threads
        )

    async def _read_body(self, request: requests.Request) -> bytes:
        too_large = bad_request(f"Exceeded HTTP request body size limit of {self._max_body_bytes} bytes")
        if int(request.headers.get("content-length", 0)) > self._max_body_bytes:
            raise too_large
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > self._max_body_bytes:
                raise too_large
        return bytes(body)

    def _encode_error(self, error: ApiError, http: HttpRequest) -> responses.Response:
        document = {"error": error.error, "reason": error.reason}
        is_health_check = http.path.startswith(f"{self._path_prefix}/api/health/")
        if is_health_check and error.status == HTTPStatus.SERVICE_UNAVAILABLE:
            document["status"] = "failed"
        return _encode(Response(document, error.status), http)


def _read_head(request: requests.Request) -> HttpRequest:
    host, port = request.scope["client"]
    path = request.scope["raw_path"].decode("utf-8", "replace")
    return HttpRequest(
        request.method, path, dict(request.query_params), dict(request.headers), b"", host, port
    )


def _encode(response: Response, request: HttpRequest) -> responses.Response:
    headers = {"cache-control": "no-cache", "x-content-type-options": "nosniff", **response.headers}
    if response.document is None or response.status == HTTPStatus.NO_CONTENT:
        return responses.Response(None, response.status, headers)
    body = json.dumps(response.document, separators=(",", ":")).encode()
    headers["vary"] = "accept-encoding"
    if len(body) >= MIN_GZIP_BYTES and _ACCEPTS_GZIP.search(request.headers.get("accept-encoding", "")):
        # The fastest level leaves the most CPU time to the nodes, and listings are very repetitive.
        body = gzip.compress(body, compresslevel=1)
        headers["content-encoding"] = "gzip"
    return responses.Response(body, response.status, headers, "application/json")
