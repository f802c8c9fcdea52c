"""The two parts of a queue's circuit breaker: one detects failing deliveries, the other their recovery."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.settings import BreakerRules

MAX_AVOIDED_MESSAGES: Final = 256
"""The number of failed probes that later probes skip. It bounds the work of choosing a probe."""
MAX_POISON_MESSAGES: Final = 16
"""The number of messages whose failures a breaker ignores after it has recovered despite them."""


@dataclass(slots=True)
class _OutcomeBatch:
    """The numbers of all and of failed deliveries that were settled in one event loop iteration."""

    total: int = 0
    failed: int = 0
    positions: list[int] = field(default_factory=list)
    """The positions of the failed messages. Long ranges are omitted, because they are not poison messages."""


class FailureWindow:
    """A sliding window of the latest delivery outcomes, which decides when a closed circuit breaker opens.

    Nodes report acks and rejections in separate batches, so their order within an event loop iteration means
    nothing. The window therefore gains and loses whole iterations, and may exceed its nominal size.

    Args:
        poison: The positions of messages that failed before other messages closed the breaker. If they fail
            again, the cause is the message and not the consumer, so the failure is ignored.
    """

    def __init__(self, rules: BreakerRules, poison: Sequence[int] = ()) -> None:
        self._rules = rules
        self._poison = poison
        self._batches: deque[_OutcomeBatch] = deque()
        self._current = _OutcomeBatch()
        self._total = self._failed = 0
        self._failures_by_position: Counter[int] = Counter()

    def record(self, runs: Iterable[Run], *, is_success: bool) -> None:
        current = self._current
        for first, end in runs:
            count = end - first
            if not is_success:
                if count <= MAX_POISON_MESSAGES:
                    positions = [position for position in range(first, end) if position not in self._poison]
                    current.positions += positions
                    count = len(positions)
                current.failed += count
            current.total += count

    def record_abandoned(self, held: IntervalSet, *, is_failure: bool) -> None:
        """Count a departed consumer's unacked messages as one failure, because most were only prefetched."""
        if is_failure and held:
            first, _ = next(held.runs())
            self.record([(first, first + 1)], is_success=False)

    def should_open(self) -> bool:
        """Add the outcomes recorded since the last call, and return whether too many deliveries have failed."""
        latest = self._current
        rules = self._rules
        if not latest.total:
            return False
        self._current = _OutcomeBatch()
        self._batches.append(latest)
        self._total += latest.total
        self._failed += latest.failed
        self._failures_by_position.update(latest.positions)
        # Repeats that do not count must not keep a small window below the minimum permanently.
        size = max(rules.window, rules.min_deliveries + min(self._count_repeats(), rules.window))
        while self._total - self._batches[0].total >= size:
            self._forget_batch(self._batches.popleft())
        if self._failed * 100 <= rules.threshold * self._total:
            return False
        failed, total = self._count_outcomes()
        return failed > 1 and total >= rules.min_deliveries and failed * 100 > rules.threshold * total

    def _forget_batch(self, oldest: _OutcomeBatch) -> None:
        self._total -= oldest.total
        self._failed -= oldest.failed
        for position in oldest.positions:
            self._failures_by_position[position] -= 1
            if not self._failures_by_position[position]:
                del self._failures_by_position[position]

    def _count_repeats(self) -> int:
        return max(self._failures_by_position.values(), default=1) - 1

    def _count_outcomes(self) -> tuple[int, int]:
        """Count (failed, total) deliveries. The message that failed most often counts once: it may be poison."""
        repeats = self._count_repeats()
        return self._failed - repeats, self._total - repeats

    @property
    def suspects(self) -> list[int]:
        """The positions of the messages that may be poison, the most likely first."""
        frequent = self._failures_by_position.most_common(MAX_POISON_MESSAGES)
        return [*(position for position, count in frequent if count > 1), *self._poison]

    @property
    def failure_percent(self) -> int | None:
        failed, total = self._count_outcomes()
        return round(100 * failed / total) if total else None


class Probes:
    """Schedules and evaluates the trial deliveries (probes) of an open circuit breaker. Times are milliseconds."""

    def __init__(
        self, rules: BreakerRules, failed_count: int, now: int, suspects: Sequence[int] = ()
    ) -> None:
        self._rules = rules
        self._suspects = suspects
        self.failed_count = failed_count
        self.in_flight: set[int] = set()
        self.avoided: dict[int, None] = {}
        """The positions of failed probes, oldest first. Other messages are tried before these are tried again."""
        self._failed_since_success: set[int] | None = None
        """The first two messages that have failed since the last successful probe. None until a probe succeeds."""
        self._backoff_step = failed_count
        self._net_successes = 0
        self._next_delay_ms: int | None = self._backoff_ms
        """The delay before the next probe. An outcome sets it, and ``advance`` converts it to a time."""
        self.next_at = now
        self.advance(now)

    @property
    def _backoff_ms(self) -> int:
        return self._rules.backoff[min(self._backoff_step, len(self._rules.backoff) - 1)]

    @property
    def has_recovered(self) -> bool:
        return self._net_successes >= self._rules.probes

    @property
    def is_consumer_healthy(self) -> bool:
        """True if a probe has succeeded, and at most one message, which may be poison, has failed since."""
        return self._failed_since_success is not None and len(self._failed_since_success) <= 1

    @property
    def poison(self) -> list[int]:
        """The positions of the messages that are most likely poison, given that the consumer has recovered."""
        return list(dict.fromkeys([*reversed(self.avoided), *self._suspects]))[:MAX_POISON_MESSAGES]

    def advance(self, now: int) -> None:
        """Schedule the next probe if an outcome has arrived."""
        if self._next_delay_ms is not None:
            self.next_at = now + self._next_delay_ms
            self._next_delay_ms = None

    def record_sent(self, position: int, now: int) -> None:
        self.in_flight.add(position)
        # A consumer that hangs, or that acknowledges only full batches, must not stop the probing.
        self.next_at = now + max(self._rules.backoff)

    def record(self, runs: Sequence[Run], *, is_success: bool) -> None:
        """Record settled messages. Those that were delivered before the breaker opened do not count."""
        for position in sorted(self.in_flight):
            if any(first <= position < end for first, end in runs):
                self._record_probe(position, is_success)

    def record_abandoned(self, held: IntervalSet, *, is_failure: bool) -> None:
        """Handle a departed consumer's unacked probes: they fail if ``is_failure``, or are replaced at once."""
        for position in sorted(self.in_flight):
            if position in held:
                self._record_probe(position, False if is_failure else None)

    def _record_probe(self, position: int, is_success: bool | None) -> None:
        self.in_flight.remove(position)
        self._next_delay_ms = 0
        if is_success is None:
            return
        if is_success:
            self._failed_since_success = set()
            self._net_successes += 1
            self._backoff_step = 0
            return
        # One poison message among good ones delays the recovery, but does not restart it.
        self._net_successes = max(0, self._net_successes - 1)
        if self._failed_since_success is not None and self.is_consumer_healthy:
            self._failed_since_success.add(position)
        self.failed_count += 1
        self._backoff_step += 1
        self._next_delay_ms = self._backoff_ms
        self.avoided[position] = None
        if len(self.avoided) > MAX_AVOIDED_MESSAGES:
            del self.avoided[next(iter(self.avoided))]
