"""The image's probe asks the supervisor, and starts Python only if it gets no reply."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from brokers.embedded.supervisor.health_socket import serve_probes
from brokers.embedded.supervisor.home import HomeLock
from tests.prerequisites import require_program

SCRIPT = Path(__file__).parents[2] / "deploy" / "mqconsole-health.sh"


@pytest.mark.slow
def test_the_probe_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_program("nc.openbsd", "netcat-openbsd")
    (tmp_path / "mqconsole").symlink_to("/bin/echo")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("MQ_HOME", str(tmp_path))
    monkeypatch.setenv("MQ_CONTAINER", "yes")

    async def probe(name: str) -> tuple[int, str]:
        process = await asyncio.create_subprocess_exec(SCRIPT, name, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        return await process.wait(), output.decode().strip().partition(":")[0]

    async def scenario() -> None:
        async with serve_probes(tmp_path, pytest.fail):
            assert await probe("live") == (0, "mqconsole run is starting")
            assert await probe("serving") == (1, "not serving")
        assert await probe("live") == (0, "cluster health live")

    lock = HomeLock.acquire(tmp_path, "run")
    try:
        asyncio.run(scenario())
    finally:
        lock.release()
