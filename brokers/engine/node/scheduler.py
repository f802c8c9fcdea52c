"""Gives components access to the event loop: the time, scheduling of the node's work, and fatal errors."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from brokers.engine.node.clocks import RunningTime

_log = logging.getLogger(__name__)


class Scheduler:
    """Coalesces any number of ``wake`` calls into one call of ``turn``, which processes the node's pending work."""

    def __init__(self, loop: asyncio.AbstractEventLoop, turn: Callable[[], None]) -> None:
        self.loop = loop
        self.awake = RunningTime(loop.time())
        self.failed: asyncio.Future[Exception] = loop.create_future()
        """Resolves with the first fatal error."""
        self.is_scheduled = False
        """True while a call of ``turn`` is pending. That call resets it after it has done the requested work."""
        self.longest_turn = 0.0
        """The longest event loop stall, in seconds, caused by the node's own work. Reset by each usage report."""
        self._turn = turn

    def now(self) -> float:
        """Return the loop's monotonic time in seconds."""
        return self.loop.time()

    def wake(self) -> None:
        """Schedule an event loop iteration that processes the node's pending work, unless one is pending."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self.loop.call_soon(self._turn)

    def fail(self, error: BaseException) -> None:
        """Report a fatal error. The process exits, and the other nodes take over."""
        _log.critical("fatal error, stopping the node: %r", error, exc_info=error)
        if not self.failed.done():
            self.failed.set_result(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    def fail_on_error(self, task: asyncio.Task[None]) -> None:
        """Stop the node if the finished ``task`` raised an exception. Use it as the task's done callback."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)
