"""Reads a live tail in a background thread and renders its messages, so that the live hub never waits."""

from __future__ import annotations

import logging
import secrets
import threading
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final

from django.db import connections
from django.template.loader import render_to_string
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.tails import LEASE_S, Tail, TailBatch, TailSource
from brokers.domain.errors import ClusterError
from brokers.framework.live.locale import Locale
from brokers.framework.ui.message_display import message_details, with_previews
from brokers.system import clock

logger = logging.getLogger(__name__)

READ_INTERVAL_S: Final = 0.5
RETRY_INTERVAL_S: Final = 2.0
IDLE_RATIO: Final = 4
"""Wait this multiple of the last read's duration before the next read, but at most half the tail's lease."""
MAX_LIVE_TAILS: Final = 16
"""The number of tails that one web process reads at a time, in all clusters."""
MAX_LIVE_TAILS_PER_USER: Final = 4
"""Prevents one user, who may have access to only one queue, from using all of ``MAX_LIVE_TAILS``."""
MAX_KEPT_ROWS: Final = 50
MAX_KEPT_CHARS: Final = 2 << 20
"""Limits the HTML that is kept for browsers that join or reconnect."""


class TailSlots:
    """Counts the running live tails by the user who started them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_user: Counter[int | None] = Counter()

    def acquire(self, user_id: int | None) -> str:
        """Reserve a live tail for the user. Return "", or an error message if a limit is reached."""
        with self._lock:
            for running, limit in (
                (self._by_user[user_id], MAX_LIVE_TAILS_PER_USER),
                (self._by_user.total(), MAX_LIVE_TAILS),
            ):
                if running >= limit:
                    return _("%s live tails are already running, which is the limit. Close one.") % limit
            self._by_user[user_id] += 1
            return ""

    def release(self, user_id: int | None) -> None:
        with self._lock:
            self._by_user -= Counter([user_id])


_slots = TailSlots()


@dataclass(frozen=True, slots=True)
class TailStatus:
    """The totals since a live tail started, and the outcome of its last read."""

    is_running: bool = False
    seen: int = 0
    shown: int = 0
    unmatched: int = 0
    skipped: int = 0
    search_gaps: Mapping[str, int] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    error_message: str = ""
    was_interrupted: bool = False
    """True if messages may have passed without being counted."""

    def after(self, batch: TailBatch, warnings: Sequence[str]) -> TailStatus:
        """Return a new status with the counts of the successfully read ``batch`` added."""
        return TailStatus(
            is_running=True,
            seen=self.seen + batch.seen,
            shown=self.shown + len(batch.messages),
            unmatched=self.unmatched + batch.unmatched,
            skipped=self.skipped + batch.skipped,
            search_gaps=Counter(self.search_gaps) + Counter(batch.search_gaps),
            warnings=warnings,
            was_interrupted=self.was_interrupted or bool(batch.silent),
        )

    def failed(self, error_message: str) -> TailStatus:
        """Return the status after a failed read."""
        was_interrupted = self.was_interrupted or self.is_running
        return replace(self, is_running=False, error_message=error_message, was_interrupted=was_interrupted)


class TailReader:
    """One running tail. Other threads may read ``status`` and ``rows``, which are replaced and never modified."""

    def __init__(
        self,
        cluster: Cluster,
        source: TailSource,
        user_id: int | None,
        locale: Locale,
        refresh: Callable[[], None],
    ) -> None:
        self.status = TailStatus()
        self.rows: Sequence[tuple[int, SafeString]] = ()
        self._cluster = cluster
        self._source = source
        self._user_id = user_id
        self._locale = locale
        self._refresh = refresh
        self._id = secrets.token_hex(4)
        self._numbers = count()
        self._stopped = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="live tail", daemon=True).start()

    def stop(self) -> None:
        """End the tail soon, without waiting for it."""
        self._stopped.set()

    def _run(self) -> None:
        with self._locale.active():
            while error_message := _slots.acquire(self._user_id):
                self._fail(error_message)
                if self._stopped.wait(RETRY_INTERVAL_S):
                    return
            try:
                self._follow(self._cluster.tail(self._source))
            except ClusterError as error:
                self._fail(str(error))  # If closing has failed, the broker ends the tail.
            except Exception:
                logger.exception("the live tail of %s %r failed", self._source.kind, self._source.name)
                self._fail(_("The live tail stopped because of an internal error. Reload the page."))
            finally:
                _slots.release(self._user_id)
                connections.close_all()

    def _follow(self, tail: Tail) -> None:
        try:
            pause_s = 0.0
            while not self._stopped.wait(pause_s):
                pause_s = self._read(tail)
        finally:
            tail.close()

    def _read(self, tail: Tail) -> float:
        """Read and render one batch, and return the seconds until the next read."""
        try:
            batch = tail.read()
        except ClusterError as error:
            self._fail(str(error))
            return RETRY_INTERVAL_S
        started_at = clock.monotonic()
        self._append(batch)
        self._set_status(self.status.after(batch, tail.warnings))
        return min(max(READ_INTERVAL_S, IDLE_RATIO * (clock.monotonic() - started_at)), LEASE_S / 2)

    def _append(self, batch: TailBatch) -> None:
        # Schemas are selected by queue name or content type. An exchange has only the latter.
        queue = self._source.name if self._source.kind == "queue" else ""
        rows = deque(self.rows, MAX_KEPT_ROWS)
        for row, message in zip(
            with_previews(batch.messages, queue), message_details(batch.messages, queue), strict=True
        ):
            number = next(self._numbers)
            context = {
                "row": {**row, "position": f"{self._id}-{number}"},  # makes the element IDs unique
                "message": message,
                "request": {"htmx": True},  # selects the heading levels of an inserted fragment
            }
            rows.append((number, SafeString(render_to_string("messages/tail/_row.html", context))))
        size = sum(len(html) for _number, html in rows)
        # The new rows stay, because they have not been sent yet.
        while size > MAX_KEPT_CHARS and len(rows) > len(batch.messages) > 0:
            size -= len(rows.popleft()[1])
        self.rows = tuple(rows)

    def _fail(self, error_message: str) -> None:
        self._set_status(self.status.failed(error_message))

    def _set_status(self, status: TailStatus) -> None:
        if status != self.status:
            self.status = status
            self._refresh()
