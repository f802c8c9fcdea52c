"""The progress of a whole transfer, and the rule for its end."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from brokers.framework.operations.results import Cursor, OmitIfNone


class Blockage(NamedTuple):
    """The blocked messages, and the time since which nothing else has remained or changed."""

    messages: int
    since: float


@dataclass(slots=True)
class Totals:
    """The sums of one poll over the old side's queues."""

    left: int = 0
    consumers: int = 0
    activity: int = 0
    """Any number that changes when messages pass through the queues."""
    blocked: int = 0
    """The part of ``left`` that no shovel can move. The verification reports it."""
    has_shovels: bool = False


class Progress(Cursor):
    """Decides when the old side is no longer in use. Times are wall-clock, so another process can resume.

    Statistics are seconds old and omit most protocols, so the second half of the idle period must pass without
    shovels. Any message that arrives then stays in its queue, where the exact count shows it.
    """

    left: OmitIfNone[int] = None
    """None before the first poll."""
    max_backlog: int = 0
    activity: int | None = None
    quiet_since: float | None = None
    blocked: Blockage | tuple[()] = ()
    is_finished: bool = False

    @property
    def done(self) -> int:
        return 0 if self.left is None else self.max_backlog - self.left

    def observe(self, totals: Totals, now: float, *, idle_period_s: float, blocked_timeout_s: float) -> bool:
        """Record one poll. Return whether the shovels must stop for the second half of the idle period."""
        is_active = totals.activity != self.activity
        self.left = totals.left
        self.max_backlog = max(self.max_backlog, totals.left)
        self.activity = totals.activity
        if is_active or not 0 < totals.left == totals.blocked:
            self.blocked = ()
        elif not self.blocked or self.blocked.messages != totals.blocked:
            self.blocked = Blockage(totals.blocked, now)
        elif now - self.blocked.since >= blocked_timeout_s:
            self.is_finished = True
        if totals.left or totals.consumers or is_active:
            self.quiet_since = None
            return False
        if self.quiet_since is None:
            self.quiet_since = now
        if not totals.has_shovels:
            self.is_finished = now - self.quiet_since >= idle_period_s
            return False
        if now - self.quiet_since < idle_period_s / 2:
            return False
        self.quiet_since = now - idle_period_s / 2
        return True

    def set_progress(self, other: Progress) -> None:
        self.left = other.left
        self.max_backlog = other.max_backlog
        self.activity = other.activity
        self.quiet_since = other.quiet_since
        self.blocked = other.blocked
        self.is_finished = other.is_finished
