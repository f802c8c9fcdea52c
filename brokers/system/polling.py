"""The intervals for polling work whose duration is unknown."""

from __future__ import annotations

from typing import Final

from brokers.system import clock

MIN_INTERVAL_S: Final = 0.02
BACKOFF_RATIO: Final = 0.2
POLL_DURATION_FACTOR: Final = 4
"""An interval below the max is at least this multiple of the last poll's duration."""


def poll_interval(elapsed_s: float, max_interval_s: float) -> float:
    """Return the seconds until the next poll of work that started ``elapsed_s`` ago.

    The interval grows with the elapsed time, so a quick result is seen quickly, and a slow one costs few polls.
    """
    return min(max_interval_s, max(MIN_INTERVAL_S, BACKOFF_RATIO * elapsed_s))


class Poller:
    """Sleeps between the polls of one wait: briefly at first, and later for ``max_interval_s``.

    Use it only if an early poll is harmless. A loop that counts its polls needs a fixed interval.
    """

    def __init__(self, max_interval_s: float, *, is_resumed: bool = False, limits_load: bool = False) -> None:
        """A wait that ``is_resumed`` has already lasted long, so it starts with the max interval.

        With ``limits_load``, the backoff after a slow poll can exceed the max interval.
        """
        self._max_interval_s = max_interval_s
        self._is_resumed = is_resumed
        self._limits_load = limits_load
        self._started_at = clock.monotonic()
        self._polled_at = self._started_at

    def sleep(self) -> None:
        """Sleep until the next poll."""
        clock.sleep(self._next_interval_s())
        self._polled_at = clock.monotonic()

    def _next_interval_s(self) -> float:
        now = clock.monotonic()
        interval_s = poll_interval(now - self._started_at, self._max_interval_s)
        if self._is_resumed:
            interval_s = self._max_interval_s
        # Slow polls are a sign of a busy broker, which early polls must not load further.
        backoff_s = POLL_DURATION_FACTOR * (now - self._polled_at)
        if not self._limits_load:
            backoff_s = min(backoff_s, self._max_interval_s)
        return max(interval_s, backoff_s)
