"""Ordinary events leave no traceback in the logs."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from starlette.responses import Response
from uvicorn.server import ServerState

from brokers.embedded.http_api.server.connection import HttpConnection, server_config
from mqconsole import paths
from tests.timeouts import WAIT_TIMEOUT_S

STOP_WITH_AN_INCOMPLETE_REQUEST = """
from unittest.mock import Mock
import daphne.server
from mqconsole.asgi import application
server = daphne.server.Server(application, ["tcp:0:interface=127.0.0.1"], verbosity=2)
server.ready_callable = lambda: server.protocol_connected(Mock())
daphne.server.reactor.callLater(0, server.stop)
server.run()
"""


@pytest.mark.slow
def test_the_web_server_stops_while_a_request_is_incomplete(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-c", STOP_WITH_AN_INCOMPLETE_REQUEST],
        cwd=paths.SOURCE_ROOT,
        env={"MQ_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert "Traceback" not in result.stderr
    assert result.returncode == 0


@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
def test_the_management_api_rejects_a_malformed_body(method: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        config = server_config(Response())
        state = ServerState()
        async with await asyncio.get_running_loop().create_server(
            lambda: HttpConnection(config, state, Mock()), "127.0.0.1", 0
        ) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(method + b" / HTTP/1.1\r\nHost: mq\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 400")
            writer.close()

    asyncio.run(scenario())
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("status", [403, 400])
def test_only_a_denied_request_loses_its_traceback(status: int, caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("django.request").warning(
        "failed", exc_info=ValueError(), extra={"status_code": status}
    )
    assert ("ValueError" in caplog.text) == (status != 403)
