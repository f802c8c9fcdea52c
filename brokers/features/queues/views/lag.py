"""Consumer lag and replica lag, worst first."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django.http import QueryDict
from django.utils.translation import gettext_lazy as _

from brokers.adapters.listing import search_matcher
from brokers.domain.types import Queue, QueueKey, Replica
from brokers.framework.live.history import RecentSamples, Sample
from brokers.framework.live.page import Context, Page, Part, Rows
from brokers.framework.live.state import State
from brokers.framework.live.table import Column, Table, paginate
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.form_values import parse_filters

TREND_WINDOW_S: Final = 30.0
"""The window over which a queue's growth rate is measured."""
STEADY_RATE_PER_S: Final = 0.05
"""A queue that grows or drains by at most this many messages per second is shown as steady."""
MAX_REPLICAS_SHOWN: Final = 50
"""Max number of lagging replicas on the Lag page. The Replicas page lists all of them."""


@dataclass(frozen=True, slots=True)
class Lag:
    """A queue's consumer lag. ``growth`` is in messages per second, and negative while the queue drains."""

    queue: Queue
    growth: float | None
    depths: tuple[int, ...] = ()

    @property
    def key(self) -> QueueKey:
        return self.queue.key

    @property
    def drains_in(self) -> float:
        """Seconds until the queue is empty at the current rate, or infinity if it will not become empty."""
        if not self.queue.depth:
            return 0.0
        seconds = self.queue.estimate_drain_s(self.drain_rate) if self.trend == "draining" else None
        return math.inf if seconds is None else seconds

    @property
    def is_stuck(self) -> bool:
        """True if the backlog shrinks, but its oldest message makes no progress."""
        return self.trend == "draining" and self.drains_in == math.inf

    @property
    def drain_rate(self) -> float:
        """The net number of messages removed per second."""
        return max(0.0, -(self.growth or 0.0))

    @property
    def trend(self) -> str:
        """One of "growing", "draining", "steady" and "unknown"."""
        if self.growth is None:
            return "unknown"
        return (
            "growing"
            if self.growth > STEADY_RATE_PER_S
            else "draining"
            if self.growth < -STEADY_RATE_PER_S
            else "steady"
        )


@dataclass(frozen=True, slots=True)
class LaggingReplica:
    """A replica that is down or behind its leader."""

    queue: Queue
    replica: Replica

    @property
    def sort_key(self) -> tuple[bool, float, int]:
        """The severity: whether the replica is down, then seconds behind, then Raft log entries behind."""
        replica = self.replica
        return replica.role == "down", replica.lag_seconds or 0.0, replica.lag or 0


TABLE: Final = Table[Lag](
    (
        Column("name", _("Queue"), lambda lag: (lag.queue.name.casefold(), lag.queue.name, lag.queue.vhost)),
        Column("depth", _("Messages"), lambda lag: lag.queue.depth or 0, numeric=True),
        Column("overdue", _("Lag"), lambda lag: lag.queue.lag or 0.0, numeric=True),
        Column("oldest", _("Oldest"), lambda lag: lag.queue.oldest_age or 0.0, numeric=True),
        Column("trend", _("Trend"), lambda lag: lag.growth or 0.0, numeric=True),
        Column("drains", _("Estimated time to drain"), lambda lag: lag.drains_in, numeric=True),
        Column("publish", _("Publish rate"), lambda lag: lag.queue.publish_rate or 0.0, numeric=True),
        Column("ack", _("Ack rate"), lambda lag: lag.queue.ack_rate or 0.0, numeric=True),
        Column("consumers", _("Consumers"), lambda lag: lag.queue.consumer_count.known_part, numeric=True),
    ),
    sort="-overdue",
)


