"""Runs the checks of ``mqconsole cluster health`` for ``deploy/mqconsole-health.sh``.

Starting Python for each probe takes enough CPU time to cause elections in a container with a CPU limit. Unlike an
HTTP endpoint, a Unix socket needs no open port. The request is a line with the name of the probe, and the reply is
``ok`` or ``failed``, a space and the status.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.discovery import in_daemon_thread
from brokers.embedded.supervisor.health import RESPONSE_TIMEOUT_S, Unhealthy, check_live, check_ready
from brokers.system.environment import env

SOCKET_NAME: Final = "health.sock"


@asynccontextmanager
async def serve_probes(home: Path, report: Callable[[str], None]) -> AsyncIterator[None]:
    """Answer probes during the block, if this is a container. The caller must hold the lock on ``home``."""
    path = home / SOCKET_NAME
    with ExitStack() as stack:
        try:
            if env.MQ_CONTAINER:
                stack.callback((await asyncio.start_unix_server(partial(_answer, home), path)).close)
                stack.callback(path.unlink, missing_ok=True)
                path.chmod(0o600)
        except OSError as error:
            report(f"cannot listen on {path}, so health checks use more CPU time: {error}")
        yield


async def _answer(home: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # Without a reply, the script runs the full command, which reports the error.
    with closing(writer), suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            probe = (await reader.readline()).strip()
        if probe in (b"live", b"serving"):
            check = check_live if probe == b"live" else partial(check_ready, is_serving_enough=True)
            try:
                reply = f"ok {await in_daemon_thread(partial(check, home))}"
            except Unhealthy as error:
                reply = f"failed not {probe.decode()}: {error}"
            writer.write(reply.encode())
