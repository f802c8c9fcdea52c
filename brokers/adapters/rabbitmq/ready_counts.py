"""The current number of ready messages in a queue."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from typing import Final

from brokers.adapters.amqp_client import AmqpClient
from brokers.adapters.base import ClusterError, ClusterUnavailable, QueueKey
from brokers.adapters.rabbitmq.management import Management, understood

logger = logging.getLogger(__name__)

RECONNECT_INTERVAL_S: Final = 60.0
"""Time without connection attempts after AMQP was unreachable, so that a bulk operation times out only once."""

_connections: ContextVar[dict[str, AmqpClient] | None] = ContextVar("connections", default=None)
"""The connection of the current batch, by virtual host. There is at most one."""


@contextmanager
def shared_connection() -> Iterator[None]:
    """Use one connection for consecutive counts in the same virtual host, and close it at the end."""
    connections: dict[str, AmqpClient] = {}
    token = _connections.set(connections)
    try:
        yield
    finally:
        _connections.reset(token)
        for client in connections.values():
            client.close()


def _declare_passively(connect: Callable[[str], AmqpClient], queue: QueueKey) -> int:
    (vhost, name), connections = queue, _connections.get()
    if connections is None:
        with closing(connect(vhost)) as client:
            return client.count(name)[0]
    if vhost not in connections or connections[vhost].closed:
        while connections:
            connections.popitem()[1].close()
        connections[vhost] = connect(vhost)
    return connections[vhost].count(name)[0]


class ReadyCounts:
    """Counts with a passive ``queue.declare``, because the management API's statistics are seconds old.

    The statistics are the fallback if AMQP is unreachable, a connection limit is reached or the queue is exclusive.
    """

    def __init__(self, management: Management, connect: Callable[[str], AmqpClient] | None = None) -> None:
        self._api = management
        self._connect = connect
        self._reconnect_at = 0.0

    def count(self, queue: QueueKey) -> int | None:
        """Return the count, or None if it is unknown. Raises ``NotFound``."""
        if self._connect is not None and time.monotonic() >= self._reconnect_at:
            try:
                return _declare_passively(self._connect, queue)
            except ClusterError as error:
                logger.info("counting queue %r from statistics instead of AMQP: %s", queue, error)
                if isinstance(error, ClusterUnavailable):
                    self._reconnect_at = time.monotonic() + RECONNECT_INTERVAL_S
        with understood():
            ready = self._api.get("queues", *queue).get("messages_ready")
            return None if ready is None else int(ready)
