"""Monotonic counters of a node's activity since it started.

Connections and queue leaders count their own events. Their totals are retained here after they are gone, so
that rates show neither a drop nor a gap when a client disconnects or a leader changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import fields
from itertools import islice
from operator import add, attrgetter, sub
from typing import Final
from weakref import WeakKeyDictionary

from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.client import Counts
from brokers.embedded.engine.core.histograms import Histogram
from brokers.embedded.engine.core.metadata.events import QueueCreated, QueueDeleted
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.node.queues.replicas import MessageCounts

RATE_WINDOW_S: Final = 5.0
"""Rates are averages over this time, which is RabbitMQ's default statistics interval."""
MAX_SAMPLE_DELAY_S: Final = 1.0
"""A caller that samples on changes is assumed to do so within this time."""
MERGE_INTERVAL_S: Final = 0.5
"""Increases within this time are stored as one, which bounds the cost of frequent samples."""
LOSS_REPORT_S: Final = 60.0
MAX_LOSS_KEYS: Final = 20


class Rates:
    """The per-second rates of counters over the last ``RATE_WINDOW_S``. A counter reset is ignored.

    With ``was_idle``, the counters are known not to have changed before. Otherwise the first rates cover only the
    observed time.
    """

    __slots__ = ("_counts", "_increases", "_observed_s", "_rates")

    def __init__(self, counts: tuple[int, ...], *, was_idle: bool = False) -> None:
        self._counts = counts
        self._observed_s = RATE_WINDOW_S if was_idle else 0.0
        self._increases: list[tuple[float, float, list[int]]] = []
        """(start, end, increase of each counter), oldest first. The times are values of ``_observed_s``."""
        self._rates = [0.0] * len(counts)

    def sample(self, counts: tuple[int, ...], seconds: float, *, is_prompt: bool = False) -> list[float]:
        """Update and return the rates from ``counts``, taken ``seconds`` after the previous sample.

        An increase counts as spread over that time. If the caller samples promptly after each change
        (``is_prompt``), the first increase after an idle period counts as recent instead.
        """
        is_recent = is_prompt and not self._increases
        now = self._observed_s = self._observed_s + seconds
        increases = self._increases = [item for item in self._increases if item[1] > now - RATE_WINDOW_S]
        if counts != self._counts:
            start = now - (min(seconds, MAX_SAMPLE_DELAY_S) if is_recent else seconds)
            increase = [max(0, count - before) for count, before in zip(counts, self._counts, strict=True)]
            if increases and now - increases[-1][0] < MERGE_INTERVAL_S:
                start, _, earlier = increases.pop()
                increase = list(map(add, earlier, increase, strict=True))
            increases.append((start, now, increase))
            self._counts = counts
        if not increases:
            self._rates = [0.0] * len(counts)
            return self._rates
        start, end, _ = increases[0]
        expired_share = max(0.0, now - RATE_WINDOW_S - start) / (end - start)
        # A prompt sample ends with its burst, so a short observation would exaggerate the rate.
        window_s = min(max(now, MAX_SAMPLE_DELAY_S) if is_prompt else now, RATE_WINDOW_S)
        columns = zip(*(item[2] for item in increases), strict=True)
        self._rates = [round((sum(column) - column[0] * expired_share) / window_s, 1) for column in columns]
        return self._rates

    def now(self) -> list[float]:
        """Return the rates as of the last sample."""
        return self._rates

    @property
    def valid_for_s(self) -> float | None:
        """The time after the last sample at which the rates change without an event, or None if they do not."""
        if not self._increases:
            return None
        if self._observed_s < RATE_WINDOW_S:
            return 0.0
        return self._increases[0][1] + RATE_WINDOW_S - self._observed_s


class RecentLosses:
    """Counts lost messages or sessions by key, and reports each for long enough that one loss raises an alert."""

    __slots__ = ("_losses",)

    def __init__(self) -> None:
        self._losses: dict[str, tuple[int, float]] = {}
        """The count of each key, and the time at which it expires."""

    def add(self, key: str, count: int, now: float) -> None:
        if key in self._losses or len(self._losses) < MAX_LOSS_KEYS:
            self._losses[key] = (self._losses.get(key, (0, now))[0] + count, now + LOSS_REPORT_S)

    def report(self, now: float) -> dict[str, int]:
        """Return the counts, after removing those that have not grown for ``LOSS_REPORT_S``."""
        self._losses = {key: loss for key, loss in self._losses.items() if now < loss[1]}
        return {key: loss[0] for key, loss in self._losses.items()}


QueueCounts = dict[str, int]

