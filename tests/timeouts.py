"""Timeouts and polling for tests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

WAIT_TIMEOUT_S: Final = 240.0
"""The default timeout in seconds. It is generous because shared machines sometimes stall for a minute."""


def until[T](condition: Callable[[], T | None], description: str) -> T:
    """Poll ``condition`` and return its first true value. Raise ``AssertionError`` on timeout."""
    if _is_on_virtual_time_loop():
        raise RuntimeError(
            "until() would block the loop and its clock. Await tests.unit.virtual_time.until()."
        )
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not (value := condition()):
        if time.monotonic() >= deadline:
            raise AssertionError(f"{description}: not within {WAIT_TIMEOUT_S:.0f} s")
        time.sleep(0.1)
    return value


def _is_on_virtual_time_loop() -> bool:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:  # This thread runs no loop.
        return False
    return time.monotonic == loop.time
