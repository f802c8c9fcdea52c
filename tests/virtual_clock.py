"""A clock on which the console's waits take no real time."""

from __future__ import annotations

import threading

from brokers.system.clock import Clock


class VirtualClock(Clock):
    """Runs like the system's clock, but skips the time for which the test's thread sleeps.

    Other threads read the same time, but really sleep. Otherwise a background loop would spin, and move the
    clock by an amount that depends on scheduling.
    """

    def __init__(self) -> None:
        self.skipped_s = 0.0
        self._test_thread = threading.current_thread()
        self._frozen_at: float | None = None

    def monotonic(self) -> float:
        system_now = super().monotonic() if self._frozen_at is None else self._frozen_at
        return system_now + self.skipped_s

    def time(self) -> float:
        frozen_s = 0.0 if self._frozen_at is None else super().monotonic() - self._frozen_at
        return super().time() - frozen_s + self.skipped_s

    def sleep(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if threading.current_thread() is self._test_thread:
            self.advance(seconds)
        else:
            super().sleep(seconds)

    def advance(self, seconds: float) -> None:
        self.skipped_s += seconds

    def freeze(self) -> None:
        """Ignore real time from now on, so that a slow machine cannot make a short period expire."""
        self._frozen_at = super().monotonic()
