"""Decides whether a flow's messages wait longer than they did, without a recovery in sight.

The flow is *stalled* if its oldest message makes no progress, and *behind* if its backlog has grown and does not
drain. The duration of the alert rule adds to the times here.
"""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple

from msgspec import Struct, field

from brokers.domain.types import Queue
from monitoring.flows.counts import Counts
from monitoring.flows.problems import STEP_S, TOLERANCES
from monitoring.flows.rhythm import HISTORY_S, MARGIN_FACTOR, Episode, Rhythm
from monitoring.flows.shares import MIN_COUNT

CAUGHT_UP_S: Final = 1.5 * STEP_S
MIN_WAIT_S: Final = 30.0
MIN_HOLD_S: Final = 60.0
"""A consumer may work on one message for this long, or for twice as long as it has successfully done before."""
MAX_HOLD_S: Final = 6 * 3600.0
MAX_HELD_SHARE: Final = 0.35
MIN_GROWTH: Final = 5
MAX_ONSET_FACTOR: Final = 3
TREND_S: Final = 60.0
TREND_SAMPLES: Final = 6
MAX_WAIT_S: Final = 7200.0
"""A backlog that drains within this time is tolerated, until a message has waited this long."""
MAX_UNUSED_WAIT_S: Final = 3600.0
"""The tolerance for a few messages that no consumer has ever been interested in."""
MIN_ENDLESS_ATTEMPTS: Final = 10
MAX_POLLING_S: Final = 3600.0
MIN_IDLE_S: Final = 300.0
MAX_BATCH_S: Final = 900.0
"""After ``MIN_IDLE_S`` without messages, publishers may outpace working consumers for this long."""


class Wait(NamedTuple):
    reason: Literal["stalled", "behind"]
    since: float
    wait_s: float


class _Sample(Struct, array_like=True, gc=False):
    at: float
    depth: int
    arrived: int
    settled: int


