"""The task statistics of one virtual host for the last minutes, and the gaps in them. Times are Unix times."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, Literal

import msgspec

from brokers.features.celery_tasks.outcomes import Outcome
from brokers.models import TaskSubscription

WINDOW_S: Final = 300
BUCKET_S: Final = 60
MAX_TASK_NAMES: Final = 500
"""Pairs of a queue and a task name. Further tasks are counted under the empty name."""
MAX_GAPS: Final = 10
MAX_AGE_S: Final = 30
"""Statistics that were saved longer ago than this are unknown."""
MIN_FAILURES: Final = 10
"""Fewer failures in the window can be chance, unless nearly all runs of the task have failed."""
MIN_CONSTANT_FAILURES: Final = 3
CONSTANT_FAILURE_SHARE: Final = 0.75

GapCause = Literal["disconnected", "overflow"]


@dataclass(slots=True)
class EventGap:
    """A time range in which events may have been lost."""

    start: float
    end: float
    cause: GapCause


@dataclass(slots=True)
class _Bucket:
    start: float
    outcomes: dict[str, int] = field(default_factory=dict)
    timed_runs: int = 0
    total_runtime_s: float = 0.0
    max_runtime_s: float = 0.0
    exception_type: str = ""


@dataclass(frozen=True, slots=True)
class TaskSummary:
    """The runs of one task name in the last five minutes. Rates are per second. Only successes are timed."""

    name: str
    succeeded: int
    retried: int
    failed: int
    rate: float
    failure_rate: float
    mean_runtime_s: float | None
    max_runtime_s: float | None
    exception_type: str

    @property
    def failure_share(self) -> float:
        """The fraction of the finished tasks that have failed, or 0 if the failures are too few to judge."""
        share = self.failed / max(1, self.failed + self.succeeded)
        required = MIN_CONSTANT_FAILURES if share >= CONSTANT_FAILURE_SHARE else MIN_FAILURES
        return share if self.failed >= required else 0.0


@dataclass(slots=True)
class TaskStatistics:
    """The content of ``TaskSubscription.statistics``."""

    started_at: float = 0.0
    updated_at: float = 0.0
    ignored_count: int = 0
    gaps: list[EventGap] = field(default_factory=list)
    unkept_counts: dict[str, int] = field(default_factory=dict)
    """By queue, the failed and lost tasks that its failed-task queue could not take."""
    buckets: dict[str, dict[str, list[_Bucket]]] = field(default_factory=dict)
    """By queue and task name, oldest first."""

    def is_current(self, now: float) -> bool:
        return abs(now - self.updated_at) <= MAX_AGE_S

    def record_gap(self, start: float, end: float, cause: GapCause) -> None:
        if self.gaps and self.gaps[-1].cause == cause and start <= self.gaps[-1].end:
            self.gaps[-1].end = end
        else:
            self.gaps = [*self.gaps, EventGap(start, end, cause)][-MAX_GAPS:]

    def record_unkept(self, queue: str, count: int) -> None:
        if count:
            self.unkept_counts[queue] = self.unkept_counts.get(queue, 0) + count

    def advance(self, now: float) -> None:
        """Move the window to ``now``."""
        self.started_at = self.started_at or now
        self.updated_at = now
        for queue, tasks in list(self.buckets.items()):
            for name, buckets in list(tasks.items()):
                tasks[name] = [bucket for bucket in buckets if self._window_start <= bucket.start <= now]
                if not tasks[name]:
                    del tasks[name]
            if not tasks:
                del self.buckets[queue]

    @property
    def _window_start(self) -> float:
        return (self.updated_at - WINDOW_S) // BUCKET_S * BUCKET_S + BUCKET_S

    def add(self, queue: str, run: Outcome) -> None:
        tasks = self.buckets.setdefault(queue, {})
        start = self.updated_at // BUCKET_S * BUCKET_S
        has_room = run.name in tasks or sum(map(len, self.buckets.values())) < MAX_TASK_NAMES
        buckets = tasks.setdefault(run.name if has_room else "", [])
        if not buckets or buckets[-1].start != start:
            buckets.append(_Bucket(start, exception_type=buckets[-1].exception_type if buckets else ""))
        bucket = buckets[-1]
        bucket.outcomes[run.state] = bucket.outcomes.get(run.state, 0) + 1
        bucket.exception_type = run.exception_type or bucket.exception_type
        if run.runtime_s is not None:
            bucket.timed_runs += 1
            bucket.total_runtime_s += run.runtime_s
            bucket.max_runtime_s = max(bucket.max_runtime_s, run.runtime_s)

    def summarize(self, queue: str) -> Iterator[TaskSummary]:
        """Yield the statistics of each task name. The rates exclude the time without a connection."""
        start = max(self.started_at, self._window_start)
        outages = (gap for gap in self.gaps if gap.cause == "disconnected" and gap.end > start)
        observed_s = max(
            1.0, self.updated_at - start - sum(gap.end - max(start, gap.start) for gap in outages)
        )
        for name, buckets in self.buckets.get(queue, {}).items():
            succeeded, retried, failed = (
                sum(bucket.outcomes.get(outcome, 0) for bucket in buckets)
                for outcome in ("succeeded", "retried", "failed")
            )
            timed_runs = sum(bucket.timed_runs for bucket in buckets)
            yield TaskSummary(
                name,
                succeeded,
                retried,
                failed,
                (succeeded + retried + failed) / observed_s,
                failed / observed_s,
                sum(bucket.total_runtime_s for bucket in buckets) / timed_runs if timed_runs else None,
                max(bucket.max_runtime_s for bucket in buckets) if timed_runs else None,
                buckets[-1].exception_type if failed else "",
            )


def load_statistics(subscription: TaskSubscription) -> TaskStatistics:
    return msgspec.convert(subscription.statistics, TaskStatistics)
