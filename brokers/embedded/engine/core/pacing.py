"""Bounds the work of each event loop iteration, and shares its time fairly among virtual hosts."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final

TIME_SLICE_S = 0.01
STEP_S = 0.005
"""The time for which a work list, a queue, a coroutine or a background job runs before it lets others continue."""
OVERRUN_S: Final = 0.04
"""Seconds past the end of a time slice after which no more client work starts in this event loop iteration."""
MAX_CONNECTIONS_PER_SLICE: Final = 128
"""A time slice also ends after the input of this many connections.

Most of them get a reply later in the iteration, which costs more than their input and is not part of the slice.
"""

HEARTBEAT_INTERVAL_S: Final = 0.25
"""The interval of the heartbeats between nodes, and so the longest time for which a node sleeps."""


def next_multiple(now: float, interval_s: float) -> float:
    """Return the first multiple of ``interval_s`` after ``now``."""
    return (now // interval_s + 1) * interval_s


class FairQueue[Item]:
    """A queue of waiting work. Virtual hosts get equal time, and the lanes of each take turns item by item.

    Items with the same virtual host and lane keep their order.
    """

    def __init__(self) -> None:
        self._vhosts: OrderedDict[str, OrderedDict[Hashable, deque[Item]]] = OrderedDict()
        self.count = 0

    def append(self, item: Item, vhost: str, lane: Hashable = None) -> None:
        if vhost not in self._vhosts:
            self._vhosts[vhost] = OrderedDict()
        self._vhosts[vhost].setdefault(lane, deque()).append(item)
        self.count += 1

    def pop(self) -> Item:
        """Remove the next item of the virtual host that has waited longest."""
        return self._pop(next(iter(self._vhosts)))

    def _pop(self, vhost: str) -> Item:
        lanes = self._vhosts[vhost]
        lane, waiting = lanes.popitem(last=False)
        item = waiting.popleft()
        if waiting:
            lanes[lane] = waiting
        if lanes:
            self._vhosts.move_to_end(vhost)
        else:
            del self._vhosts[vhost]
        self.count -= 1
        return item

    def take(self, clock: Callable[[], float], duration_s: float) -> Iterator[Item]:
        """Pop items for ``duration_s``: at least one, and at most as many as are waiting now."""
        now = share_end = clock()
        end = now + duration_s
        vhost = ""
        for _ in range(self.count):
            if now >= share_end or vhost not in self._vhosts:
                vhost = next(iter(self._vhosts))
                share_end = now + duration_s / len(self._vhosts)
            yield self._pop(vhost)
            now = clock()
            if now >= end:
                return


class WorkList[Item]:
    """A first-in, first-out list of ``items``. Only those that do not fit in one step move to a ``FairQueue``."""

    def __init__(self, clock: Callable[[], float], get_vhost: Callable[[Item], str]) -> None:
        self._clock = clock
        self._get_vhost = get_vhost
        self.items: deque[Item] = deque()
        self._backlog: FairQueue[Item] = FairQueue()

    def __bool__(self) -> bool:
        return bool(self.items) or self._backlog.count > 0

    def take(self) -> Iterable[Item]:
        """Pop the items that are waiting now, for up to ``STEP_S``. Always pop at least one, if there is any."""
        if self._backlog.count:
            self._move_to_backlog()
            return self._backlog.take(self._clock, STEP_S)
        if len(self.items) > 1:
            return self._pop_until(self._clock() + STEP_S)
        return (self.items.popleft(),) if self.items else ()

    def _pop_until(self, deadline: float) -> Iterator[Item]:
        items = self.items
        clock = self._clock
        for _ in range(len(items)):
            yield items.popleft()
            if clock() >= deadline:
                self._move_to_backlog()
                return

    def _move_to_backlog(self) -> None:
        while self.items:
            item = self.items.popleft()
            self._backlog.append(item, self._get_vhost(item))


class TimeSlice:
    """The share of each event loop iteration that all work for clients may use. ``clock()`` returns seconds.

    A few bytes of input can cause much work, such as routing to thousands of queues or matching thousands of
    bindings. Work that does not fit in the slice is deferred to the next iteration.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._end: float | None = None
        self._reserved_s = 0.0
        self._deferred: FairQueue[tuple[Callable[[], None], str]] = FairQueue()
        self.served: set[object] = set()
        """The connections whose input was processed in this time slice."""
        self.slowest_s = 0.0
        """The duration of the slowest work that was recorded since this attribute was reset."""
        self.slowest: tuple[object, str] = "", ""
        """The name or callback of that work, and its virtual host."""
        self._slowest_ended_at = 0.0

    @property
    def end(self) -> float:
        """The time at which client input must stop.

        The time slice starts with an event loop iteration's first input.
        """
        if self._end is None:
            self._end = self.clock() + TIME_SLICE_S
        return self._end

    @property
    def is_over(self) -> bool:
        return self.clock() >= self.end or len(self.served) >= MAX_CONNECTIONS_PER_SLICE

    @property
    def is_overrun(self) -> bool:
        return self.clock() >= self.end + OVERRUN_S

    @property
    def deferred_count(self) -> int:
        return self._deferred.count

    def defer(self, callback: Callable[[], None], lane: Hashable = None, vhost: str = "") -> None:
        """Call ``callback`` in a later event loop iteration. See ``FairQueue`` for the order."""
        self._deferred.append((callback, vhost), vhost, lane)

    def run(self, action: Callable[[], None], lane: Hashable = None, vhost: str = "") -> None:
        """Call ``action`` now, or defer it if this event loop iteration has far exceeded its time slice.

        Use this for work that can arrive in bulk.
        """
        if self.is_overrun:
            self.defer(action, lane, vhost)
        else:
            action()

    def reserve(self, duration_s: float) -> None:
        """Charge the running deferred callback for work that it has only scheduled."""
        self._reserved_s += duration_s

    def run_deferred(self) -> bool:
        """Start a new time slice and run deferred callbacks until it ends. Return whether any are still waiting."""
        self._restart()
        if not self._deferred.count:
            return False
        started_at = self.clock()
        self._reserved_s = 0.0
        for callback, vhost in self._deferred.take(lambda: self.clock() + self._reserved_s, TIME_SLICE_S):
            callback()
            started_at = self.record(started_at, callback, vhost)
            if self.is_over:
                break
        self._restart()
        return self._deferred.count > 0

    def _restart(self) -> None:
        self._end = None
        self.served.clear()

    def record(self, started_at: float, work: object, vhost: str = "") -> float:
        """Record that ``work``, a name or a callback, has run since ``started_at``. Return the current time."""
        now = self.clock()
        duration_s = now - started_at
        # Work that has taken most of the time of its caller is the more precise answer.
        if duration_s > self.slowest_s and (
            self._slowest_ended_at <= started_at or duration_s > 2 * self.slowest_s
        ):
            self.slowest_s = duration_s
            self.slowest = (work, vhost)
            self._slowest_ended_at = now
        return now