class Backlog(Struct):
    """The state of one queue's waiting messages. Counts are cumulative."""

    progress_at: float
    """The last time at which a message was settled, or none was waiting."""
    empty_at: float
    arrived_at: float
    prompt_at: float = 0.0
    """The last time at which no message had waited noticeably."""
    batch_at: float = -math.inf
    arrived: int = 0
    settled: int = 0
    lowest_depth: int | None = None
    """The lowest depth since the consumers last kept up."""
    samples: list[_Sample] = []
    stall_s: float = 0.0
    stall_depth: int = 0
    longest_hold_s: float = 0.0
    longest_hold_at: float = 0.0
    episode_start: float | None = None
    expected_s: float = 0.0
    rhythm: Rhythm = field(default_factory=Rhythm)

    @property
    def is_idle(self) -> bool:
        return self.episode_start is None and not (self.samples and self.samples[-1].depth)

    def skip(self, seconds: float) -> None:
        """Exclude a time in which the queue was paused or could not be observed."""
        self.progress_at += seconds
        self.empty_at += seconds
        if self.episode_start is not None:
            self.episode_start += seconds
        for sample in self.samples:
            sample.at += seconds

    def observe(self, at: float, queue: Queue, counts: Counts, *, was_consumed: bool) -> Wait | None:
        """Advance by one step, and return the symptom unless the flow's rhythm predicts it."""
        depth = queue.depth or 0
        self._record(at, depth, counts)
        wait_s = self._measure_wait_s(at, queue, counts)
        if wait_s < STEP_S / 2:
            self.prompt_at = at
        if wait_s < CAUGHT_UP_S and counts.is_attended:
            self.rhythm.lingered_s += STEP_S
        if wait_s < CAUGHT_UP_S or self.lowest_depth is None or depth < self.lowest_depth:
            self.lowest_depth = depth
        stall_s = max(min(wait_s, at - self.progress_at), self._measure_overtaken_s(queue))
        self._learn_hold(at, stall_s, depth, counts)
        is_temporary = queue.is_helper and queue.auto_delete
        is_unused = (depth < MIN_GROWTH and is_temporary) or (
            not was_consumed and min(depth, self.arrived) < MIN_COUNT
        )
        reason: Literal["stalled", "behind"] | None = None
        if is_unused and not queue.holds_unroutable:
            reason = "stalled" if wait_s >= MAX_UNUSED_WAIT_S else None
        elif stall_s >= (max(MIN_HOLD_S, self._hold_s) if queue.unacked else MIN_WAIT_S):
            reason = "stalled"
        elif wait_s >= MAX_WAIT_S or self._is_behind(queue, wait_s):
            reason = "behind"
        if reason is None:
            if self.episode_start is not None:
                self.rhythm.record(Episode(self.episode_start, at))
            self.episode_start = None
            return None
        if self.episode_start is None:
            self.episode_start = at
            self.expected_s = self.rhythm.predict_duration_s(at, has_consumers=bool(queue.consumers))
        is_batch = reason == "behind" and 0 <= at - self.batch_at <= MAX_BATCH_S and wait_s < MAX_WAIT_S
        if is_batch or 0 <= at - self.episode_start < self.expected_s:
            return None
        # Working consumers make the wait grow more slowly than time passes.
        behind_s = min(max(wait_s, at - self.prompt_at), MAX_ONSET_FACTOR * wait_s)
        return Wait(reason, at - (stall_s if reason == "stalled" else behind_s), wait_s)

    @property
    def _hold_s(self) -> float:
        return 2 * self.longest_hold_s

    def _record(self, at: float, depth: int, counts: Counts) -> None:
        if self.is_idle:
            self.prompt_at = at - STEP_S
            self.progress_at = at - STEP_S
            self.empty_at = at - STEP_S
        if counts.became_due:
            if at - self.arrived_at >= MIN_IDLE_S:
                self.batch_at = at
            self.arrived_at = at
        self.arrived += counts.became_due
        self.settled += counts.settled
        if counts.settled or not depth:
            self.progress_at = at
        if not depth:
            self.empty_at = at
        # With long tasks, a minute without a completion is no trend.
        trend_s = max(TREND_S, self._hold_s)
        if len(self.samples) > 1 and self.samples[-1].at - self.samples[-2].at < trend_s / TREND_SAMPLES - 1:
            self.samples.pop()
        self.samples = [*self.samples[-TREND_SAMPLES:], _Sample(at, depth, self.arrived, self.settled)]

    def _measure_wait_s(self, at: float, queue: Queue, counts: Counts) -> float:
        if queue.max_length in (0, 1) and counts.dropped:
            return at - self.progress_at  # The only message is always new, even if no client reads it.
        if queue.lag is not None:
            return queue.lag
        # RabbitMQ reports no age. By Little's law, the wait is the depth divided by the throughput.
        first = self.samples[0]
        rate = (self.settled - first.settled) / max(1.0, at - first.at)
        return min(at - self.empty_at, self.samples[-1].depth / rate if rate else math.inf)

    def _measure_overtaken_s(self, queue: Queue) -> float:
        # While a backlog drains, higher priorities and other message groups go first.
        is_waiting_in_turn = queue.evidence.holder is None and self._is_draining()
        return 0.0 if is_waiting_in_turn or not queue.lag else queue.evidence.overtaken_s

    def _learn_hold(self, at: float, stall_s: float, depth: int, counts: Counts) -> None:
        """Remember a long task: a stall that ended with an acknowledgment, while no other messages piled up."""
        if at - self.longest_hold_at > HISTORY_S:
            self.longest_hold_s = 0.0
        if stall_s < self.stall_s and counts.completed and counts.was_held and not counts.redelivered:
            has_piled_up = depth + counts.settled - counts.became_due - self.stall_depth >= MIN_GROWTH
            if not has_piled_up and self.stall_s >= self.longest_hold_s / 2:
                self.longest_hold_s = min(max(self.longest_hold_s, self.stall_s + STEP_S), MAX_HOLD_S / 2)
                self.longest_hold_at = at
        if stall_s < max(CAUGHT_UP_S, self.stall_s):
            self.stall_depth = depth
        self.stall_s = stall_s

    def _is_behind(self, queue: Queue, wait_s: float) -> bool:
        first = self.samples[0]
        last = self.samples[-1]
        if wait_s < max(MIN_WAIT_S, self._hold_s if queue.unacked else 0.0):
            return False
        if last.depth - (self.lowest_depth or 0) < MIN_GROWTH or self._is_draining():
            return False
        # Consumers can hold a part of the messages on purpose, as Celery does until their ETA.
        return bool(queue.ready) or last.depth - first.depth > MAX_HELD_SHARE * (last.arrived - first.arrived)

    def _is_draining(self) -> bool:
        first = self.samples[0]
        last = self.samples[-1]
        return last.depth * (last.at - first.at) < MAX_WAIT_S * (first.depth - last.depth)


class Retries(Struct):
    """Follows the age of the message with the most attempts, such as a chord that polls for its header."""

    attempts: int = 0
    since: float | None = None
    longest_s: float = 0.0
    """The longest series of attempts that has ended."""

    def observe(self, at: float, attempts: int, *, has_backlog: bool) -> float | None:
        """Return the start of the series of attempts if it lasts longer than earlier ones can explain."""
        if self.since is not None and attempts < max(MIN_ENDLESS_ATTEMPTS, self.attempts / 2):
            self.longest_s = max(self.longest_s, at - self.since)
            self.since = None
        self.attempts = attempts
        if attempts < MIN_ENDLESS_ATTEMPTS:
            return None
        self.since = min(at, self.since or at)
        # The message may be waiting for the backlog.
        tolerated_s = MAX_POLLING_S if has_backlog else min(MARGIN_FACTOR * self.longest_s, MAX_POLLING_S)
        return (
            self.since if at - self.since >= max(TOLERANCES["endless"].max_duration_s, tolerated_s) else None
        )