_CONNECTION_COUNTERS: Final = tuple(field.name for field in fields(Counts))
_values: Callable[[Counts], tuple[int, ...]] = attrgetter(*_CONNECTION_COUNTERS)
_TALLIED: Final = [*_CONNECTION_COUNTERS, "open_sequenced", "open_channels", "consumers", "publishers"]
_Tally = tuple[tuple[str, str, int], tuple[int, ...]]
"""A connection's virtual host, user and number of channels, and its values of ``_TALLIED``."""
_NO_TALLY: Final[_Tally] = ("", "", 0), (0,) * len(_TALLIED)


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
        self.expired_queues = RecentLosses()
        self.session_takeovers = RecentLosses()
        self._closed_totals: Counter[str] = Counter()
        self._closed_by_vhost: WeakKeyDictionary[VHost, Counter[str]] = WeakKeyDictionary()
        """Weak keys drop the counters of a deleted virtual host."""
        self._queues: dict[str, QueueCounts] = {}
        self._body_sizes = Histogram()
        self.uncounted: dict[Connection, None] = {}
        """The connections that have had input or output since they were last counted. Their drivers add them."""
        self._tallies: dict[Connection, _Tally] = {}
        self._open_totals = _NO_TALLY[1]
        """The sum of ``_tallies``."""
        self._clients: dict[str, dict[str, int]] = {"vhosts": {}, "users": {}, "user_channels": {}}

    def _count(self, connections: list[Connection]) -> None:
        """Replace the tallies of ``connections``, so that idle connections cost the statistics nothing."""
        added = [self._open_totals]
        removed = [_NO_TALLY[1]]
        for connection in connections:
            self.uncounted.pop(connection, None)
            if connection.body_sizes:
                self._body_sizes.merge(connection.body_sizes.items())
                connection.body_sizes.clear()
            before = self._tallies.pop(connection, _NO_TALLY)
            after = _NO_TALLY
            if not connection.is_released:
                after = self._tallies[connection] = _tally(connection)
                if connection.is_direct:  # It has no socket that reports activity, and it closes soon.
                    self.uncounted[connection] = None
            if before[0] != after[0]:
                self._count_client(*before[0], sign=-1)
                self._count_client(*after[0], sign=1)
            removed.append(before[1])
            added.append(after[1])
        sums = [map(sum, zip(*tallies, strict=True)) for tallies in (added, removed)]
        self._open_totals = tuple(map(sub, *sums, strict=False))

    def _count_client(self, vhost: str, user: str, channels: int, sign: int) -> None:
        changes = [("vhosts", vhost, 1), ("users", user, 1), ("user_channels", user, channels)]
        for kind, name, count in changes if vhost else []:
            counts = self._clients[kind]
            if total := counts.pop(name, 0) + sign * count:
                counts[name] = total

    def count_oldest(self, limit: int) -> None:
        """Count up to ``limit`` of the ``uncounted`` connections, which leaves less work for ``open_totals``."""
        self._count(list(islice(self.uncounted, limit)))

    def open_totals(self) -> dict[str, int]:
        """Return the totals of the open connections, by the names in ``_TALLIED``."""
        self._count(list(self.uncounted))
        return dict(zip(_TALLIED, self._open_totals, strict=True))

    def clients(self) -> dict[str, dict[str, int]]:
        """Return the number of connections by virtual host and by user, and of channels by user."""
        self.open_totals()
        return {kind: counts.copy() for kind, counts in self._clients.items()}

    def body_sizes(self) -> Histogram:
        """Return the sizes of all messages that clients have published since the node started."""
        self.open_totals()
        return self._body_sizes

    def on_connection_closed(self, connection: Connection, vhost: VHost | None) -> None:
        """Add the counters of a closed connection to the totals, and to those of its virtual host."""
        self.closed += 1
        self._count([connection])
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
            if isinstance(event, QueueCreated):
                self.created += 1
            if isinstance(event, QueueDeleted) and not event.info.is_deleted:
                self.deleted += 1

    def add_queue_counts(self, queue_type: str, now: QueueCounts, previous: QueueCounts) -> None:
        """Add the growth of a queue's counters, from ``previous`` to ``now``, to the totals of ``queue_type``."""
        total = self._queues.setdefault(queue_type, dict.fromkeys(now, 0))
        if now != previous:
            for name, count in now.items():
                total[name] += count - previous.get(name, 0)

    def connection_totals(self) -> dict[str, int]:
        """Return the totals of all open and closed connections."""
        current = self.open_totals()
        total = {name: current[name] + self._closed_totals[name] for name in _CONNECTION_COUNTERS}
        total["sequenced"] += current["open_sequenced"]
        return total | {
            "connections_opened": self.opened,
            "connections_closed": self.closed,
            "queues_declared": self.declared,
            "queues_created": self.created,
            "queues_deleted": self.deleted,
            "channels_closed": total["channels"] - current["open_channels"],
        }

    def queue_totals(self) -> dict[str, dict[str, int]]:
        """Return the totals of the queue leaders on this node, by queue type."""
        return {queue_type: counts.copy() for queue_type, counts in self._queues.items()}


def _tally(connection: Connection) -> _Tally:
    channels = connection.channels
    sequenced = consumers = publishers = 0
    for channel in channels.values():
        sequenced += channel.sequenced
        if connection.vhost != CONSOLE_VHOST:
            consumers += len(channel.consumers)
            if channel.published > 0:
                publishers += 1
    values: tuple[int, ...] = (*_values(connection.counts), sequenced, len(channels), consumers, publishers)
    return (connection.vhost, connection.user, len(channels)), values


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
