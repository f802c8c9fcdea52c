"""Timeouts and polling for tests. docs/internals/testing.md describes which timeouts allow a rerun."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")

WAIT_TIMEOUT_S: Final = 240.0
"""The default timeout in seconds. It is generous because shared machines sometimes stall for a minute."""


class ReadinessTimeout(Exception):
    """A process did not start or stop, or a cluster did not become ready, in time.

    An integration test that fails with this exception is rerun once. Never raise it from a wait for messages,
    confirms or message counts, where a timeout can mean a lost message.
    """


class ConnectTimeout(ReadinessTimeout, TimeoutError):
    """A socket timed out while connecting. Reconnect loops still catch it as an ``OSError``."""


def until(condition: Callable[[], T | None], description: str) -> T:
    """Poll ``condition`` and return its first true value. Raise ``AssertionError`` on timeout."""
    return _poll(condition, description, AssertionError)


def until_ready(condition: Callable[[], T | None], description: str) -> T:
    """Like ``until``, for process start and readiness only. Raise ``ReadinessTimeout`` on timeout."""
    return _poll(condition, description, ReadinessTimeout)


def _poll(condition: Callable[[], T | None], description: str, error: type[Exception]) -> T:
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not (value := condition()):
        if time.monotonic() >= deadline:
            raise error(f"{description}: not within {WAIT_TIMEOUT_S:.0f} s")
        time.sleep(0.1)
    return value
