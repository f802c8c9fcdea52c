"""Paces the log entries with which queue leaders confirm their leadership. See ``LeadershipCheck``.

Thousands of these entries at once would delay the heartbeats, which invalidates all of them again. The node would
then deliver nothing, even after the original load has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from brokers.embedded.engine.core.pacing import FairQueue
from brokers.embedded.engine.core.queue_protocol.leader import LeadershipCheck

MIN_CHECKS_PER_TICK: Final = 32
CHECKS_PER_TICK_INCREASE: Final = 4
"""The limit grows by this much in each tick while checks wait, until a heartbeat is late again."""


class LeadershipChecks:
    """Limits the checks that start in one tick. ``resume(group)`` must run a leader whose check has waited."""

    def __init__(self, resume: Callable[[int], None]) -> None:
        self._resume = resume
        self._limit = self._allowance = MIN_CHECKS_PER_TICK
        self._suspicion_count = 0
        self._waiting: FairQueue[tuple[LeadershipCheck, int]] = FairQueue()

    @property
    def has_waiting(self) -> bool:
        return self._waiting.count > 0

    def admit(self, check: LeadershipCheck, group: int, vhost: str) -> None:
        """Defer ``check`` if it needs an entry, and this tick allows no further one."""
        if not check.needs_entry:
            return
        if check.has_waited:
            check.has_waited = False
        elif self._allowance:
            self._allowance -= 1
        else:
            check.is_deferred = True
            self._waiting.append((check, group), vhost)

    def tick(self, suspicion_count: int) -> None:
        """Resume the next waiting checks. ``suspicion_count`` is the current ``MultiRaft.suspicion_count``."""
        can_grow = self._waiting.count and suspicion_count == self._suspicion_count
        self._limit = self._limit + CHECKS_PER_TICK_INCREASE if can_grow else MIN_CHECKS_PER_TICK
        self._suspicion_count = suspicion_count
        self._allowance = self._limit
        while self._allowance and self._waiting.count:
            check, group = self._waiting.pop()
            check.is_deferred = False
            check.has_waited = True
            self._allowance -= 1
            self._resume(group)
