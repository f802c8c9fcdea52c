"""The ASGI application that serves the endpoints of RabbitMQ's Prometheus plugin for one node."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from starlette.concurrency import run_in_threadpool
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.prometheus.exposition import Exposition
from brokers.embedded.http_api.prometheus.scrape import NodeExporter

_ALLOW: Final = {"allow": "HEAD, GET, OPTIONS"}
_GZIP_LEVEL: Final = 1
"""The fastest level, because the text is repetitive and compression runs on the event loop."""


class MetricsApp:
    """Serves the metrics of the gateway's node. Like RabbitMQ's plugin, it requires no authentication.

    With ``is_per_object``, ``/metrics`` has the content of ``/metrics/per-object``.
    """

    def __init__(self, gateway: Gateway, *, is_per_object: bool = False) -> None:
        self._is_per_object = is_per_object
        self._gateway = gateway
        self._app = GZipMiddleware(self._serve, compresslevel=_GZIP_LEVEL)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._app(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await run_in_threadpool(self._respond, Request(scope))
        await response(scope, receive, send)

    def _respond(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            status = HTTPStatus.OK if request.method == "OPTIONS" else HTTPStatus.METHOD_NOT_ALLOWED
            return Response(None, status, _ALLOW)
        exposition, query = Exposition(), request.query_params
        try:
            match request.scope["path"].removesuffix("/"):
                case "/metrics" if not self._is_per_object:
                    NodeExporter(exposition, self._gateway).add_aggregated()
                case "/metrics" | "/metrics/per-object":
                    NodeExporter(exposition, self._gateway).add_per_object()
                case "/metrics/detailed":
                    exporter = NodeExporter(exposition, self._gateway, query.getlist("vhost"))
                    exporter.add_detailed(set(query.getlist("family")))
                case _:
                    return PlainTextResponse(
                        "Unknown path. Use /metrics, /metrics/per-object or /metrics/detailed.\n",
                        HTTPStatus.NOT_FOUND,
                    )
        except ControlError as error:
            # The scrape must fail, so that Prometheus sets "up" to 0 for a node that is down.
            return PlainTextResponse(
                f"Cannot read the metrics of {self._gateway.node}: {error.text}\n",
                HTTPStatus.SERVICE_UNAVAILABLE,
            )
        # RabbitMQ serves the classic text format regardless of the Accept header.
        body, content_type = exposition.encode("text/plain")
        return Response(body, headers={"content-type": content_type})
