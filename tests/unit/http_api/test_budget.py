"""The memory and the work that clients can cause in the HTTP API process."""

from __future__ import annotations

import asyncio
import inspect
import json
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from starlette.types import ASGIApp
from uvicorn.server import ServerState

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.connection_limiter import ConnectionLimiter
from brokers.embedded.http_api import dispatch
from brokers.embedded.http_api.asgi import ManagementApp
from brokers.embedded.http_api.budget import ProcessBudget
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.gateway import RequestAbandoned, RequestGateway
from brokers.embedded.http_api.listing import list_response
from brokers.embedded.http_api.messages import (
    MAX_ITEM_VALUES,
    MAX_JSON_VALUES,
    HttpRequest,
    Request,
    Response,
)
from brokers.embedded.http_api.node_names import NodeNames
from brokers.embedded.http_api.prometheus.app import MetricsApp
from brokers.embedded.http_api.resources import ROUTES
from brokers.embedded.http_api.resources.policies import PolicyBody
from brokers.embedded.http_api.server.connection import HttpConnection, server_config
from brokers.system.network.fair_budget import FairBudget, FairSemaphore
from tests.timeouts import WAIT_TIMEOUT_S

PUBLISH = "POST /api/exchanges/%2F/events/publish"


def answer(command: object) -> object:
    if isinstance(command, api.ListVhosts):
        return [SimpleNamespace(name="other")]
    return api.Login(tags=["management"], vhosts=["/"], fingerprint="", is_current=True, backend="internal")


def head(target: str, user: str = "ada", length: int = 0) -> bytes:
    login = b64encode(f"{user}:secret".encode()).decode()
    headers = f"Host: mq\r\nAuthorization: Basic {login}\r\nContent-Length: {length}\r\nExpect: 100-continue"
    return f"{target} HTTP/1.1\r\n{headers}\r\n\r\n".encode()


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


class Clients(ExitStack):
    """Connections that stay open until ``close``, and read no more than a status line."""

    port: int
    state: ServerState

    async def send(self, request: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.callback(writer.close)
        writer.write(request)
        return reader

    async def status(self, request: bytes) -> int:
        return int((await (await self.send(request)).readline()).split()[1])


@asynccontextmanager
async def serve(app: ASGIApp) -> AsyncIterator[Clients]:
    state = ServerState()
    factory = partial(HttpConnection, server_config(app), state)
    server = await ConnectionLimiter("HTTP", 20, 20).listen(factory, "127.0.0.1", 0)
    async with server, asyncio.timeout(WAIT_TIMEOUT_S):
        with Clients() as clients:
            clients.port = server.sockets[0].getsockname()[1]
            clients.state = state
            yield clients
        await until(lambda: not state.tasks and not state.connections)


def test_bodies_need_authorization_and_a_share_of_the_budget() -> None:
    budget = ProcessBudget()
    size = 18_000_000
    first, second = (ManagementApp(Mock(call=answer, names=NodeNames({})), budget=budget) for _ in range(2))

    async def scenario() -> None:
        async with serve(first) as node1, serve(second) as node2:
            assert await node1.status(head(PUBLISH.replace("%2F", "other"), length=size)) == 401
            assert await node1.status(head("GET /api/whoami", length=size)) == 200
            assert await node1.status(head("PUT /api/queues/%2F/orders", length=size)) == 400
            upload = head(PUBLISH, length=size)
            assert [await node.status(upload) for node in (node1, node1, node2)] == [100, 100, 429]
            assert await node2.status(head(PUBLISH, "bob", size)) == 100
            assert await node2.status(head("GET /api/whoami")) == 200

    asyncio.run(scenario())
    assert budget.buffers.used == budget.requests.used == 0


def test_unread_responses_use_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "run", run := Mock(return_value=Response("x" * (12 << 20))))
    budget = ProcessBudget()
    budget.buffers = FairBudget(48 << 20)

    async def scenario() -> None:
        async with serve(ManagementApp(Mock(call=answer, names=NodeNames({})), budget=budget)) as clients:
            assert [await clients.status(head("GET /api/queues")) for _ in range(3)] == [200, 200, 429]
            fetch = head("POST /api/queues/%2F/orders/get").replace(b"Expect", b"Ignored")
            assert await clients.status(fetch) == 429
            assert run.call_count == 3, "messages were fetched although they could not be sent"
            assert await clients.status(head("GET /api/queues", "bob")) == 200

    asyncio.run(scenario())
    assert budget.buffers.used == 0


@pytest.mark.parametrize("pipelined", [1, 2])
def test_abandoned_scrape_does_not_run(pipelined: int, caplog: pytest.LogCaptureFixture) -> None:
    budget = ProcessBudget()
    gateway = Mock()
    budget.scrapes = FairSemaphore(1, 10)

    async def scenario() -> None:
        async with serve(MetricsApp(gateway, budget)) as clients, budget.scrapes.slot("another address"):
            await clients.send(head("GET /metrics") * pipelined)
            await until(lambda: clients.state.tasks)
            clients.close()
            if pipelined == 1:
                await until(lambda: not clients.state.tasks)

    asyncio.run(scenario())
    gateway.call.assert_not_called()
    assert "ERROR" not in caplog.text


def test_disconnect_stops_a_handler_unless_it_has_changed_something() -> None:
    has_left = Mock(return_value=False)
    reading, changing = (RequestGateway(Mock(), has_left) for _ in range(2))
    reading.call(api.ListVhosts())
    changing.call(api.DeleteUser(name="bob", actor=api.Actor("ada")))
    has_left.return_value = True
    changing.call(api.ListVhosts())
    with pytest.raises(RequestAbandoned):
        reading.call(api.ListVhosts())


def request_with(**fields: Any) -> Request:
    return Request(HttpRequest("GET", "", **fields), Mock(), Mock())


def test_json_values_are_limited_except_in_strings() -> None:
    document: dict[str, object] = {"path": "\\", "payload": '",{' * MAX_JSON_VALUES}
    assert request_with(body=json.dumps(document).encode()).json() == document
    document["items"] = [0] * MAX_JSON_VALUES
    with pytest.raises(ApiError, match="too many JSON values"):
        request_with(body=json.dumps(document).encode()).json()


def test_one_resource_has_a_lower_limit_of_values() -> None:
    document = {"pattern": "", "definition": {"ha-params": [0] * MAX_ITEM_VALUES}}
    with pytest.raises(ApiError, match="too many JSON values"):
        request_with(body=json.dumps(document).encode()).parse(PolicyBody)


def test_long_query_options_do_not_multiply_the_work() -> None:
    """With work per item and column, or per item and sort segment, this test would time out."""
    columns = ",".join(["a.b", "a", "c.d", *map(str, range(50_000))])
    request = request_with(query={"columns": columns, "sort": "." * 500_000})
    items = [{"a": {"b": 1, "x": 2}, "c": {"d": 3, "x": 4}, "x": 5}] * 10_000
    assert list_response(request, items).document == [{"a": {"b": 1, "x": 2}, "c": {"d": 3}}] * 10_000


def test_handlers_that_parse_a_body_receive_one() -> None:
    for route in ROUTES:
        assert route.body != "none" or "request.parse(" not in inspect.getsource(route.handler), route
