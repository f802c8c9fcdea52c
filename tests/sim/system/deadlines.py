"""Checks that no component of a node has forgotten to report a new deadline. See ``Scheduler.on_deadline``."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from brokers.embedded.engine.node.scheduler import Scheduler

MAX_DELAY_S: Final = 0.025
"""One tick, and the slack of its timer."""


def check_deadlines_after_turns(scheduler: Scheduler, report: Callable[[str], None]) -> None:
    """After each turn, ask all components, and ``report`` those whose work would wait for a later tick."""
    turn = scheduler._turn

    def turn_and_check() -> None:
        turn()
        wait_s = scheduler._tick_at - scheduler.now()
        if wait_s <= MAX_DELAY_S or scheduler.failed.done() or scheduler._outdated_work:
            return
        for work in scheduler._timed_work:
            is_pending = work.is_pending is not None and work.is_pending()
            if is_pending or (work.due_in is not None and work.due_in() < wait_s - MAX_DELAY_S):
                names = [getattr(callback, "__qualname__", "?") for callback in work.callbacks]
                report(f"{names} in {work.phase} is due, but the next tick is in {wait_s:.3f} s")

    scheduler._turn = turn_and_check
