"""Runs the management API's handlers in the console's process, with the authority of the cluster secret."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, cast

from brokers.adapters.compat.administration import Item
from brokers.adapters.compat.rows import Row
from brokers.adapters.embedded.calls import Call
from brokers.adapters.errors import NotFound, RequestRejected
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.messages import HttpRequest, Request, Response, User
from brokers.embedded.http_api.resources import ROUTES
from brokers.embedded.http_api.routing import find_routes
from brokers.text.translatable import gettext as _

_CONSOLE: Final = User(CONSOLE_USER, ("administrator",), frozenset())


class InProcessManagement:
    """Calls the management API's handlers directly in the console's process, without HTTP or a password.

    A failed control call raises the adapter's ``ClusterError``, which handlers do not catch. The console therefore
    gets the node's error class and translated text, not RabbitMQ's wording. Do not use a route whose handler must
    recover from a ``ControlError``.
    """

    def __init__(self, call: Call) -> None:
        self._gateway = _ConsoleGateway(call)

    def get_list(self, *path: str, parse: Callable[[Row], Item]) -> list[Item]:
        return [parse(row) for row in cast("list[Row]", self._request("GET", path).document)]

    def put(self, *path: str, body: Mapping[str, Any]) -> bool:
        return self._request("PUT", path, json.dumps(body).encode()).status == HTTPStatus.CREATED

    def delete(self, *path: str) -> None:
        self._request("DELETE", path)

    def _request(self, method: str, path: tuple[str, ...], body: bytes = b"") -> Response:
        route, variables = find_routes(ROUTES, path)[method]
        request = Request(HttpRequest(method, "", body=body), _CONSOLE, self._gateway)
        try:
            return route.handler(request, **variables)
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                raise NotFound(_("the object does not exist in this cluster")) from error
            raise RequestRejected(error.reason) from error


class _ConsoleGateway(Gateway):
    """Gives management API handlers access to any responding node. Unlike ``Gateway``, it caches no statistics."""

    def __init__(self, call: Call) -> None:
        super().__init__(_no_client, node="")
        self._call = call

    def call(self, command: api.Command[api.Result]) -> api.Result:
        # The console authorizes and audits its own operations, so the node must not treat them as a user's.
        command.actor = None
        return self._call(command)


def _no_client() -> ControlClient:
    raise RuntimeError("the console has its own cluster state; do not use a route that needs the API's cache")
