"""Keeps coroutines and the routing of stored messages from monopolizing the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from contextvars import ContextVar
from typing import NamedTuple

from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.node.scheduler import Scheduler

OVER_BUDGET_RETRY_MS = 10_000
"""Delay before a stored message that exceeded the routing budget is routed again."""
OVER_BUDGET_PAUSE_MS = 1_000


class Lane(NamedTuple):
    """The virtual host and ordering key under which a task waits for its share of the event loop."""

    scheduler: Scheduler
    key: Hashable
    vhost: str = ""


current_lane: ContextVar[Lane | None] = ContextVar("current_lane", default=None)
"""Set for each control API call, link and background job, and inherited by their tasks. None outside a node."""


class Pacer:
    """Lets a coroutine share the node's time slice with the clients and all other coroutines."""

    def __init__(self) -> None:
        self._until = 0.0

    @property
    def is_due(self) -> bool:
        """True if ``pace`` might wait. Until then, a loop need not recheck state that only other tasks change."""
        return (lane := current_lane.get()) is None or lane.scheduler.slice.clock() >= self._until

    async def pace(self) -> None:
        """Wait in the ``current_lane`` if the time slice is used up. The caller may then run for ``STEP_S``."""
        if (lane := current_lane.get()) is None:
            await asyncio.sleep(0)
            return
        time_slice = lane.scheduler.slice
        if time_slice.clock() < self._until:
            return
        lane.scheduler.wake()  # Only a turn starts the next time slice.
        if not time_slice.is_over:
            self._until = time_slice.end
            return
        is_resumed = asyncio.Event()

        def resume() -> None:
            time_slice.reserve(STEP_S)  # The coroutine runs after this callback, outside the time slice.
            is_resumed.set()

        time_slice.defer(resume, lane.key, lane.vhost)
        await is_resumed.wait()
        self._until = time_slice.clock() + STEP_S


class OverBudgetBackoff:
    """Spaces out attempts to route stored messages that exceed the limit on routing work per message.

    Each failed attempt uses up that limit and will be repeated. All queues share one schedule, so the node makes
    about one such attempt per ``OVER_BUDGET_PAUSE_MS``, however many queues and messages are affected.
    """

    def __init__(self) -> None:
        self._last_slot_ms = 0

    def reserve(self, now_ms: int) -> int:
        """Reserve a retry slot for a queue that exceeded the routing work limit, and return its time (ms)."""
        self._last_slot_ms = max(self._last_slot_ms, now_ms) + OVER_BUDGET_PAUSE_MS
        return self._last_slot_ms
