"""Slow consumers stay connected, and only their own failures use delivery attempts."""

from __future__ import annotations

from tests.sim.commands import run_module


def test_slow_consumers_lose_and_repeat_nothing() -> None:
    run_module("tests.sim.system", "--workload", "slow-consumers")
