"""An asyncio event loop on virtual time, so that tests use the product's real timeouts without waiting for them.

Whenever the loop has nothing to do, the clock jumps to its next timer. Loopback sockets work as usual. Unlike the
simulator's loop, this one runs real threads and files, and needs no process of its own.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from time import clock_gettime_ns, monotonic
from typing import Any, Final

import pytest

from tests.timeouts import WAIT_TIMEOUT_S

CLOCK_READ_COST_S: Final = 1e-6
"""Reading the clock advances it, so that a busy loop reaches its deadline."""
ITERATION_COST_S: Final = 1e-4
THREAD_POLL_INTERVAL_S: Final = 0.001
MIN_POLL_INTERVAL_S: Final = 0.005
POLL_BACKOFF_FACTOR: Final = 0.02
"""``until`` sleeps for this share of the time that it has waited, so that a long timeout takes few polls."""


class _VirtualTimeSelector(selectors.DefaultSelector):
    """Advances the virtual clock instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self._now = monotonic()
        self._real_time_read_at: float | None = None
        """While the loop waits in real time, the real time that ``_now`` corresponds to."""
        self._lock = threading.RLock()
        self.real_time_users = 0
        self.pause_conditions: list[Callable[[], bool]] = []

    def advance(self, seconds: float) -> float:
        """Add ``seconds`` to the clock and return its time. Other threads call this while the loop waits."""
        with self._lock:
            if self._real_time_read_at is not None:
                real_time = monotonic()
                seconds += real_time - self._real_time_read_at
                self._real_time_read_at = real_time
            self._now += seconds
            return self._now

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.advance(ITERATION_COST_S)
        if timeout == 0:
            return super().select(0)
        if timeout is None or self.real_time_users:
            return self._select_in_real_time(timeout)
        # A thread wakes the loop before it becomes idle, so the conditions must be checked before the sockets.
        deadline = monotonic() + WAIT_TIMEOUT_S
        while any(is_paused() for is_paused in self.pause_conditions):
            assert monotonic() < deadline, "a thread that pauses the virtual clock is still busy"
            if events := super().select(THREAD_POLL_INTERVAL_S):
                return events
        events = super().select(0)
        if not events:
            self.advance(timeout)
        return events

    def _select_in_real_time(self, timeout: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        self._real_time_read_at = monotonic()
        try:
            return super().select(timeout)
        finally:
            with self._lock:
                self.advance(0)
                self._real_time_read_at = None


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Skips idle time, except while a job of ``run_in_executor`` is in progress.

    The loop cannot see the work of other threads and processes. Use ``pause_clock_while`` or ``real_time`` for it.
    """

    def __init__(self) -> None:
        self._clock = _VirtualTimeSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.advance(CLOCK_READ_COST_S)

    def pause_clock_while(self, is_busy: Callable[[], bool]) -> None:
        """Let a thread's work take no virtual time. The thread must not wait for a timer of the loop."""
        self._clock.pause_conditions.append(is_busy)

    @contextmanager
    def real_time(self) -> Iterator[None]:
        """Wait for timers instead of skipping to them, for example while a server in a thread must answer."""
        self._clock.real_time_users += 1
        try:
            yield
        finally:
            self._clock.real_time_users -= 1

    def run_in_executor[T, *Ts](
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        future = super().run_in_executor(executor, func, *args)
        self._clock.real_time_users += 1
        future.add_done_callback(self._on_job_done)
        return future

    async def shutdown_default_executor(self, *timeout: float | None) -> None:
        # This has a timeout, which the clock would skip to while a thread joins the workers.
        with self.real_time():
            await super().shutdown_default_executor(*timeout)

    def _on_job_done(self, future: object) -> None:
        self._clock.real_time_users -= 1


def get_loop() -> VirtualTimeLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop), "start the coroutine with virtual_time.run()"
    return loop


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` like ``asyncio.run``. The clocks of the ``time`` module follow the loop's clock."""
    loop = VirtualTimeLoop()
    wall_offset_s = time.time() - loop.time()
    boot_offset_s = time.clock_gettime(time.CLOCK_BOOTTIME) - loop.time()

    def read_clock_ns(clock_id: int) -> int:
        if clock_id != time.CLOCK_BOOTTIME:
            return clock_gettime_ns(clock_id)
        return int((loop.time() + boot_offset_s) * 1e9)

    with pytest.MonkeyPatch.context() as patched, asyncio.Runner(loop_factory=lambda: loop) as runner:
        patched.setattr(time, "monotonic", loop.time)
        patched.setattr(time, "time", lambda: loop.time() + wall_offset_s)
        patched.setattr(time, "clock_gettime_ns", read_clock_ns)
        return runner.run(main)


async def until(condition: Callable[[], object]) -> None:
    """Poll ``condition`` until it is true. Raise ``TimeoutError`` after ``WAIT_TIMEOUT_S`` of the loop's time."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(max(MIN_POLL_INTERVAL_S, (loop.time() - started_at) * POLL_BACKOFF_FACTOR))
