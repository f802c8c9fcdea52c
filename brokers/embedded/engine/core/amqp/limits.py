"""Node-wide limits on client input: memory and publish flow control."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.errors import resource_error

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection


class PublishFlowControl:
    """Blocks publishing on all connections of a node.

    As in RabbitMQ, while ``is_blocking`` is set, a connection runs until its next publish, and then all of
    its input waits.
    """

    def __init__(self, can_route: Callable[[], bool] = lambda: True) -> None:
        self.can_route = can_route
        """True if the topology is current.

        Checked for every read, because the topology lease can expire between two ticks.
        """
        self.is_blocking = False
        self.alarm = ""
        """The reason sent in ``connection.blocked``.

        Empty for brief flow control, which is not reported to clients.
        """
        self._waiting: dict[Connection, None] = {}

    def hold(self, alarm: str) -> None:
        """Start blocking publishes."""
        self.is_blocking = True
        if alarm != self.alarm:
            self.alarm = alarm
            for connection in self._waiting:
                connection.notify_blocked()

    def release(self, max_connections: int) -> None:
        """Stop blocking and resume up to ``max_connections`` connections. Call repeatedly until none is waiting."""
        self.is_blocking = False
        self.alarm = ""
        for connection in list(islice(self._waiting, max_connections)):
            connection.unblock()

    def join(self, connection: Connection) -> None:
        """Register a blocked connection."""
        self._waiting[connection] = None

    def leave(self, connection: Connection) -> None:
        """Unregister a connection that was unblocked or closed."""
        self._waiting.pop(connection, None)


ITEM_OVERHEAD_BYTES: Final = 500
"""The estimated memory overhead of one buffered message or frame."""


class InputMemory:
    """Node-wide accounting of partial messages, open transactions and frames queued on busy channels.

    Only the client can release this memory, so it has its own limit and must not be able to sustain a memory
    alarm.
    """

    def __init__(self, limit: int = 1 << 30) -> None:
        self.limit = limit
        self.used = 0
        self._holding_since: dict[Connection, float] = {}
        """The time since which each connection has continuously held memory."""

    def account(self, connection: Connection, delta_bytes: int) -> None:
        """Adjust the memory held for ``connection`` by ``delta_bytes``.

        Raise ``AmqpError`` 506 if the limit is exceeded and this connection is the one to close.
        """
        self.used += delta_bytes
        connection.memory += delta_bytes
        if connection.memory:
            self._holding_since.setdefault(connection, connection.now)
        else:
            self._holding_since.pop(connection, None)
        if delta_bytes > 0:
            self.enforce_limit(connection.now, connection)

    def enforce_limit(self, now: float, current: Connection | None = None) -> None:
        """While usage exceeds ``limit``, close the connection with the highest product of bytes and holding time.

        That spares both a client that is just sending a large message and one with a small forgotten
        transaction. If the connection to close is ``current``, raise ``AmqpError`` instead.
        """
        while self.used > self.limit:
            victim = max(
                self._holding_since,
                key=lambda candidate: (
                    candidate.memory * (now - self._holding_since[candidate]),
                    candidate.memory,
                ),
            )
            error = resource_error(
                f"unfinished messages and transactions take more than {self.limit} octets of this node's memory, "
                f"{victim.memory} of them on this connection"
            )
            if victim is current:
                raise error
            victim.fail(error)
