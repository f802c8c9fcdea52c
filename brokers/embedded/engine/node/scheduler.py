"""Runs the work of a node's components: in turns when there is any, on ticks, and at deadlines.

A component registers its own work here, so the node's loop has no list of components.
A *full tick* runs all of that work. It happens with each heartbeat, and up to every ``TICK_S`` on a busy node.
In between, the node sleeps until a component's deadline, and then runs only the work that is due.
The deadlines are stored, and most components report a change, so a turn need not ask them all.
See docs/design/scheduling.md#event-loop-scheduling.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextvars import copy_context
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Final

from brokers.embedded.engine.core.pacing import HEARTBEAT_INTERVAL_S, STEP_S, TimeSlice, next_multiple
from brokers.embedded.engine.node.clocks import RunningTime

TICK_S: Final = 0.02
"""The minimum time between two ticks for deadlines, and the CPU time after which a full tick is due."""
TIMER_SLACK_S: Final = 0.001
"""The event loop rounds a timer to milliseconds, so it could otherwise fire before its deadline."""
SLOW_CHECK_INTERVAL_S: Final = 0.5
LONG_TURN_S: Final = 0.1
"""An event loop stall that takes more CPU time is logged, at most once per ``LONG_TURN_LOG_INTERVAL_S``."""
LONG_TURN_LOG_INTERVAL_S: Final = 10.0

_log = logging.getLogger(__name__)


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
    SPARE_FOLLOWERS = auto()
    """Sends the followers that no quorum needs their entries. Unlike Raft's timers, it skips most ticks."""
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


_PHASES_OF_EVERY_TICK: Final = (Phase.CONSOLE_TOKENS, Phase.RAFT)


async def sleep_aligned(interval_s: float) -> None:
    """Sleep until the loop time is a multiple of ``interval_s``, so that periodic tasks share their wakeups."""
    now = asyncio.get_running_loop().time()
    await asyncio.sleep(next_multiple(now, interval_s) + TIMER_SLACK_S - now)


class TickWork:
    """The work of one component in a tick, and its deadline. See ``Scheduler.on_tick`` for the arguments."""

    def __init__(
        self,
        phase: Phase,
        callbacks: Iterable[Callable[[], None]],
        is_pending: Callable[[], object] | None,
        due_in: Callable[[], float] | None,
        outdated: dict[TickWork, None],
    ) -> None:
        self.phase = phase
        self.callbacks = callbacks
        self.is_pending = is_pending
        self.due_in = due_in
        self.due_at = inf
        """The loop time at which the work needs a tick, as of the last ``update``."""
        self._outdated = outdated

    def reschedule(self) -> None:
        """Have the deadline updated at the end of the current or next turn."""
        self._outdated[self] = None

    def update(self, now: float) -> None:
        due_at = inf if self.due_in is None else now + self.due_in() + TIMER_SLACK_S
        if self.is_pending is not None and self.is_pending():
            # Work that stays pending keeps its deadline, or frequent changes would postpone it forever.
            due_at = min(due_at, self.due_at, now + TICK_S)
        self.due_at = due_at

    def is_due(self) -> bool:
        if self.phase in _PHASES_OF_EVERY_TICK or (self.is_pending is not None and self.is_pending()):
            return True
        return self.due_in is not None and self.due_in() <= 0


