"""Shares a limited resource of a process, such as buffer space or threads, fairly among its users."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager


class BudgetExceeded(Exception):
    """The owner has used its share of a ``FairBudget``."""


class FairBudget:
    """Counts the units that each owner holds, up to ``capacity`` in total. Use it from one event loop.

    An owner may hold at most half of what the other owners leave, rounded up, so greedy owners leave room for a
    newcomer. Network switches share their buffers by this rule (Choudhury and Hahne, "Dynamic Queue Length
    Thresholds for Shared-Memory Packet Switches", 1998).
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.used = 0
        self._held: Counter[Hashable] = Counter()

    def available(self, owner: Hashable) -> int:
        """Return the number of units that ``owner`` can acquire now."""
        held = self._held[owner]
        return max(0, (self.capacity - self.used + held + 1) // 2 - held)

    def acquire(self, owner: Hashable, amount: int = 1) -> None:
        """Take ``amount`` units, or raise ``BudgetExceeded``."""
        if amount > self.available(owner):
            raise BudgetExceeded
        self.used += amount
        self._held[owner] += amount

    def release(self, owner: Hashable, amount: int = 1) -> None:
        self.used -= amount
        self._held[owner] -= amount
        if not self._held[owner]:
            del self._held[owner]


class FairSemaphore:
    """Lets ``slots`` tasks run at once, out of ``max_tasks`` that run or wait. Use it from one event loop.

    Both numbers are shared as in ``FairBudget``. Waiting owners take turns, and their tasks start in order.
    """

    def __init__(self, slots: int, max_tasks: int) -> None:
        self._slots = FairBudget(slots)
        self._tasks = FairBudget(max_tasks)
        self._waiting: dict[Hashable, deque[asyncio.Event]] = {}

    @asynccontextmanager
    async def slot(self, owner: Hashable) -> AsyncIterator[None]:
        """Wait for a slot and hold it. Raise ``BudgetExceeded`` if too many tasks of ``owner`` are waiting."""
        self._tasks.acquire(owner)
        granted = asyncio.Event()
        self._waiting.setdefault(owner, deque()).append(granted)
        try:
            self._grant(owner)
            await granted.wait()
            yield
        finally:
            self._tasks.release(owner)
            if granted.is_set():
                self._slots.release(owner)
                for waiting_owner in list(self._waiting):
                    self._grant(waiting_owner)
            else:
                self._waiting[owner].remove(granted)
                if not self._waiting[owner]:
                    del self._waiting[owner]

    def _grant(self, owner: Hashable) -> None:
        if self._slots.available(owner):
            self._slots.acquire(owner)
            queue = self._waiting.pop(owner)
            queue.popleft().set()
            if queue:
                self._waiting[owner] = queue  # Behind all other owners.
