"""One client cannot take all threads or buffers of the web process."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from django.http import HttpRequest, HttpResponse
from django.test import AsyncRequestFactory, Client, RequestFactory
from django.utils import timezone

from brokers.framework.ui.downloads import lines_download
from brokers.system.network.fair_budget import FairBudget, FairSemaphore
from mqconsole import web_budgets
from mqconsole.accounts.models import ApiToken, User
from mqconsole.asgi import RequestHandler
from mqconsole.http_limits import LimitedConnection, LimitedWebSocket
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.django_db(transaction=True)
def test_sessions_and_tokens_count_for_their_user(client: Client, rf: RequestFactory) -> None:
    user = User.objects.create_user("alice")
    client.force_login(user)
    _, key = ApiToken.issue(user, "test", "read", timezone.now() + timedelta(days=1))
    for headers, owner in (
        ({"Authorization": f"Bearer {key}"}, user.pk),
        ({"Authorization": "Bearer forged", "Cookie": f"sessionid={client.session.session_key}"}, user.pk),
        ({"Cookie": "sessionid=forged0session"}, "127.0.0.1"),
    ):
        assert asyncio.run(web_budgets.owner_of(rf.get("/", headers=headers))) == owner


def test_an_abandoned_request_keeps_its_slot_or_never_starts(
    rf: RequestFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = RequestHandler()
    paths = []
    started = threading.Event()
    finish = threading.Event()

    def view(request: HttpRequest) -> HttpResponse:
        paths.append(request.path)
        started.set()
        assert finish.wait(WAIT_TIMEOUT_S)
        return HttpResponse()

    async def scenario() -> None:
        running, waiting = (
            asyncio.create_task(handler.get_response_async(rf.get(f"/metrics/{n}"))) for n in "12"
        )
        await asyncio.to_thread(started.wait, WAIT_TIMEOUT_S)
        for _ in range(5):
            running.cancel()
            await asyncio.sleep(0)
        assert (await handler.get_response_async(rf.get("/metrics/3"))).status_code == 429
        waiting.cancel()
        finish.set()
        await asyncio.wait((running, waiting))
        await handler.get_response_async(rf.get("/metrics/4"))

    monkeypatch.setattr(web_budgets, "_scrapes", FairSemaphore(2, 4))
    monkeypatch.setattr(handler, "get_response", view)
    asyncio.run(scenario())
    assert paths == ["/metrics/1", "/metrics/4"]


def test_anonymous_clients_with_many_addresses_leave_a_user_its_share(
    rf: RequestFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = RequestHandler()
    request = rf.get("/", headers={"Cookie": "sessionid=alice"})

    async def find_user(token: str, session: str) -> int | None:
        return 1 if session == "alice" else None

    async def occupy(slots: web_budgets.Slots, network: str) -> None:
        async with slots.slot(network):
            await asyncio.Event().wait()

    async def scenario() -> int:
        await web_budgets.owner_of(request)
        for number in range(3):
            await web_budgets.owner_of(rf.get("/", headers={"Cookie": f"sessionid=forged{number}"}))
        pools = web_budgets.threads_for("/"), web_budgets._lookups
        flood = asyncio.gather(
            *(occupy(slots, f"10.0.0.{n % 20}") for slots in pools for n in range(1100)),
            *(occupy(slots, f"10.0.1.{n}") for slots in pools for n in range(100)),
            return_exceptions=True,
        )
        await asyncio.sleep(0)
        response = await handler.get_response_async(request)
        flood.cancel()
        await asyncio.gather(flood, return_exceptions=True)
        return response.status_code

    monkeypatch.setattr(web_budgets, "database_sync_to_async", lambda function: find_user)
    monkeypatch.setattr(web_budgets, "MAX_CACHED_OWNERS", 2)
    monkeypatch.setattr(web_budgets, "OWNER_TTL_S", -1)
    monkeypatch.setattr(web_budgets, "_owners", {})
    monkeypatch.setattr(handler, "get_response", lambda request: HttpResponse())
    assert asyncio.run(scenario()) == 200


def test_unread_responses_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    handler = RequestHandler()
    statuses = []
    budget = FairBudget(400_000)

    async def send(message: dict[str, Any]) -> None:
        if "status" in message:
            statuses.append(message["status"])
        await asyncio.sleep(0)

    async def scenario() -> None:
        await asyncio.gather(*(handler.send_response(HttpResponse(bytes(100_000)), send) for _ in range(3)))

    monkeypatch.setattr(web_budgets, "_anonymous_bytes", budget)
    asyncio.run(scenario())
    assert statuses == [200, 200, 429]
    assert budget.used == 0


def test_a_download_reads_its_lines_on_demand() -> None:
    lines = iter(["line\n"] * 10_000)

    async def first_chunk() -> bytes:
        return await anext(aiter(lines_download(AsyncRequestFactory().get("/"), lines, "audit.csv")))

    assert asyncio.run(first_chunk()).startswith(b"line\n")
    assert list(lines)


def test_acknowledgments_are_not_read_from_a_websocket_that_does_not_read() -> None:
    connection = LimitedConnection(Mock(), LimitedWebSocket(), None)
    transport = connection.transport = Mock()
    connection.registerProducer(Mock(), True)
    monitor = transport.registerProducer.call_args.args[0]
    monitor.pauseProducing()
    monitor.resumeProducing()
    assert [call[0] for call in transport.method_calls[1:]] == ["pauseProducing", "resumeProducing"]
