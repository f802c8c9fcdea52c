"""Protection of the management API against clients that are unauthenticated, slow or expensive."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from uvicorn.server import ServerState

from brokers.embedded.engine.control.api import Login
from brokers.embedded.engine.control.connection_limiter import ConnectionLimiter
from brokers.embedded.engine.control.protocol import access_refused
from brokers.embedded.http_api import dispatch, login_queue
from brokers.embedded.http_api.asgi import ManagementApp
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.listing import filter_by_pattern, list_response
from brokers.embedded.http_api.messages import HttpRequest, Request, Response, User
from brokers.embedded.http_api.server import connection
from tests.timeouts import WAIT_TIMEOUT_S

GUEST = ("guest", "guest")


class StubNode(Gateway):
    """Accepts guest, and delays every other login until ``throttle_ended`` is set."""

    def __init__(self) -> None:
        super().__init__(Mock(), "node1")
        self.throttle_ended = threading.Event()

    def call(self, command: Any) -> Any:
        if command.user == "guest":
            return Login(["administrator"], ["/"], fingerprint="", is_current=True, backend="internal")
        assert self.throttle_ended.wait(WAIT_TIMEOUT_S)
        raise access_refused("refused")


def client_of(node: StubNode, host: str = "127.0.0.1", **options: Any) -> httpx.AsyncClient:
    app = ManagementApp(node, **options)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(host, 1)), base_url="http://mq:15672")


@pytest.mark.slow
def test_throttled_logins_do_not_delay_other_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_queue, "MAX_WAITING_PER_CLIENT", 100)

    async def scenario() -> None:
        client = client_of(node := StubNode())
        assert (await client.get("/api/whoami", auth=GUEST)).status_code == 200
        guesses = [asyncio.create_task(client.get("/api/whoami", auth=(f"u{n}", "x"))) for n in range(101)]
        [rejected], waiting = await asyncio.wait(guesses, return_when=asyncio.FIRST_COMPLETED)
        assert rejected.result().status_code == 429
        assert (await client.get("/api/whoami", auth=GUEST)).status_code == 200
        node.throttle_ended.set()
        assert {response.status_code for response in await asyncio.gather(*waiting)} == {401}

    asyncio.run(scenario())


def test_body_is_read_only_after_authentication_and_is_limited() -> None:
    chunks_read = 0

    async def endless_body() -> AsyncIterator[bytes]:
        nonlocal chunks_read
        while True:
            chunks_read += 1
            yield bytes(100)

    async def scenario() -> None:
        client = client_of(node := StubNode(), max_body_bytes=250)
        node.throttle_ended.set()
        refused = await client.put("/api/users/ada", content=endless_body(), auth=("eve", "x"))
        assert refused.status_code == 401
        assert chunks_read == 0
        too_large = await client.put("/api/users/ada", content=endless_body(), auth=GUEST)
        assert too_large.status_code == 400
        assert chunks_read == 3

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://mq:15672"}, 200),
        ({"referer": "http://mq:15672/page"}, 200),
        ({"origin": "http://public", "x-forwarded-host": "public"}, 200),
        ({"origin": "https://public", "sec-fetch-site": "same-origin"}, 200),
        ({"origin": "http://trusted"}, 200),
        ({"origin": "http://mq:8080"}, 401),
        ({"origin": "null", "referer": "http://mq:15672/"}, 401),
        ({"referer": "http://other/http://mq:15672"}, 401),
        ({"sec-fetch-site": "same-site"}, 401),
    ],
)
def test_other_origins_cannot_change_anything(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, str], status: int
) -> None:
    monkeypatch.setenv("MQ_TRUSTED_ORIGINS", "http://trusted")
    monkeypatch.setattr(dispatch, "run", lambda request, call: Response())
    response = asyncio.run(client_of(StubNode()).post("/api/definitions", auth=GUEST, headers=headers))
    assert response.status_code == status


def test_unexpected_exception_is_logged_and_not_disclosed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(dispatch, "run", lambda request, call: Response({"canary": object()}))
    response = asyncio.run(client_of(StubNode()).get("/api/whoami", auth=GUEST))
    assert response.status_code == 500
    assert response.json()["error"] == "internal_server_error"
    assert "not JSON serializable" in caplog.text
    assert "serializable" not in response.text


@pytest.mark.parametrize(
    ("accepted", "encoding"), [("br, gzip;q=0.5", "gzip"), ("gzip;q=0", None), ("", None)]
)
def test_large_response_is_compressed(
    monkeypatch: pytest.MonkeyPatch, accepted: str, encoding: str | None
) -> None:
    monkeypatch.setattr(dispatch, "run", lambda request, call: Response(["queue"] * 1000))
    response = asyncio.run(
        client_of(StubNode()).get("/api/whoami", auth=GUEST, headers={"accept-encoding": accepted})
    )
    assert response.headers.get("content-encoding") == encoding
    assert response.json() == ["queue"] * 1000


def test_client_that_does_not_finish_its_headers_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FIRST_REQUEST_TIMEOUT_S", 0.05)

    async def scenario() -> None:
        config = connection.server_config(ManagementApp(StubNode()))
        limiter = ConnectionLimiter("HTTP", 2, 2)
        server = await limiter.listen(
            partial(connection.HttpConnection, config, ServerState()), "127.0.0.1", 0
        )
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"GET / HTTP/1.1\r\n")
        assert await asyncio.wait_for(reader.read(), WAIT_TIMEOUT_S) == b""
        assert limiter.open_count == 0
        writer.close()
        server.close()

    asyncio.run(scenario())


def count_matches(pattern: str, name: str) -> int:
    http = HttpRequest("GET", "/api/queues", {"page": "1", "name": pattern, "use_regex": "true"})
    request = Request(http, User("guest", (), frozenset()), StubNode())
    page: Any = list_response(request, [{"name": name}] * 20, is_paginated=True).document
    return int(page["filtered_count"])


def test_name_filter_does_bounded_work() -> None:
    assert count_matches(".*ORDERS.*", "eu.orders.new") == 20
    with pytest.raises(ApiError, match="Pagination parameters are invalid"):
        count_matches("(", "(")
    assert count_matches("^(a+)+$", "a" * 40 + "!") == 0
    with pytest.raises(ApiError, match="Pagination parameters are invalid"):
        count_matches("(a*)*" * 100 + "b", "a" * 255)
    with pytest.raises(ApiError, match="takes too long"):
        filter_by_pattern(range(1000), "(){8000}", str)
