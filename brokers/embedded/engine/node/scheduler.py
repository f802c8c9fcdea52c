"""Runs the work of a node's components: in turns when there is any, on ticks, and at deadlines.

A component registers its own work here, so the node's loop has no list of components. See decision 0117.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from enum import Enum, auto
from functools import partial
from typing import Final, Generic, TypeVar

from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.node.clocks import RunningTime

TICK_S: Final = 0.02
SLOW_CHECK_INTERVAL_S: Final = 0.5
LONG_TURN_S: Final = 0.1
"""An event loop stall that takes more CPU time is logged, at most once per ``LONG_TURN_LOG_INTERVAL_S``."""
LONG_TURN_LOG_INTERVAL_S: Final = 10.0

_log = logging.getLogger(__name__)

Item = TypeVar("Item")


class Phase(Enum):
    """The parts of a tick, in the order in which they run. Within a phase, work runs in order of registration."""

    CONSOLE_TOKENS = auto()
    """Withdraws the calls of a replaced console, before a later phase could let them proceed."""
    LEASE = auto()
    """Renews the topology lease, on which the decisions of the later phases depend."""
    BACKPRESSURE = auto()
    """Finds the stalled queues, whose backlog the node-wide throttle must leave out."""
    THROTTLE = auto()
    """Blocks and unblocks publishers."""
    RAFT = auto()
    """Detects silent peers and event loop stalls, so that a leader knows it may be deposed before it runs."""
    QUEUES = auto()
    REQUESTS = auto()
    """Resends and times out requests, so that a client gets an error before it is disconnected."""
    ISOLATION = auto()
    """Disconnects the clients of an isolated node, and declares other nodes lost."""
    MAINTENANCE = auto()
    """Takes snapshots and repairs the log. It can take a whole time slice, so it follows the urgent work."""
    SLOW_CHECKS = auto()
    """Work that is too expensive for every tick. This phase runs only every ``SLOW_CHECK_INTERVAL_S``."""
    CLIENTS = auto()
    """Checks the heartbeats and timeouts of connections."""


class Scheduler:
    """Schedules a node's work: periodic *ticks*, and one call of ``turn`` after any number of ``wake`` calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, turn: Callable[[], None]) -> None:
        self.loop = loop
        self.running_time = RunningTime(loop.time())
        self.failed: asyncio.Future[Exception] = loop.create_future()
        """Resolves with the first fatal error."""
        self.is_scheduled = False
        """True from ``wake`` until the requested turn calls ``end_turn``."""
        self.tick_delay = 0.0
        """The seconds by which the latest tick was late."""
        self.longest_turn = 0.0
        """The longest event loop stall, in seconds, caused by the node's own work. Reset by each usage report."""
        self.slice = TimeSlice(time.monotonic)
        self.periodic_work: list[tuple[Callable[[], Awaitable[None]], float]] = []
        """Asynchronous work that ``NodeApi.run`` repeats, each with the pause in seconds after a run."""
        self._turn = turn
        self._work_sources: list[Callable[[], object]] = [lambda: self.slice.deferred_count]
        self._next_warning_at = self._collection_started_at = 0.0
        self._tick_work: dict[Phase, list[Callable[[], None]]] = {phase: [] for phase in Phase}
        self._last_slow_check_at = loop.time()

    def now(self) -> float:
        """Return the loop's monotonic time in seconds."""
        return self.loop.time()

    # -- turns ----------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a turn, unless one is pending or running."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self.loop.call_soon(self._turn)

    def add_work_source(self, has_work: Callable[[], object]) -> None:
        """Register a check for pending work. The node keeps running turns while ``has_work()`` is true.

        ``wake`` has no effect during a turn, because that turn usually does the new work too.
        """
        self._work_sources.append(has_work)

    def end_turn(self) -> None:
        """Schedule the next turn if this one has left any work."""
        self.is_scheduled = False
        for has_work in self._work_sources:
            if has_work():
                self.wake()
                return

    # -- ticks ----------------------------------------------------------------------------------------

    def on_tick(self, phase: Phase, *callbacks: Callable[[], None]) -> None:
        """Call ``callbacks`` in order in ``phase`` of each tick. A turn follows each tick."""
        self._tick_work[phase] += callbacks

    async def run_ticks(self) -> None:
        """Tick until canceled, and measure how long the event loop stalls."""
        now, cpu_time = self.now(), time.thread_time()
        while True:
            await asyncio.sleep(TICK_S)
            previous, now = now, self.now()
            previous_cpu_time, cpu_time = cpu_time, time.thread_time()
            self.tick_delay = now - previous - TICK_S
            self.record_stall(min(self.tick_delay, cpu_time - previous_cpu_time), now)
            self.tick(now)

    def record_stall(self, stall_s: float, now: float) -> None:
        """Record the CPU time by which a tick was late. If it is too long, log the slowest work since the last."""
        self.longest_turn = max(self.longest_turn, stall_s)
        if stall_s > LONG_TURN_S and now >= self._next_warning_at:
            self._next_warning_at = now + LONG_TURN_LOG_INTERVAL_S
            work, vhost = self.slice.slowest
            _log.warning(
                "an event loop iteration delayed all clients by %d ms; its slowest measured part took %d ms: %s%s",
                stall_s * 1000,
                self.slice.slowest_s * 1000,
                _describe(work),
                f" in vhost {vhost!r}" if vhost else "",
            )
        self.slice.slowest_s, self.slice.slowest = 0.0, ("", "")

    def on_garbage_collection(self, phase: str, info: object) -> None:
        """Measure a collection. Register this method in ``gc.callbacks``."""
        if phase == "start":
            self._collection_started_at = self.slice.clock()
        else:
            self.slice.record(self._collection_started_at, "garbage collection")

    def tick(self, now: float) -> None:
        """Run the work of one tick at the loop time ``now``."""
        self.running_time.tick(now)
        started_at = self.slice.clock()
        for phase, callbacks in self._tick_work.items():
            if phase is Phase.SLOW_CHECKS:
                if now - self._last_slow_check_at < SLOW_CHECK_INTERVAL_S:
                    continue
                self._last_slow_check_at = now
            for callback in callbacks:
                callback()
                started_at = self.slice.record(started_at, callback)
        self.wake()

    # -- fatal errors ---------------------------------------------------------------------------------

    def fail(self, error: BaseException) -> None:
        """Report a fatal error. The process exits, and the other nodes take over."""
        _log.critical("fatal error, stopping the node: %r", error, exc_info=error)
        if not self.failed.done():
            self.failed.set_result(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    def fail_on_error(self, task: asyncio.Task[None]) -> None:
        """Stop the node if the finished ``task`` raised an exception. Use it as the task's done callback."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)


def _describe(work: object) -> str:
    """Return the name of a callback without its arguments, which may hold secrets, or else ``work`` as text."""
    while isinstance(work, partial):  # The first argument of a wrapper is the actual callback.
        work = work.args[0] if work.args and callable(work.args[0]) else work.func
    return str(getattr(work, "__qualname__", work))


class Sweep:
    """Visits all queues at a cost that does not grow with their number, to find changes that no event reports.

    A round takes at least ``min_steps`` calls of ``take``, and longer if the batches cannot cover it.
    """

    def __init__(self, min_steps: int, batch_size: int) -> None:
        self._min_steps = min_steps
        self._batch_size = batch_size
        self._remaining: list[int] = []
        self._step_count = 0

    def take(self, *sources: Iterable[int]) -> list[int]:
        """Return the next batch of the Raft group IDs that were in ``sources`` when the round began."""
        self._step_count += 1
        if not self._remaining and self._step_count >= self._min_steps:
            self._remaining, self._step_count = list({group for source in sources for group in source}), 0
        batch = self._remaining[-self._batch_size :]
        del self._remaining[-self._batch_size :]
        return batch


class RecurringCheck(Generic[Item]):
    """Calls ``check`` for each of many items, ``interval_s`` after the item was added or last checked.

    ``check`` returns its cost, at least 1. A tick visits only items that are due, earliest first, until it has
    spent ``max_cost_per_tick``.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        phase: Phase,
        check: Callable[[Item], int],
        interval_s: float,
        max_cost_per_tick: int,
    ) -> None:
        self._running_time = scheduler.running_time
        self._check = check
        self._interval_s = interval_s
        self._max_cost_per_tick = max_cost_per_tick
        self._slot_of: dict[Item, int] = {}
        self._slots: dict[int, OrderedDict[Item, None]] = {}
        """A timing wheel: the items by their deadline in units of ``TICK_S``. Moving an item leaves no garbage.

        Emptying a plain ``dict`` from the front would take quadratic time.
        """
        self._next_slot = int(self._running_time() / TICK_S)
        scheduler.on_tick(phase, self._run_due)

    def add(self, item: Item, delay_s: float | None = None) -> None:
        """Set the deadline of ``item`` to ``delay_s`` from now. The default is one interval."""
        self.discard(item)
        deadline = self._running_time() + (self._interval_s if delay_s is None else max(0.0, delay_s))
        slot = self._slot_of[item] = int(deadline / TICK_S) + 1
        if slot not in self._slots:
            self._slots[slot] = OrderedDict()
        self._slots[slot][item] = None

    def discard(self, item: Item) -> None:
        if (slot := self._slot_of.pop(item, None)) is not None:
            items = self._slots[slot]
            del items[item]
            if not items:
                del self._slots[slot]

    def _run_due(self) -> None:
        last_slot, cost = int(self._running_time() / TICK_S), 0
        while self._next_slot <= last_slot and cost < self._max_cost_per_tick:
            items = self._slots.get(self._next_slot)
            if items is None:
                self._next_slot += 1
                continue
            item = next(iter(items))
            self.add(item)  # Before the check, which may discard it or set another deadline.
            cost += self._check(item)
