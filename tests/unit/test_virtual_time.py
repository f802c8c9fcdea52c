"""The event loop on virtual time skips idle time, but not the work of threads."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.timeouts import until
from tests.unit import virtual_time

DAY_S = 86_400


def test_all_clocks_skip_to_the_next_timer() -> None:
    async def scenario() -> None:
        clocks = (time.monotonic, time.time, lambda: time.clock_gettime_ns(time.CLOCK_BOOTTIME) / 1e9)
        before = [clock() for clock in clocks]
        await asyncio.sleep(DAY_S)
        for clock, started_at in zip(clocks, before, strict=True):
            assert clock() - started_at >= DAY_S

    virtual_time.run(scenario())


def test_a_job_in_a_thread_sees_time_pass_and_does_not_time_out() -> None:
    def wait_for_clock() -> None:
        started_at = time.monotonic()
        for _ in range(1000):
            time.sleep(0.001)
            if time.monotonic() - started_at >= 0.01:
                return
        raise AssertionError("the clock stood still while the loop was waiting")

    async def scenario() -> None:
        await asyncio.wait_for(asyncio.to_thread(wait_for_clock), DAY_S)

    virtual_time.run(scenario())


def test_a_wait_that_would_block_the_loop_fails_instead_of_hanging() -> None:
    async def scenario() -> None:
        with pytest.raises(RuntimeError, match="would block the loop"):
            until(lambda: True, "no wait is needed")
        assert await asyncio.to_thread(until, lambda: True, "a thread may wait")

    virtual_time.run(scenario())
