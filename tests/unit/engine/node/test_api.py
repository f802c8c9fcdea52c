"""A node's background tasks."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues


def test_failing_periodic_check_is_logged_and_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        attempts: list[int] = []
        third_attempt = asyncio.Event()

        async def scrub() -> None:
            attempts.append(1)
            if len(attempts) == 3:
                third_attempt.set()
            raise KeyError(388)

        api = node.api
        monkeypatch.setattr(api._scrub, "check", scrub)
        running = asyncio.create_task(api.run())
        await third_attempt.wait()
        assert not running.done()
        running.cancel()
        await node.stop()

    virtual_time.run(run())
    assert "scrub failed and will be retried" in caplog.text
