"""Spaces a queue's deliveries evenly."""

from __future__ import annotations

from typing import Final

NS_PER_MS: Final = 10**6
MAX_CATCH_UP_MS: Final = 100
"""The maximum delay for which a queue with a backlog compensates by delivering faster.

Timers fire late and acks arrive in batches. Without this tolerance, high rates would not be reached.
"""


class RateLimiter:
    """A token bucket that holds one token while the queue is idle, so that idleness causes no burst.

    Times are in milliseconds. The first token is available one interval after ``last_delivery_at``.
    """

    __slots__ = ("_catch_up_until", "_interval_ns", "_now_ns", "_spent_until_ns")

    def __init__(self, last_delivery_at: int) -> None:
        # Integers, because a float cannot resolve a microsecond of Unix time.
        self._now_ns = self._spent_until_ns = last_delivery_at * NS_PER_MS
        self._interval_ns = 1
        self._catch_up_until: int | None = 0
        """Unused tokens accumulate until this time. None means no time limit, while a consumer is waiting."""

    def refill(self, rate: float, now: int) -> None:
        """Add the tokens that ``rate`` (messages per second) has yielded by ``now``."""
        interval_ns = round(10**9 / rate)
        if interval_ns != self._interval_ns:
            self._interval_ns = interval_ns
            self._catch_up_until = 0
        can_catch_up = self._catch_up_until is None or now <= self._catch_up_until
        capacity_ns = interval_ns + (MAX_CATCH_UP_MS * NS_PER_MS if can_catch_up else 0)
        self._now_ns = now * NS_PER_MS
        self._spent_until_ns = max(self._spent_until_ns, self._now_ns - capacity_ns)

    @property
    def tokens(self) -> int:
        return max(0, (self._now_ns - self._spent_until_ns) // self._interval_ns)

    @property
    def next_token_at(self) -> int:
        return -(-(self._spent_until_ns + self._interval_ns) // NS_PER_MS)

    def spend(self, count: int) -> None:
        self._spent_until_ns += count * self._interval_ns
        if count:
            self._catch_up_until = None

    def refund(self, count: int) -> None:
        """Return ``count`` tokens. The next ``refill`` discards those that exceed the capacity."""
        self._spent_until_ns -= count * self._interval_ns

    def record_demand(self, *, has_backlog: bool, has_demand: bool) -> None:
        """Record whether messages and consumers remain, which decides whether unused tokens accumulate."""
        if not has_backlog:
            self._catch_up_until = 0
        elif has_demand:
            self._catch_up_until = None
        elif self._catch_up_until is None:
            self._catch_up_until = self._now_ns // NS_PER_MS + MAX_CATCH_UP_MS
