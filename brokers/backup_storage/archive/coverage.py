"""The time ranges that an archive does not cover. Every other time of its recovery window can be restored."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final, Literal

from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

MAX_STALENESS_S: Final = 10.0
"""A time is covered only if the archived state is at most this much older."""
MAX_OPEN_GAPS: Final = 50
"""If more queues than this lag at once, their gaps are replaced by one gap for all queues."""
MAX_CLOSED_GAPS: Final = 200
MAX_EXCLUDED_OUTAGES: Final = 10
"""Once gaps are merged, only this many of the longest outages extend the retention period."""

Key = tuple[str, ...]
"""The ``SourceKey`` of a queue."""
ALL_QUEUES: Final[Key] = ()
Reason = Literal["lag", "outage", "restart", "timeline", "clock", "damage"]
REASON_LABELS: Final[Mapping[Reason, str]] = {
    "lag": gettext_noop("the log could not be read"),
    "outage": gettext_noop("archiving was interrupted"),
    "restart": gettext_noop("a new base snapshot was needed"),
    "timeline": gettext_noop("the cluster's history changed, and a new timeline started"),
    "clock": gettext_noop("the archiver's clock was set back"),
    "damage": gettext_noop("archive files are missing or corrupt"),
}
"""The label of each reason for a gap, in ascending order of severity."""


@dataclass(frozen=True, slots=True)
class Gap:
    """A time range to which the archive cannot restore ``queue``.

    It excludes both ``start`` and ``end``. An ``end`` of None means that the gap is still open.
    """

    start: float
    end: float | None
    reason: Reason
    queue: Key = ALL_QUEUES

    @property
    def label(self) -> str:
        return _(REASON_LABELS[self.reason])

    @property
    def rounded_end(self) -> int | None:
        """The first whole second after the gap. Users enter the time that is shown, so it must be covered."""
        return None if self.end is None else math.ceil(self.end)

    def overlaps(self, start: float, end: float) -> bool:
        """Return whether any time from ``start`` to ``end``, inclusive, is in the gap."""
        return self.start < end and (self.end is None or start < self.end)


def latest_covered(gaps: Iterable[Gap], moment: float) -> float:
    """Return the latest time up to ``moment`` that is covered for all queues."""
    for gap in sorted(gaps, key=lambda gap: gap.start, reverse=True):
        if gap.overlaps(moment, moment):
            moment = gap.start
    return moment


def retention_start(gaps: Sequence[Gap], moment: float, retention_s: float) -> float:
    """Return the earliest time to retain at ``moment``.

    Outages do not count toward ``retention_s``. A clock that jumps forward looks like an outage, and must not
    cause data to be deleted.
    """
    start = moment - retention_s
    outages = [(gap.start, gap.end) for gap in gaps if gap.reason == "outage" and gap.end is not None]
    # Merged gaps also include archived time. Without a limit, they could prevent all pruning.
    if len(gaps) >= MAX_CLOSED_GAPS:
        outages = sorted(outages, key=lambda outage: outage[1] - outage[0])[-MAX_EXCLUDED_OUTAGES:]
    for outage_start, outage_end in sorted(outages, reverse=True):
        if outage_end > start:
            start -= outage_end - outage_start
    return start


def advance(
    gaps: Sequence[Gap], previous: float, moment: float, lagging: Mapping[Key, Reason]
) -> tuple[Gap, ...]:
    """Return the archive's unrestorable time ranges (gaps), updated for the archiving round at ``moment``.

    The round did not archive the ``lagging`` queues. ``previous`` is the time of the round before it.
    """
    closed = [gap for gap in gaps if gap.end is not None]
    opened = {gap.queue: gap for gap in gaps if gap.end is None and gap.reason != "damage"}
    closed += [replace(gap, end=moment) for gap in gaps if gap.end is None and gap.reason == "damage"]
    if moment - previous > MAX_STALENESS_S:
        closed.append(Gap(previous, moment, "outage"))
    if len(lagging) > MAX_OPEN_GAPS or ALL_QUEUES in lagging:
        lagging = {ALL_QUEUES: _most_severe(lagging.values())}
    current = []
    for key, reason in lagging.items():
        # A gap continues every open gap that may have included its queue.
        earlier = [gap for gap in opened.values() if ALL_QUEUES in (key, gap.queue) or gap.queue == key]
        start = min((gap.start for gap in earlier), default=previous)
        current.append(Gap(start, None, _most_severe([reason, *(gap.reason for gap in earlier)]), key))
    for key, gap in opened.items():
        if key not in lagging and ALL_QUEUES not in lagging:
            closed.append(replace(gap, end=moment))
    if opened and not lagging:
        # A short lag needs no gap, because recovery can use the last round that archived all queues.
        start = latest_covered(closed, previous)
        recent = [gap for gap in closed if gap.overlaps(start, moment)]
        if moment - start <= MAX_STALENESS_S and all(gap.reason == "lag" for gap in recent):
            closed = [gap for gap in closed if gap not in recent]
    return (*_merge_excess_gaps(closed), *current)


def _most_severe(reasons: Iterable[Reason]) -> Reason:
    return max(reasons, key=list(REASON_LABELS).index)


def _merge_excess_gaps(closed: list[Gap]) -> list[Gap]:
    """Merge the closest gaps until their number is within the limit. Merging only makes gaps larger.

    Only the shorter half of the pairs are candidates. ``retention_start`` depends on that: a long outage keeps
    its reason, and no gap grows until it includes most of the archived time.
    """
    closed.sort(key=lambda gap: gap.start)
    while len(closed) > MAX_CLOSED_GAPS:
        distances = [second.start - (first.end or 0.0) for first, second in pairwise(closed)]
        lengths = [
            max(first.end or 0.0, second.end or 0.0) - first.start for first, second in pairwise(closed)
        ]
        shorter_half = sorted(range(len(lengths)), key=lengths.__getitem__)[: max(1, len(lengths) // 2)]
        at = min(shorter_half, key=distances.__getitem__)
        first, second = closed[at : at + 2]
        end = max(first.end or 0.0, second.end or 0.0)
        queue = first.queue if first.queue == second.queue else ALL_QUEUES
        closed[at : at + 2] = [Gap(first.start, end, _most_severe((first.reason, second.reason)), queue)]
    return closed