class LagPage(Page):
    """The queues that have a backlog, and the replicas that lag."""

    permission = VIEW
    template = "queues/lag/page.html"
    supports_queue_scope = True
    section = "lag"
    csv_columns = Queue

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = TABLE.clean(query) | parse_filters(query, "q")
        params.pop("columns", None)
        return params

    def records(self, state: State) -> Iterator[Queue]:
        return (
            lag.queue for lag in self._filtered_lags(state, state.derive("lags", lambda: queue_lags(state)))
        )

    def context(self, state: State) -> dict[str, Any]:
        lags = state.derive("lags", lambda: queue_lags(state))
        matching = self._filtered_lags(state, lags)
        page_slice = paginate(matching, self.params, len(lags))
        lagging = state.derive("replicas behind", lambda: lagging_replicas(state))
        return {
            "rows": [Lag(lag.queue, lag.growth, state.depths(lag.key)) for lag in page_slice.rows],
            "slice": page_slice,
            "backlog_queue_count": len(lags),
            "queue_count": len(state.queues),
            "headings": TABLE.headings(self),
            "lagging_replicas": lagging[:MAX_REPLICAS_SHOWN],
            "lagging_count": len(lagging),
            "total_backlog": sum(lag.queue.depth or 0 for lag in lags),
            "without_statistics": state.totals.without_statistics,
            "growing_count": sum(lag.trend == "growing" for lag in lags),
            "has_unknown_trends": state.totals.without_statistics or any(lag.growth is None for lag in lags),
            "without_consumers_count": sum(lag.queue.consumers == 0 for lag in lags),
            "oldest_age": max(
                (age for lag in lags if (age := lag.queue.oldest_age) is not None), default=None
            ),
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        yield Part("queues/lag/_metrics.html")
        yield Rows(
            "queues/lag/_rows.html", "queues/lag/_row.html", "row", context["rows"], key=lambda row: row.key
        )
        yield Part("components/_count.html")
        yield Part("queues/lag/_replicas.html")

    def _filtered_lags(self, state: State, lags: Sequence[Lag]) -> list[Lag]:
        sort = self.params.get("sort", TABLE.sort)
        matching = state.derive(f"lags by {sort}", lambda: TABLE.sorted(lags, self.params))
        if search := self.params.get("q"):
            matches = search_matcher(search)
            matching = [lag for lag in matching if matches(lag.key)]
        return matching


def queue_lags(state: State) -> list[Lag]:
    """Return the queues that have a backlog and expect consumers, sorted by name."""
    now = state.sampled
    queues = (
        queue
        for queue in state.queues.copy().values()
        if queue.ready is not None and queue.depth and queue.expects_consumers
    )
    return [
        Lag(queue, growth_rate(queue, state.histories.get(queue.key), now))
        for queue in sorted(queues, key=lambda queue: (queue.name, queue.vhost))
    ]


def growth_rate(queue: Queue, history: RecentSamples | None, now: float) -> float | None:
    """Return a queue's growth in messages per second over ``TREND_WINDOW_S``.

    Falls back to the publish rate minus the ack rate if there are too few samples.
    """
    if queue.depth is None:
        return None
    baseline = None
    for sample in history or ():
        if baseline is not None and sample.at > now - TREND_WINDOW_S:
            break
        baseline = sample if sample.has_depth else None
    if baseline is None or now - baseline.at < TREND_WINDOW_S / 6:
        if queue.inflow_rate is None or queue.ack_rate is None:
            return None
        return queue.inflow_rate - queue.ack_rate
    # A sample is valid until the next one, so an older sample gives the depth at the start of the window.
    seconds = min(TREND_WINDOW_S, now - baseline.at)
    growth = (queue.depth - baseline.ready - baseline.unacked) / seconds
    if growth > 0 and (peak := _find_ended_burst(queue, history or (), now)) is not None:
        return min(0.0, (queue.depth - peak.ready - peak.unacked) / (now - peak.at))
    return growth


def _find_ended_burst(queue: Queue, history: Iterable[Sample], now: float) -> Sample | None:
    """Return the recent peak of a backlog of messages that became due, if they no longer add to it."""
    if queue.due_rate is None or queue.due_rate > (queue.ack_rate or 0):
        return None
    recent = (sample for sample in history if sample.has_depth and now - TREND_WINDOW_S < sample.at < now)
    return max(recent, key=lambda sample: sample.ready + sample.unacked, default=None)


def lagging_replicas(state: State) -> list[LaggingReplica]:
    """Return the replicas that are down or lagging, worst first."""
    lagging = [
        LaggingReplica(queue, replica)
        for queue in state.queues.copy().values()
        for replica in queue.replicas
        if replica.role == "down" or (replica.role != "leader" and replica.behind)
    ]
    lagging.sort(key=lambda row: row.sort_key, reverse=True)
    return lagging
