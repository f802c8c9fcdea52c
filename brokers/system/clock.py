"""The clock through which the console's synchronous code measures periods and sleeps.

A process has one clock, so that times can be passed between threads. Tests replace it to skip the waits.
"""

from __future__ import annotations

import time as system_time
from collections.abc import Iterator
from contextlib import contextmanager


class Clock:
    """The operating system's clock."""

    def monotonic(self) -> float:
        return system_time.monotonic()

    def time(self) -> float:
        return system_time.time()

    def sleep(self, seconds: float) -> None:
        system_time.sleep(seconds)


_current = Clock()


def monotonic() -> float:
    """Return the seconds since an arbitrary point in time. Compare the result only with others of this function."""
    return _current.monotonic()


def time() -> float:
    """Return the seconds since the epoch, for a period that another process must be able to resume.

    A replacement of the clock does not affect brokers, Django or the database. To compare with their timestamps,
    use ``time.time`` or ``timezone.now``.
    """
    return _current.time()


def sleep(seconds: float) -> None:
    _current.sleep(seconds)


@contextmanager
def override(replacement: Clock) -> Iterator[None]:
    """Use ``replacement`` in all threads for the duration of the ``with`` block."""
    global _current
    previous = _current
    _current = replacement
    try:
        yield
    finally:
        _current = previous
