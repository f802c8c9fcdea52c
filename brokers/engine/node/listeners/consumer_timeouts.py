"""Consumer timeout: closes channels that leave a delivery unacknowledged too long, which requeues
their messages.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from brokers.engine.core.amqp.consumer import Consumer
from brokers.engine.core.amqp.unacked import DEFAULT_ACK_TIMEOUT_MS
from brokers.engine.core.session.stream import OFFSET_ARGUMENT
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.engine.node.listeners.amqp import ClientSockets
    from brokers.engine.node.queues.manager import Queues

MAX_CHECK_INTERVAL_S = 15.0
"""Channels are checked at this interval, or at a quarter of the shortest timeout if that is less."""

_log = logging.getLogger(__name__)


class AckTimeouts:
    """Periodically checks all channels of a node for overdue acknowledgements."""

    def __init__(self, queues: Queues, sockets: ClientSockets) -> None:
        self._queues = queues
        self._sockets = sockets
        self._default_timeout_ms = env.MQ_CONSUMER_TIMEOUT
        self._next_check_at = 0.0
        self._max_interval_s = self._interval_s = min(
            MAX_CHECK_INTERVAL_S, (self._default_timeout_ms or DEFAULT_ACK_TIMEOUT_MS) / 4000
        )

    def check(self, now: float) -> None:
        """Close the channels whose oldest delivery is overdue, if a check is due."""
        if now < self._next_check_at:
            return
        self._interval_s = self._max_interval_s
        for connection in tuple(self._sockets.by_connection):
            if connection.is_closed:
                continue
            for channel in tuple(connection.channels.values()):
                error = channel.ack_timeout.check(channel, now, self._timeout_ms)
                if error is not None:
                    _log.warning("channel %d of %s closed: %s", channel.number, connection.peer, error)
                    channel.fail(error)
        self._next_check_at = now + self._interval_s

    def _timeout_ms(self, consumer: Consumer) -> int | None:
        """Return the consumer's timeout, and shorten the check interval to match it."""
        timeout_ms = self.timeout_of(consumer)
        if timeout_ms is not None:
            self._interval_s = min(self._interval_s, timeout_ms / 4000)
        link = getattr(consumer, "queue", None)
        if link is not None and self._queues.has_outdated_settings(link.group):
            return None  # A timeout counts toward the delivery limit.
        return timeout_ms

    def timeout_of(self, consumer: Consumer) -> int | None:
        """Return the timeout from the consumer's arguments, else the queue's settings, else the node's."""
        if OFFSET_ARGUMENT in consumer.arguments:
            # A consumer that reads from an offset does not withhold messages from other consumers.
            return None
        requested = consumer.arguments.get("x-consumer-timeout")
        link = getattr(consumer, "queue", None)
        settings = self._queues.settings(link.group) if link is not None else None
        timeout_ms = settings.consumer_timeout if settings is not None else None
        if isinstance(requested, int) and not isinstance(requested, bool) and requested > 0:
            timeout_ms = requested
        if timeout_ms is None:
            timeout_ms = self._default_timeout_ms
        return timeout_ms or None
