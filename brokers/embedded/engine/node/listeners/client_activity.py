"""Records recent client actions on queues, so that operators can find out which client performed one."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from brokers.embedded.engine.control.rows import ClientAction, QueueAction, Row, row_of
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import (
    ClientConnection,
    ReplyCallback,
)
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, QueueInfo
from brokers.embedded.engine.node.observers import observer

MAX_ENTRIES: Final = 500
"""Number of recent actions retained. The limit applies separately to queue actions and consumer actions."""
MAX_API_CHANGES: Final = 5000
"""Number of recent changes through the HTTP API that are retained until the console collects them."""
MAX_NAME_CHARS: Final = 255
DEDUPLICATION_WINDOW_S: Final = 60.0
"""A repeated action of a client is not recorded within this time. Some clients resubscribe for every message."""

Key = tuple[QueueAction, int, str, str]
"""The action, the queue's group, and the client's user and host."""


class ClientActivity:
    """A bounded log of client actions, except those on exclusive and auto-delete queues.

    ``clock`` returns Unix time in milliseconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._queues: OrderedDict[Key, Row] = OrderedDict()
        self._consumers: OrderedDict[Key, Row] = OrderedDict()
        self._api_changes: deque[Row] = deque(maxlen=MAX_API_CHANGES)

    def since(self, at: float) -> list[Row]:
        """Return the ``ClientAction`` rows at or after ``at`` (Unix time in seconds)."""
        return [
            row for entries in (self._queues, self._consumers) for row in entries.values() if row["at"] >= at
        ]

    def api_changes_since(self, at: float) -> list[Row]:
        """Return the ``ClientAction`` rows of the changes through the HTTP API at or after ``at``."""
        return [row for row in self._api_changes if row["at"] >= at]

    def record_api_change(self, row: Row) -> None:
        """Record a ``ClientAction`` row with the current time."""
        self._api_changes.append({**row, "at": round(self._clock() / 1000, 3)})

    def wrap_callback(
        self,
        connection: ClientConnection,
        method: m.Method,
        queue: QueueInfo | None,
        find_queue: Callable[[str], QueueInfo | None],
        done: ReplyCallback,
    ) -> ReplyCallback:
        """Wrap ``done`` to record a successful ``method``. ``queue`` is None if it does not exist yet."""
        if isinstance(method, m.QueueDeclare) and queue is None and not method.passive:

            def on_declared(reply: m.Method | AmqpError | None) -> None:
                name = reply.queue if isinstance(reply, m.QueueDeclareOk) else method.queue
                if not isinstance(reply, AmqpError) and (declared_queue := find_queue(name)) is not None:
                    self.record("declared", connection, declared_queue)
                done(reply)

            return on_declared
        if queue is None or not isinstance(method, m.QueueDelete | m.QueuePurge):
            return done
        action: QueueAction = "deleted" if isinstance(method, m.QueueDelete) else "purged"

        def on_finished(reply: m.Method | AmqpError | None) -> None:
            if not isinstance(reply, AmqpError):
                message_count = (
                    reply.message_count if isinstance(reply, m.QueueDeleteOk | m.QueuePurgeOk) else None
                )
                self.record(action, connection, queue, message_count)
            done(reply)

        return on_finished

    @observer
    def record(
        self, action: QueueAction, connection: ClientConnection, queue: QueueInfo, messages: int | None = None
    ) -> None:
        if queue.exclusive is not None or queue.auto_delete or queue.vhost == CONSOLE_VHOST:
            return
        at = self._clock() / 1000
        peer = connection.peer.partition(" -> ")[0]
        entries = self._consumers if action in ("consumes", "left") else self._queues
        key = action, queue.group, connection.user, peer.rpartition(":")[0]
        previous = entries.get(key)
        if previous is not None and 0 <= at - previous["at"] < DEDUPLICATION_WINDOW_S:
            return
        name = connection.client_properties.get("connection_name")
        entries[key] = row_of(
            ClientAction,
            at=round(at, 3),
            act=action,
            vhost=queue.vhost,
            queue=queue.name,
            user=connection.user,
            peer=peer,
            name=name[:MAX_NAME_CHARS] if isinstance(name, str) else "",
            messages=messages,
        )
        entries.move_to_end(key)
        if len(entries) > MAX_ENTRIES:
            entries.popitem(last=False)