class Scheduler:
    """Schedules a node's work: periodic *ticks*, and one call of ``turn`` after any number of ``wake`` calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, turn: Callable[[], None]) -> None:
        self.loop = loop
        self.now: Callable[[], float] = loop.time
        """Returns the loop's monotonic time in seconds."""
        self.running_time = RunningTime(loop.time())
        self.failed: asyncio.Future[Exception] = loop.create_future()
        """Resolves with the first fatal error."""
        self.is_scheduled = False
        """True from ``wake`` until the requested turn calls ``end_turn``."""
        self.tick_delay = 0.0
        """The seconds by which the latest tick was late."""
        self.tick_interval = TICK_S
        """The seconds between the last two ticks, without ``tick_delay``."""
        self.last_tick_at = loop.time()
        self.longest_turn = 0.0
        """The longest event loop stall, in seconds, caused by the node's own work. Reset by each usage report."""
        self.slice = TimeSlice(time.monotonic)
        self.periodic_work: list[tuple[Callable[[], Awaitable[None]], float]] = []
        """Asynchronous work that ``NodeApi.run`` repeats, each with its interval in seconds."""
        self._turn = turn
        self._work_sources: list[Callable[[], object]] = [lambda: self.slice.deferred_count]
        self._next_warning_at = self._collection_started_at = 0.0
        self._tick_work: list[TickWork] = []
        self._timed_work: list[TickWork] = []
        """The work that can need a tick before the next full one."""
        self._polled_work: list[TickWork] = []
        self._outdated_work: dict[TickWork, None] = {}
        self._deadline = inf
        """The earliest ``due_at`` of all work."""
        self._slow_check_at = next_multiple(loop.time(), SLOW_CHECK_INTERVAL_S)
        self._timer: asyncio.TimerHandle | None = None
        self._context = copy_context()
        """Ticks must not inherit the context variables of the call that has caused a turn."""
        self._tick_at = -inf
        """The time of the next tick. It is ``inf`` until a turn has planned it, and ``-inf`` while stopped."""
        self._planned_for: float | None = None
        """The deadline from which ``_tick_at`` was derived."""
        self._heartbeat_at = 0.0
        self._is_tick_requested = False
        self._cpu_time = self._full_tick_cpu_time = time.thread_time()
        self._cpu_check_at = 0.0
        """Before this loop time, the node cannot have used ``TICK_S`` of CPU time since its last full tick."""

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
        """Schedule the next turn if this one has left any work, and move the next tick to the first deadline."""
        self.is_scheduled = False
        now = self.now()
        if self._outdated_work or self._tick_at > now + TICK_S + TIMER_SLACK_S:
            self._plan_tick(now)
        for has_work in self._work_sources:
            if has_work():
                self.wake()
                return

    # -- ticks ----------------------------------------------------------------------------------------

    def on_tick(
        self,
        phase: Phase,
        *callbacks: Callable[[], None],
        is_pending: Callable[[], object] | None = None,
        due_in: Callable[[], float] | None = None,
    ) -> None:
        """Call ``callbacks`` in order in ``phase`` of each full tick. A turn follows each tick.

        They also run every ``TICK_S`` while ``is_pending()`` is true, and after the seconds that ``due_in()``
        returns. Both are evaluated after every turn. Use ``on_deadline`` unless any message can change them.
        """
        work = self._add_work(phase, callbacks, is_pending, due_in)
        if is_pending is not None or due_in is not None:
            self._timed_work.append(work)
            self._polled_work.append(work)

    def on_deadline(
        self,
        phase: Phase,
        *callbacks: Callable[[], None],
        is_pending: Callable[[], object] | None = None,
        due_in: Callable[[], float] | None = None,
    ) -> Callable[[], None]:
        """Register work like ``on_tick``, but evaluate its conditions only after ticks and on request.

        Return the function that makes this request. Call it when the work may have become due sooner, except in a
        tick. The simulator checks for a missing call, which would delay the work until the next full tick.
        """
        work = self._add_work(phase, callbacks, is_pending, due_in)
        self._timed_work.append(work)
        return work.reschedule

    def _add_work(
        self,
        phase: Phase,
        callbacks: Iterable[Callable[[], None]],
        is_pending: Callable[[], object] | None,
        due_in: Callable[[], float] | None,
    ) -> TickWork:
        work = TickWork(phase, callbacks, is_pending, due_in, self._outdated_work)
        self._tick_work.append(work)
        self._tick_work.sort(key=lambda other: other.phase.value)
        work.reschedule()
        return work

    def request_tick(self) -> None:
        """Run a full tick within ``TICK_S``. Use this after a rare event on which any component may wait."""
        self._is_tick_requested = True
        self.wake()

    async def run_ticks(self) -> None:
        """Tick until canceled."""
        self._tick_at = inf
        self._planned_for = None
        self.last_tick_at = self.now()
        self._cpu_time = time.thread_time()
        self.request_tick()
        try:
            await self.loop.create_future()
        finally:
            self._tick_at = -inf
            if self._timer is not None:
                self._timer.cancel()

    def _needs_full_tick(self, now: float) -> bool:
        # Reading the CPU time is a system call, and it cannot advance faster than the loop time.
        if not self._is_tick_requested and now >= self._cpu_check_at:
            remaining_s = TICK_S - (time.thread_time() - self._full_tick_cpu_time)
            self._cpu_check_at = now + remaining_s
            self._is_tick_requested = remaining_s <= 0
        return self._is_tick_requested

    def _plan_tick(self, now: float) -> None:
        if self._tick_at == -inf:
            return
        due_at = now if self._needs_full_tick(now) else self._find_deadline(now)
        if due_at == self._planned_for:
            return
        self._planned_for = due_at
        tick_at = min(max(due_at, self.last_tick_at + TICK_S), self._heartbeat_at)
        is_sooner = max(now, tick_at) < self._tick_at - 2 * TIMER_SLACK_S
        # A tick that is only a little early does no harm, but one whose work has gone would be a needless wakeup.
        is_needless = tick_at > max(now, self._tick_at) + TICK_S / 2
        if is_sooner or is_needless:
            if self._timer is not None:
                self._timer.cancel()
            self._tick_at = max(now, tick_at)
            self._timer = self.loop.call_at(self._tick_at, self._on_timer, context=self._context)

    def _find_deadline(self, now: float) -> float:
        """Return the loop time at which the first work is due."""
        outdated = self._outdated_work
        for work in self._polled_work:
            if (work.is_pending is not None and work.is_pending()) or (
                work.due_in is not None and now + work.due_in() < work.due_at - 2 * TIMER_SLACK_S
            ):
                outdated[work] = None
        if outdated:
            for work in outdated:
                work.update(now)
            outdated.clear()
            self._deadline = min([work.due_at for work in self._timed_work], default=inf)
        return self._deadline

    def _on_timer(self) -> None:
        now = self.loop.time()
        previous_cpu_time = self._cpu_time
        is_full = self._tick_at >= self._heartbeat_at - 2 * TIMER_SLACK_S or self._needs_full_tick(now)
        planned_at = min(self._tick_at, self._heartbeat_at or now)
        self.tick_delay = now - planned_at
        self.tick_interval = max(0.0, planned_at - self.last_tick_at)
        self._timer = None
        self._tick_at = inf
        self._planned_for = None
        self._cpu_time = time.thread_time()
        self.last_tick_at = now
        # A stall between two distant ticks delays neither of them.
        self.record_stall(
            min(max(self.tick_delay, self.slice.slowest_s), self._cpu_time - previous_cpu_time), now
        )
        if is_full:
            self._heartbeat_at = next_multiple(now, HEARTBEAT_INTERVAL_S) + TIMER_SLACK_S
        try:
            self.tick(self.now(), is_full=is_full)
        except Exception as error:
            self.fail(error)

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
        self.slice.slowest_s = 0.0
        self.slice.slowest = ("", "")

    def on_garbage_collection(self, phase: str, info: object) -> None:
        """Measure a collection. Register this method in ``gc.callbacks``."""
        if phase == "start":
            self._collection_started_at = self.slice.clock()
        else:
            self.slice.record(self._collection_started_at, "garbage collection")

    def tick(self, now: float, *, is_full: bool = True) -> None:
        """Run the work of one tick at the loop time ``now``."""
        self.running_time.tick(now)
        if is_full:
            self._is_tick_requested = False
            self._full_tick_cpu_time = self._cpu_time
        has_slow_checks = is_full and now >= self._slow_check_at
        if has_slow_checks:
            self._slow_check_at = next_multiple(now, SLOW_CHECK_INTERVAL_S)
        started_at = self.slice.clock()
        for work in self._tick_work:
            if has_slow_checks if work.phase is Phase.SLOW_CHECKS else is_full or work.is_due():
                for callback in work.callbacks:
                    callback()
                    ended_at = self.slice.record(started_at, callback)
                    # Work that has used up its time step has more to do.
                    self._is_tick_requested |= ended_at - started_at >= STEP_S - TIMER_SLACK_S
                    started_at = ended_at
        # The work of one component can start or end that of any other.
        for work in self._timed_work:
            work.due_at = inf
            self._outdated_work[work] = None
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
            self._remaining = list({group for source in sources for group in source})
            self._step_count = 0
        batch = self._remaining[-self._batch_size :]
        del self._remaining[-self._batch_size :]
        return batch


