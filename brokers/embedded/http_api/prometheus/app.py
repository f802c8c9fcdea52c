"""The ASGI application that serves the endpoints of RabbitMQ's Prometheus plugin for one node."""

from __future__ import annotations

from contextlib import closing
from http import HTTPStatus
from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.login_throttle import source_key
from brokers.embedded.http_api.budget import (
    BUSY_REASON,
    ProcessBudget,
    Reservation,
    client_of,
    compressed_response,
    run_in_thread,
    send_response,
)
from brokers.embedded.http_api.gateway import Gateway, RequestAbandoned, RequestGateway
from brokers.embedded.http_api.prometheus.exposition import Exposition
from brokers.embedded.http_api.prometheus.scrape import NodeExporter
from brokers.system.network.fair_budget import BudgetExceeded

_ALLOW: Final = {"allow": "HEAD, GET, OPTIONS"}


class MetricsApp:
    """Serves the metrics of the gateway's node. Like RabbitMQ's plugin, it requires no authentication.

    With ``is_per_object``, ``/metrics`` has the content of ``/metrics/per-object``.
    """

    def __init__(
        self, gateway: Gateway, budget: ProcessBudget | None = None, *, is_per_object: bool = False
    ) -> None:
        self._is_per_object = is_per_object
        self._gateway = gateway
        self._budget = budget or ProcessBudget()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        client = client_of(scope)
        source = source_key(scope["client"][0])
        gateway = RequestGateway(self._gateway, client.has_left)
        with (
            client.cancel_on_disconnect(),
            closing(Reservation(self._budget.scrape_buffers, source)) as reservation,
        ):
            try:
                async with self._budget.scrapes.slot(source):
                    response = await run_in_thread(client, lambda: self._respond(Request(scope), gateway))
                reservation.resize(len(response.body))
            except RequestAbandoned:
                return
            except BudgetExceeded:
                response = PlainTextResponse(f"{BUSY_REASON}\n", HTTPStatus.TOO_MANY_REQUESTS)
            await send_response(client, response, send)

    def _respond(self, request: Request, gateway: Gateway) -> Response:
        if request.method not in ("GET", "HEAD"):
            status = HTTPStatus.OK if request.method == "OPTIONS" else HTTPStatus.METHOD_NOT_ALLOWED
            return Response(None, status, _ALLOW)
        exposition = Exposition()
        query = request.query_params
        try:
            match request.scope["path"].removesuffix("/"):
                case "/metrics" if not self._is_per_object:
                    NodeExporter(exposition, gateway).add_aggregated()
                case "/metrics" | "/metrics/per-object":
                    NodeExporter(exposition, gateway).add_per_object()
                case "/metrics/detailed":
                    exporter = NodeExporter(exposition, gateway, set(query.getlist("vhost")))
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
        return compressed_response(body, HTTPStatus.OK, {"content-type": content_type}, request.headers)
