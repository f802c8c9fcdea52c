"""Fails a background operation whose wait makes no progress.

A worker runs an operation in short time slices, each with a new generator, so the state of a wait is in the cursor.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final, Self

from brokers.domain.errors import RequestRejected
from brokers.framework.operations.results import Cursor, OmitIfNone, StoredModel
from brokers.system import clock
from brokers.text.translatable import gettext as _

STALL_TIMEOUT_S: Final = 120.0
"""Max time to wait without any progress."""


class Stall(StoredModel):
    digest: str
    """Identifies the wait and its last progress."""
    waited_s: float = 0.0
    """Time since that progress. It is no timestamp, because a pause or a wait for a worker must not count."""


class WaitingCursor(Cursor):
    """The cursor of an operation that uses a ``StallDetector``."""

    stall: OmitIfNone[Stall] = None

    def without_stall(self) -> Self:
        """Return a copy for ``partial_result``."""
        return self.model_copy(update={"stall": None})


class StallDetector:
    """Measures one wait, and records its state in ``cursor``, which the operation's steps must yield."""

    def __init__(self, cursor: WaitingCursor, description: str, timeout_s: float | None = None) -> None:
        """``description`` names the stalled condition in the error message."""
        self._cursor = cursor
        self._description = description
        self._timeout_s = STALL_TIMEOUT_S if timeout_s is None else timeout_s
        self._observed_at = clock.monotonic()

    def observe(self, progress: object) -> None:
        """Record ``progress``, whose ``repr`` must be the same in every process.

        Raises ``RequestRejected`` if it has not changed within the timeout.
        """
        now = clock.monotonic()
        elapsed_s = now - self._observed_at
        self._observed_at = now
        digest = sha256(ascii((self._description, progress)).encode()).hexdigest()
        stall = self._cursor.stall
        if stall is None or stall.digest != digest:
            self._cursor.stall = Stall(digest=digest)
            return
        stall.waited_s += elapsed_s
        if stall.waited_s > self._timeout_s:
            raise RequestRejected(
                _("%(condition)s for %(seconds)d s; timed out")
                % {"condition": self._description, "seconds": self._timeout_s}
            )
