"""Detect stuck threads, and report this process's liveness to its service manager.

A thread cannot be killed, so the only remedy for a stuck one is a new process. Threads declare deadlines here.
``mqconsole.services`` enforces them, and in other processes they have no effect.
"""

from __future__ import annotations

import math
import os
import socket
import threading
import time
from typing import Final, Self

STALL_TIMEOUT_S: Final = 60.0
"""The default time limit for one iteration of a loop. It exceeds the timeouts of the database and the clusters."""

_deadlines: Final[dict[int, Deadline]] = {}
"""The innermost deadline of each thread, by thread ID."""


class Deadline:
    """A context manager that limits the time until its block ends or calls ``renew``.

    Only a thread's innermost deadline applies. When it ends, the enclosing one is renewed.
    """

    def __init__(self, activity: str, limit_s: float = STALL_TIMEOUT_S) -> None:
        self.activity = activity
        self.limit_s = limit_s
        self.expires_at = math.inf
        self._thread_id = threading.get_ident()
        self._enclosing: Deadline | None = None

    def renew(self) -> None:
        self.expires_at = time.monotonic() + self.limit_s

    def __enter__(self) -> Self:
        self.renew()
        self._enclosing = _deadlines.get(self._thread_id)
        _deadlines[self._thread_id] = self
        return self

    def __exit__(self, *_: object) -> None:
        if self._enclosing is None:
            del _deadlines[self._thread_id]
        else:
            self._enclosing.renew()
            _deadlines[self._thread_id] = self._enclosing


def without_deadline() -> Deadline:
    """Return a context manager for a wait that a new process would not shorten, such as for a stopped broker."""
    return Deadline("waiting", math.inf)


def renew_all() -> None:
    """Renew the deadline of every thread. Call it after a pause, in which none of them could make progress."""
    for deadline in _deadlines.copy().values():
        deadline.renew()


def find_expired(now: float) -> Deadline | None:
    """Return a deadline that has expired at the monotonic time ``now``, if there is one."""
    return next((deadline for deadline in _deadlines.copy().values() if now > deadline.expires_at), None)


def notify(state: str) -> None:
    """Send ``state``, such as "WATCHDOG=1", to systemd or the supervisor, if one listens. Raises OSError.

    See sd_notify(3) for the protocol.
    """
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
        connection.sendto(state.encode(), socket.MSG_DONTWAIT, address)
