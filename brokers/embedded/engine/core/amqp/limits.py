"""Node-wide limits on client input: memory and publish flow control."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection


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

    @property
    def is_active(self) -> bool:
        """True while any publisher waits, or would have to."""
        return bool(self.is_blocking or self.vhosts or self._waiting or self._awaiting_memory)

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
        had_alarm = bool(self.alarm)
        self.is_blocking = False
        self.alarm = ""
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
"""The state size that fits the client properties, one channel and one consumer. It never causes eviction."""
READ_GRACE_S: Final = 1800.0
"""A client that has read within this time, the default consumer timeout, may be busy with a task.

It is not closed for a few large deliveries. If memory is low, further large deliveries wait for it instead.
"""
LARGE_BYTES: Final = 256 << 10
"""Messages above this size wait for memory before they are read. Smaller connections are never paused."""
