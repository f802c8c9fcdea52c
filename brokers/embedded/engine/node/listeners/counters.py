"""Monotonic counters of a node's activity since it started.

Connections and queue leaders count their own events. Their totals are retained here after they are gone, so
that rates show neither a drop nor a gap when a client disconnects or a leader changes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import fields
from operator import attrgetter
from weakref import WeakKeyDictionary

from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.client import Counts
from brokers.embedded.engine.core.metadata.events import QueueCreated, QueueDeleted
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.session.leader import QueueLeader
from brokers.embedded.engine.node.queues.replicas import MessageCounts

SMOOTHING_S = 1.0
"""Time constant of the exponential smoothing: about two thirds of a change show after this time."""
RATE_HOLD_S = 2.0
"""A rate is reported for this long after its counter last changed, and then drops to zero.

A gradual decay would keep producing updates for an idle queue.
"""


class Rates:
    """Smoothed per-second rates of counters. A counter reset, as after a leader change, is ignored.

    By default, the caller samples soon after a change, so an increase counts as recent. With ``is_polled``, it
    counts as spread over the whole time since the previous sample.
    """

    __slots__ = ("_counts", "_idle_s", "_is_polled", "_rates")

    def __init__(self, counts: tuple[int, ...], *, is_polled: bool = False) -> None:
        self._is_polled = is_polled
        self._counts = counts
        self._rates = [0.0] * len(counts)
        self._idle_s = [0.0] * len(counts)
        """The time since each counter last changed, capped at ``RATE_HOLD_S``."""

    def sample(self, counts: tuple[int, ...], seconds: float) -> list[float]:
        """Update and return the rates from ``counts``, taken ``seconds`` after the previous sample."""
        for i, (count, previous) in enumerate(zip(counts, self._counts, strict=True)):
            idle_s = min(self._idle_s[i] + seconds, RATE_HOLD_S)
            if count > previous:
                elapsed_s = max(idle_s, seconds) if self._is_polled else idle_s
                weight = 1 - math.exp(-elapsed_s / SMOOTHING_S) if self._rates[i] else 1.0
                self._rates[i] += weight * ((count - previous) / elapsed_s - self._rates[i])
                idle_s = 0.0
            elif idle_s >= RATE_HOLD_S:
                self._rates[i] = 0.0
            self._idle_s[i] = idle_s
        self._counts = counts
        return self.now()

    def now(self) -> list[float]:
        """Return the rates as of the last sample."""
        return [round(rate, 1) for rate in self._rates]


QueueCounts = dict[str, int]

_CONNECTION_COUNTERS = tuple(field.name for field in fields(Counts))
_values: Callable[[Counts], tuple[int, ...]] = attrgetter(*_CONNECTION_COUNTERS)


class Counters:
    """The counters of one node."""

    def __init__(self) -> None:
        self.opened = 0
        """The number of connections opened. ``closed`` counts those that have been closed."""
        self.closed = 0
        self.declared = 0
        """The number of queue declarations, including those of existing queues."""
        self.created = 0
        """The number of queues created through this node by clients or operators. Likewise ``deleted``."""
        self.deleted = 0
        self._closed_totals: Counter[str] = Counter()
        self._closed_by_vhost: WeakKeyDictionary[VHost, Counter[str]] = WeakKeyDictionary()
        """Weak keys drop the counters of a deleted virtual host."""
        self._queues: dict[str, QueueCounts] = {}

    def on_connection_closed(self, connection: Connection, vhost: VHost | None) -> None:
        """Add the counters of a closed connection to the totals, and to those of its virtual host."""
        self.closed += 1
        counts = dict(zip(_CONNECTION_COUNTERS, _values(connection.counts), strict=True))
        self._closed_totals.update(counts)
        if vhost is not None:
            self._closed_by_vhost.setdefault(vhost, Counter()).update(counts)

    def vhost_totals(self, vhost: VHost, connections: Iterable[Connection]) -> dict[str, int]:
        """Return the totals of the open ``connections`` of a virtual host and of its closed ones."""
        return _sum_counts(connections, self._closed_by_vhost.get(vhost, Counter()))

    def has_closed_connections(self, vhost: VHost) -> bool:
        return vhost in self._closed_by_vhost

    def on_events(self, events: Iterable[object]) -> None:
        """Count the events of a command that was submitted through this node."""
        for event in events:
            self.created += isinstance(event, QueueCreated)
            self.deleted += isinstance(event, QueueDeleted)

    def add_queue_counts(self, queue_type: str, now: QueueCounts, previous: QueueCounts) -> None:
        """Add the growth of a queue's counters, from ``previous`` to ``now``, to the totals of ``queue_type``."""
        total = self._queues.setdefault(queue_type, dict.fromkeys(now, 0))
        if now != previous:
            for name, count in now.items():
                total[name] += count - previous.get(name, 0)

    def connection_totals(self, connections: Iterable[Connection]) -> dict[str, int]:
        """Return the totals of all open and closed connections."""
        connections = list(connections)
        total = _sum_counts(connections, self._closed_totals)
        channels = [channel for connection in connections for channel in connection.channels.values()]
        total["sequenced"] += sum(channel.sequenced for channel in channels)
        return total | {
            "connections_opened": self.opened,
            "connections_closed": self.closed,
            "queues_declared": self.declared,
            "queues_created": self.created,
            "queues_deleted": self.deleted,
            "channels_closed": total["channels"] - len(channels),
        }

    def queue_totals(self) -> dict[str, dict[str, int]]:
        """Return the totals of the queue leaders on this node, by queue type."""
        return {queue_type: counts.copy() for queue_type, counts in self._queues.items()}


def _sum_counts(connections: Iterable[Connection], closed: Counter[str]) -> dict[str, int]:
    # Summed by column, because this runs frequently over thousands of connections.
    columns = zip(*map(_values, [connection.counts for connection in connections]), strict=True)
    total = dict(zip(_CONNECTION_COUNTERS, map(sum, columns), strict=False))
    return {name: total.get(name, 0) + closed[name] for name in _CONNECTION_COUNTERS}


def queue_counts(leader: QueueLeader, message_counts: MessageCounts) -> QueueCounts:
    """Return a leader's counters since its election. ``dead_lettered_*`` use RabbitMQ's reason names."""
    died = message_counts.died
    return {
        "published": message_counts.published,
        "delivered": leader.deliveries.delivered,
        "acked": leader.settlements.acked,
        "redelivered": leader.deliveries.redelivered,
        "expired": message_counts.expired,
        "dropped": message_counts.dropped,
        "dead_lettered_expired": died[SettleOutcome.EXPIRE],
        "dead_lettered_rejected": died[SettleOutcome.REJECT],
        "dead_lettered_maxlen": died[SettleOutcome.DROP],
        "dead_lettered_delivery_limit": died[SettleOutcome.LIMIT],
    }