class RecurringCheck[Item]:
    """Calls ``check`` for each of many items, ``interval_s`` after the item was added or last checked.

    ``check`` returns its cost, at least 1. A tick visits only items that are due, earliest first, until it has
    spent ``max_cost_per_tick``. Unless ``is_punctual``, a check waits for the next full tick.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        phase: Phase,
        check: Callable[[Item], int],
        interval_s: float,
        max_cost_per_tick: int,
        *,
        is_punctual: bool = False,
    ) -> None:
        self._scheduler = scheduler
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
        self._reschedule = scheduler.on_deadline(
            phase, self._run_due, due_in=self._due_in if is_punctual else None
        )

    def add(self, item: Item, delay_s: float | None = None) -> None:
        """Set the deadline of ``item`` to ``delay_s`` from now. The default is one interval."""
        self.discard(item)
        deadline = self._running_time() + (self._interval_s if delay_s is None else max(0.0, delay_s))
        slot = self._slot_of[item] = int(deadline / TICK_S) + 1
        if slot not in self._slots:
            self._slots[slot] = OrderedDict()
            self._reschedule()
        self._slots[slot][item] = None

    def discard(self, item: Item) -> None:
        if (slot := self._slot_of.pop(item, None)) is not None:
            items = self._slots[slot]
            del items[item]
            if not items:
                del self._slots[slot]

    def _due_in(self) -> float:
        if not self._slots:
            return inf
        since_tick_s = self._scheduler.now() - self._scheduler.last_tick_at
        return min(self._slots) * TICK_S - self._running_time() - since_tick_s

    def _run_due(self) -> None:
        last_slot = int(self._running_time() / TICK_S)
        cost = 0
        if not self._slots:
            self._next_slot = last_slot + 1
        while self._next_slot <= last_slot and cost < self._max_cost_per_tick:
            items = self._slots.get(self._next_slot)
            if items is None:
                self._next_slot += 1
                continue
            item = next(iter(items))
            self.add(item)  # Before the check, which may discard it or set another deadline.
            cost += self._check(item)
        if cost >= self._max_cost_per_tick:
            self._scheduler.request_tick()
