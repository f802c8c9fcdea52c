"""Cooperative threads that replace the ``threading`` module in the log storage.

The event loop itself must never block. If it would, that is a bug in the node.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from queue import Empty
from types import TracebackType
from typing import cast

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]  # it has no stubs

from tests.sim.system.loop import Loop

_blocked_threads: list[greenlet] = []
"""Keeps references, because garbage collection would run the cleanup code of killed processes' threads."""


def loop() -> Loop:
    """Return the loop that schedules all threads."""
    return cast(Loop, asyncio.get_running_loop())


def _wait() -> bool:
    """Yield to the event loop until another greenlet switches back."""
    current = getcurrent()
    _blocked_threads.append(current)
    woken = bool(loop().hub.switch())
    _blocked_threads.remove(current)
    return woken


def sleep(seconds: float) -> None:
    """Replace ``time.sleep``. Do nothing on the event loop, which sleeps only during node startup."""
    if getcurrent() is not loop().hub:
        loop().call_later(seconds, getcurrent().switch)
        _wait()


class Lock:
    """Replaces ``threading.Lock``. A thread must not block while holding a lock that the loop needs."""

    def __init__(self) -> None:
        self._holder: greenlet | None = None

    def acquire(self, blocking: bool = True) -> bool:
        while self._holder is not None:
            if not blocking:
                return False
            if getcurrent() is loop().hub or self._holder is getcurrent():
                raise AssertionError("the event loop is waiting for a lock held by a blocked thread")
            sleep(0.0001)
        self._holder = getcurrent()
        return True

    def release(self) -> None:
        self._holder = None

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.release()


class Condition:
    """Replaces ``threading.Condition``."""

    def __init__(self, lock: Lock | None = None) -> None:
        self._lock = lock or Lock()
        self._waiting: list[Callable[[], None]] = []

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        current = getcurrent()
        if current is loop().hub:
            raise AssertionError("the event loop is waiting for a thread")
        timer = loop().call_later(timeout, current.switch, False) if timeout is not None else None

        def wake() -> None:
            if timer is not None:
                timer.cancel()
            loop().call_soon(current.switch, True)

        self._waiting.append(wake)
        self._lock.release()
        woken = _wait()
        if wake in self._waiting:
            self._waiting.remove(wake)
        self._lock.acquire()
        return woken

    def notify(self, n: int = 1) -> None:
        for _ in range(min(n, len(self._waiting))):
            self._waiting.pop(0)()

    def notify_all(self) -> None:
        self.notify(len(self._waiting))


class SimpleQueue[Item]:
    """Replaces ``queue.SimpleQueue``."""

    def __init__(self) -> None:
        self._items: deque[Item] = deque()
        self._condition = Condition()

    def put(self, item: Item) -> None:
        self._items.append(item)
        self._condition.notify()

    def empty(self) -> bool:
        return not self._items

    def get(self, timeout: float | None = None) -> Item:
        if not self._items and getcurrent() is loop().hub and timeout is not None:
            raise Empty  # The loop's bounded wait for the disk always times out, because the loop runs the disk.
        if not self._items:
            with self._condition:
                self._condition.wait(timeout)
        if not self._items:
            raise Empty
        return self._items.popleft()


class Event:
    """Replaces ``threading.Event``."""

    def __init__(self) -> None:
        self._is_set = False
        self._condition = Condition()

    def set(self) -> None:
        self._is_set = True
        self._condition.notify_all()

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        if not self._is_set:
            with self._condition:
                self._condition.wait(timeout)
        return self._is_set


class Thread:
    """Replaces ``threading.Thread``. Every thread is a daemon."""

    def __init__(self, *, target: Callable[[], object], name: str = "", daemon: bool = True) -> None:
        self._target = target
        self._finished = Event()

    def start(self) -> None:
        loop().spawn(self._run)

    def _run(self) -> None:
        self._target()
        self._finished.set()

    def join(self) -> None:
        self._finished.wait()
