"""Request handling in the web process: complete static files, and pages that do not wait for the event loop."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest
from asgiref.testing import ApplicationCommunicator
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.test import Client

from mqconsole.asgi import RequestHandler
from mqconsole.telemetry.requests import RequestMiddleware
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.parametrize("content", ["short", "longer than it was when the server started"])
def test_replaced_static_file_is_sent_completely(tmp_path: Path, settings: Any, content: str) -> None:
    settings.STATICFILES_DIRS = [tmp_path]
    settings.WHITENOISE_AUTOREFRESH = False
    file = tmp_path / "script.js"
    file.write_text("as it was at the start")
    client = Client()
    assert client.get("/static/script.js").content == b"as it was at the start"
    file.write_text(content)
    response = client.get("/static/script.js")
    assert response.content == content.encode()
    assert response["Content-Length"] == str(len(content))


def test_page_is_rendered_while_the_event_loop_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request that has started continues while the loop is busy with other work."""
    busy = threading.Event()
    rendered = threading.Event()
    outermost = RequestMiddleware.__call__

    def handle(self: RequestMiddleware, request: HttpRequest) -> HttpResponseBase:
        loops[0].call_soon_threadsafe(keep_busy)
        assert busy.wait(WAIT_TIMEOUT_S)
        response = outermost(self, request)
        rendered.set()
        return response

    def keep_busy() -> None:
        busy.set()
        in_time.append(rendered.wait(WAIT_TIMEOUT_S))

    async def send_request() -> int:
        loops.append(asyncio.get_running_loop())
        scope = {"type": "http", "method": "GET", "path": "/healthz", "headers": [(b"host", b"localhost")]}
        page = ApplicationCommunicator(RequestHandler(), scope)
        await page.send_input({"type": "http.request"})
        return int((await page.receive_output(WAIT_TIMEOUT_S))["status"])

    loops: list[asyncio.AbstractEventLoop] = []
    in_time: list[bool] = []
    monkeypatch.setattr(RequestMiddleware, "__call__", handle)
    assert asyncio.run(send_request()) == 200
    assert in_time == [True]
