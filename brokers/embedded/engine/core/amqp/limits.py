"""Node-wide limits on client input: event loop time, memory and publish flow control."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection

TIME_SLICE_S = 0.01
OVERRUN_S: Final = 0.04
"""Seconds past the end of a time slice after which no more client work starts in this event loop iteration."""
MAX_CONNECTIONS_PER_SLICE: Final = 128
"""A time slice also ends after the input of this many connections.

Most of them get a reply later in the iteration, which costs more than their input and is not part of the slice.
"""


class TimeSlice:
    """The share of each event loop iteration that all client input may use. ``clock()`` returns seconds.

    A few bytes of input can cause much work, such as routing to thousands of queues or matching thousands of
    bindings. Work that does not fit in the slice is deferred to the next iteration.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._end: float | None = None
        self._lanes: OrderedDict[Hashable, deque[Callable[[], None]]] = OrderedDict()
        self.deferred_count = 0
        self.served: set[Connection] = set()
        """The connections whose input was processed in this time slice."""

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

    def defer(self, callback: Callable[[], None], lane: Hashable = None) -> None:
        """Call ``callback`` in a later event loop iteration.

        Callbacks with the same ``lane`` key run in order. Lanes are served round-robin, so a long backlog in one
        lane does not delay the others.
        """
        self._lanes.setdefault(lane, deque()).append(callback)
        self.deferred_count += 1

    def run(self, action: Callable[[], None], lane: Hashable = None) -> None:
        """Call ``action`` now, or defer it if this event loop iteration has far exceeded its time slice.

        Use this for work that can arrive in bulk.
        """
        if self.is_overrun:
            self.defer(action, lane)
        else:
            action()

    def run_deferred(self) -> bool:
        """Start a new time slice and run deferred callbacks until it ends. Return whether any are still waiting."""
        self._restart()
        if not self._lanes:
            return False
        for _ in range(self.deferred_count):
            lane, waiting = self._lanes.popitem(last=False)
            callback = waiting.popleft()
            if waiting:
                self._lanes[lane] = waiting
            self.deferred_count -= 1
            callback()
            if self.is_over:
                break
        self._restart()
        return bool(self._lanes)

    def _restart(self) -> None:
        self._end = None
        self.served.clear()


class PublishFlowControl:
    """Blocks publishing on all connections of a node, or on those of some virtual hosts.

    As in RabbitMQ, a connection runs until its next publish, and then its input waits.
    """

    def __init__(self, can_route: Callable[[], bool] = lambda: True) -> None:
        self.can_route = can_route
        """True if the topology is current.

        Checked for every read, because the topology lease can expire between two ticks.
        """
        self.is_blocking = False
        """True while all virtual hosts are blocked."""
        self.alarm = ""
        """The reason sent in ``connection.blocked``.

        Empty for brief flow control, which is not reported to clients.
        """
        self.vhosts: dict[str, str] = {}
        """The virtual hosts that are blocked separately, each with a reason like ``alarm``."""
        self._waiting: dict[str, dict[Connection, None]] = {}
        self._awaiting_memory: dict[str, deque[Connection]] = {}

    def blocks(self, vhost: str) -> bool:
        return self.is_blocking or vhost in self.vhosts

    def get_reason(self, vhost: str) -> str:
        """Return why a virtual host's publishers are blocked. Empty if they are not, or only briefly."""
        return self.alarm or self.vhosts.get(vhost, "")

    def hold(self, alarm: str) -> None:
        """Start blocking all publishes."""
        self.is_blocking = True
        if alarm != self.alarm:
            self.alarm = alarm
            for vhost in self._waiting:
                self._notify(vhost)

    def hold_vhosts(self, reasons: dict[str, str]) -> None:
        """Replace the virtual hosts that are blocked separately."""
        previous, self.vhosts = self.vhosts, reasons
        for vhost, reason in reasons.items():
            if reason != previous.get(vhost, "") and vhost in self._waiting:
                self._notify(vhost)

    def _notify(self, vhost: str) -> None:
        for connection in self._waiting[vhost]:
            connection.notify_blocked()

    def release(self, max_connections: int) -> None:
        """End ``hold``, and resume up to ``max_connections`` of each virtual host. Call this repeatedly."""
        had_alarm, self.is_blocking, self.alarm = bool(self.alarm), False, ""
        for vhost, waiting in list(self._waiting.items()):
            if vhost not in self.vhosts:
                resumable = [connection for connection in waiting if not connection.is_throttled]
                for connection in resumable[:max_connections]:
                    connection.unblock()
            elif had_alarm:
                self._notify(vhost)

    def join(self, connection: Connection) -> None:
        """Register a blocked connection."""
        self._waiting.setdefault(connection.vhost, {})[connection] = None

    def leave(self, connection: Connection) -> None:
        """Unregister a connection that was unblocked or closed."""
        waiting = self._waiting.get(connection.vhost)
        if waiting is not None:
            waiting.pop(connection, None)
            if not waiting:
                del self._waiting[connection.vhost]

    def await_memory(self, connection: Connection) -> None:
        """Register a connection that has announced a message for which there is no room."""
        self._awaiting_memory.setdefault(connection.vhost, deque()).append(connection)

    def admit_messages(self) -> None:
        """Resume the connections whose messages fit now, in order. Call this periodically."""
        for vhost, waiting in list(self._awaiting_memory.items()):
            while waiting and waiting[0].resume_message():
                waiting.popleft()
            if not waiting:
                del self._awaiting_memory[vhost]


ITEM_OVERHEAD_BYTES: Final = 500
"""The estimated memory overhead of one buffered message or frame."""
CONNECTION_BYTES: Final = 10_000
"""The memory of an idle connection, including ``INCLUDED_STATE_BYTES``."""
TLS_BYTES: Final = 50_000
CHANNEL_BYTES: Final = 1700
CONSUMER_BYTES: Final = 2400
UNACKED_BYTES: Final = 200
INCLUDED_STATE_BYTES: Final = 6000
"""Enough for the client properties, one channel and one consumer. Such a connection is never evicted."""
LARGE_BYTES: Final = 256 << 10
"""A larger message waits for memory before it is read, and a connection with less memory is never paused."""
