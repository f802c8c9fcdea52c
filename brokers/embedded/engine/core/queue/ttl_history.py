"""The message TTLs that a queue had when its messages arrived. As in RabbitMQ, a change affects only later ones."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from brokers.embedded.engine.core.queue.intervals import IntervalSet

MAX_TTL_PERIODS: Final = 256

TtlHistory = list[tuple[int, int]]
"""The first position and the TTL (ms) of each period, in order. The first period starts at position 0."""


def add_period(history: TtlHistory, position: int, ttl: int, settled: IntervalSet) -> TtlHistory:
    """Return ``history`` with ``ttl`` from ``position`` on, and without the periods whose messages have left."""
    history = [*history, (position, ttl)]
    periods = [
        period for period, (end, _) in pairwise(history) if settled.next_gap(period[0], end)[0] < end
    ] + history[-1:]
    # Merged periods get the longer TTL, so that no message expires early.
    merged_count = 2 if len(periods) > MAX_TTL_PERIODS else 1
    return [(0, max(period[1] for period in periods[:merged_count])), *periods[merged_count:]]
