"""The evidence of a problem: the changes before its start, and the rates before and after it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from monitoring.flows.problems import STEP_S, Change, Rates, Reason
from monitoring.flows.shares import Interval

MAX_CHANGE_AGE_S: Final = 600.0
ONSET_ERROR_S: Final = 3 * STEP_S
"""A change can be noticed this long after the estimated start of its effect."""
RATE_WINDOW_S: Final = 60.0


def remember[K, V](recent: dict[K, V], key: K, value: V, max_size: int) -> None:
    """Store ``value`` as the newest item of ``recent``, and remove the oldest item beyond ``max_size``."""
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > max_size:
        del recent[next(iter(recent))]


class ChangeLog(Struct):
    """The latest change of each kind."""

    latest: dict[str, Change] = {}

    def add(self, change: Change) -> None:
        self.latest[change.kind] = change

    def find_preceding(self, since: float) -> tuple[Change, ...]:
        """Return the changes just before ``since``. Refusals and missing consumers count while they last."""
        changes = (
            change
            for change in self.latest.values()
            if change.kind == "consumers_left"
            or (
                since - MAX_CHANGE_AGE_S <= change.at
                and (change.at <= since + ONSET_ERROR_S or change.kind == "refusal")
            )
        )
        return tuple(sorted(changes, key=lambda change: change.at))


def measure_rates(
    intervals: Sequence[Interval], since: float, at: float, reason: Reason, *, has_queue: bool = True
) -> tuple[Rates | None, Rates]:
    """Return the rates before ``since``, if there was traffic then, and the current ones."""
    has_inlet = any(interval.offered for interval in intervals)

    def measure(selected: Sequence[Interval], seconds: float) -> Rates:
        return Rates(
            published=sum(item.offered for item in selected) / seconds if has_inlet else None,
            arrived=sum(item.arrived for item in selected) / seconds,
            completed=sum(item.completed for item in selected) / seconds if has_queue else None,
            affected=max(0, sum(item.bad.get(reason, 0) for item in selected)) / seconds,
        )

    earlier = [interval for interval in intervals if interval.at <= since]
    # The traffic can have begun within the first interval, and after a long silence.
    earlier = earlier[1:] or earlier
    before = measure(earlier, abs(earlier[-1].at - earlier[0].at) + STEP_S) if earlier else None
    start = max(since, at - RATE_WINDOW_S)
    later = [interval for interval in intervals if interval.at > start + 1]
    return before, measure(later, max(STEP_S, at - start))
