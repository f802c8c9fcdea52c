"""Following a change stream, as the console's live state and the HTTP API's cache do."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from queue import SimpleQueue

import pytest

from brokers.domain.types import CONSOLE_VHOST, ClusterUpdate, Queue
from brokers.framework.live.state import State
from brokers.system.network import change_stream
from tests.timeouts import WAIT_TIMEOUT_S


def test_queue_that_is_deleted_and_declared_in_one_change_stays_in_the_state() -> None:
    old = [Queue("/", "a", ready=5), Queue("/", "b", ready=2), Queue(CONSOLE_VHOST, "tasks")]
    new = [Queue("/", "a", ready=1), Queue(CONSOLE_VHOST, "tasks", ready=1)]
    state = State()
    state.apply(ClusterUpdate(full=True, queues=old))
    state.apply(ClusterUpdate(queues=new, removed_queues=[queue.key for queue in old]))
    assert [*state.queues.values(), *state.internal_queues.values()] == new
    assert state.totals.queues == 1
    assert state.totals.ready == 1


def test_follower_reopens_a_failed_stream_until_it_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_stream, "REOPEN_DELAY_S", 0)
    events: SimpleQueue[str] = SimpleQueue()
    changes = ["invalid", "valid"]

    async def open_stream() -> AsyncGenerator[str]:
        try:
            yield changes.pop(0)
            await asyncio.Event().wait()
        finally:
            events.put("closed")

    class Recorder(change_stream.Follower[str]):
        def _apply(self, change: str) -> None:
            if change == "invalid":
                raise ValueError(change)
            events.put(change)

        def _on_lost(self, error: Exception | None) -> None:
            events.put(f"lost: {error}")

    follower = Recorder("test", open_stream)
    follower.start()
    assert [events.get(timeout=WAIT_TIMEOUT_S) for _ in range(3)] == ["closed", "lost: invalid", "valid"]
    follower.stop()
    assert events.get(timeout=WAIT_TIMEOUT_S) == "closed"
