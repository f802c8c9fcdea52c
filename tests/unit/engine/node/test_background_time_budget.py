"""Background work is limited to a share of the node's CPU time."""

from __future__ import annotations

from brokers.embedded.engine.management.cluster_view import TimeBudget


class Clock:
    """A fake clock for elapsed time and thread CPU time."""

    now = 0.0
    busy = 0.0

    def work(self, seconds: float, waited: float = 0.0) -> None:
        self.busy += seconds
        self.now += seconds + waited


def test_pause_after_work_is_proportional_to_the_budget() -> None:
    clock = Clock()
    share = TimeBudget(0.125, lambda: clock.now, lambda: clock.busy)
    assert share.free_at == 0.0
    with share.work():
        clock.work(1.0, waited=100.0)  # waiting for a CPU does not count as work
    assert share.free_at == 109.0
    with share.work():
        clock.work(0.5)
    assert share.free_at == 113.0


def test_idle_time_does_not_accumulate_budget() -> None:
    clock = Clock()
    share = TimeBudget(0.125, lambda: clock.now, lambda: clock.busy)
    clock.now = 1000.0
    with share.work():
        clock.work(1.0)
    assert share.free_at == 1009.0
