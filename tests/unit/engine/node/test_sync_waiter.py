"""The event loop's bounded wait for the disk."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import cast

import pytest

from brokers.embedded.engine.node.cluster import sync_waiter
from brokers.embedded.engine.node.cluster.sync_waiter import MAX_SKIPPED_WRITES, MAX_WAIT_BYTES, SyncWaiter


class Tokens(SimpleQueue[int]):
    """Runs ``during_wait`` in place of the time that the loop would wait."""

    wait_count = 0
    during_wait: Callable[[], None] = staticmethod(lambda: None)
    times_out = False

    def get(self, block: bool = True, timeout: float | None = None) -> int:
        if timeout is not None:
            self.wait_count += 1
            self.during_wait()
            if self.times_out:
                raise Empty
        return super().get(block=False)


class Rig:
    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []
        self.synced: list[int] = []
        loop = SimpleNamespace(call_soon_threadsafe=self.callbacks.append)
        self.waiter = SyncWaiter(cast(asyncio.AbstractEventLoop, loop), self.synced.append)
        self.tokens = self.waiter._tokens = Tokens()


@pytest.mark.parametrize("times_out", [False, True], ids=["in time", "just too late"])
def test_sync_during_the_wait_is_reported_without_a_wakeup(times_out: bool) -> None:
    rig = Rig()
    rig.tokens.during_wait = lambda: rig.waiter.notify(7)
    rig.tokens.times_out = times_out
    rig.waiter.wait(100)
    assert rig.synced == [7]
    assert rig.callbacks == []


def test_sync_after_the_wait_wakes_the_loop() -> None:
    rig = Rig()
    rig.waiter.wait(100)
    rig.waiter.notify(7)
    assert rig.synced == []
    rig.callbacks.pop()()
    assert rig.synced == [7]


def test_loop_rarely_waits_for_a_slow_disk_but_notices_its_recovery() -> None:
    rig = Rig()
    for _ in range(10 * MAX_SKIPPED_WRITES):
        rig.waiter.wait(100)
    assert rig.tokens.wait_count < 20
    rig.tokens.during_wait = lambda: rig.waiter.notify(1)
    for _ in range(MAX_SKIPPED_WRITES + 50):
        rig.waiter.wait(100)
    assert len(rig.synced) >= 50


def test_loop_does_not_wait_for_a_large_write() -> None:
    rig = Rig()
    rig.waiter.wait(MAX_WAIT_BYTES + 1)
    assert rig.tokens.wait_count == 0


def test_no_token_is_lost_or_reordered_between_real_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_waiter, "MAX_WAIT_S", 1e-5)
    monkeypatch.setattr(sync_waiter, "MAX_SKIPPED_WRITES", 0)
    callbacks: SimpleQueue[Callable[[], None]] = SimpleQueue()
    synced: list[int] = []
    loop = SimpleNamespace(call_soon_threadsafe=callbacks.put)
    waiter = SyncWaiter(cast(asyncio.AbstractEventLoop, loop), synced.append)

    def write() -> None:
        for token in range(5000):
            waiter.notify(token)

    writer = threading.Thread(target=write)
    writer.start()
    while writer.is_alive():
        waiter.wait(1)
    while not callbacks.empty():
        callbacks.get()()
    assert synced == list(range(5000))
