"""Database leases: one process at a time works on a row, and another takes over if it dies.

A row stores its holder's token (``lease``) and an expiry time (``leased_until``). The token identifies the
process, so its exit is detected immediately. If that is not possible (another host or container, no
``/proc``), the lease expires instead. Every write is conditional on the token, which stops a process that
was presumed dead.
"""

from __future__ import annotations

import logging
import os
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

from django.db import DatabaseError, connection
from django.db.models import Model, Q, QuerySet
from django.utils import timezone

from brokers.framework.db.polling import prepare, recycle_connection
from brokers.system import clock
from brokers.system.watchdog import Deadline

MAX_CLOCK_SKEW: Final = timedelta(minutes=1)
"""A lease that ends this much later than expected was taken before the clock was set back. It counts as expired."""
MAX_RENEWAL_S: Final = 600.0
"""After this time the holder is considered hung: renewal stops and another process may take over."""
_PROC: Final = Path("/proc")
_DEAD_STATES: Final = frozenset("ZX")
"""States of a process that has exited but has not been reaped; see proc_pid_stat(5)."""


logger = logging.getLogger(__name__)


def unleased[Row: Model](queryset: QuerySet[Row], duration: timedelta) -> QuerySet[Row]:
    """Return the rows whose lease is absent, expired, or held by a dead process."""
    now = timezone.now()
    latest_valid_expiry = now + duration + MAX_CLOCK_SKEW
    expired = Q(leased_until__isnull=True) | Q(leased_until__lt=now) | Q(leased_until__gt=latest_valid_expiry)
    held = queryset.filter(leased_until__gte=now, leased_until__lte=latest_valid_expiry).order_by()
    dead_tokens = filter(is_holder_dead, held.values_list("lease", flat=True).distinct())
    return queryset.filter(expired | Q(lease__in=list(dead_tokens)))


def acquire[Row: Model](queryset: QuerySet[Row], duration: timedelta, token: str = "", **changes: Any) -> str:
    """Lease every unleased row in ``queryset`` and apply ``changes``.

    Return the lease token, or an empty string if no row was available.
    """
    token = token or new_token()
    acquired = unleased(queryset, duration).update(
        lease=token, leased_until=timezone.now() + duration, **changes
    )
    return token if acquired else ""


def renew[Row: Model](queryset: QuerySet[Row], duration: timedelta, token: str, **changes: Any) -> bool:
    """Extend the lease and apply ``changes``. Return whether the lease is still held."""
    return bool(queryset.filter(lease=token).update(leased_until=timezone.now() + duration, **changes))


@contextmanager
def keep_alive[Row: Model](queryset: QuerySet[Row], duration: timedelta, token: str) -> Iterator[None]:
    """Renew a lease in a background thread while the block runs.

    A single command or upload can outlast the lease, and another process would then repeat the work.
    """
    done = threading.Event()
    threading.Thread(
        target=_renew_until_done, args=(queryset, duration, token, done), name="lease", daemon=True
    ).start()
    try:
        yield
    finally:
        done.set()


def _renew_until_done[Row: Model](
    queryset: QuerySet[Row], duration: timedelta, token: str, done: threading.Event
) -> None:
    deadline = clock.monotonic() + MAX_RENEWAL_S
    try:
        while not done.wait(duration.total_seconds() / 3) and clock.monotonic() < deadline:
            try:
                if not renew(queryset, duration, token):
                    return
            except DatabaseError as error:
                logger.warning("lease renewal failed and will be retried: %s", error)
    finally:
        connection.close()


def run_per_row[Row: Model](
    queryset: QuerySet[Row],
    work: Callable[[Row, threading.Event], None],
    stop: threading.Event,
    poll_interval_s: float,
    restart_key: Callable[[Row], object] = lambda row: None,
) -> None:
    """Run ``work`` in one thread per row of ``queryset``, polling until ``stop`` is set.

    ``work`` must return when its event is set, which happens when its row leaves the queryset or its
    ``restart_key`` changes. Threads that exit are restarted.
    """
    threads: dict[Any, tuple[threading.Thread, threading.Event, object]] = {}
    find_rows = prepare(queryset.values("pk"))
    try:
        while not stop.is_set():
            try:
                with Deadline(f"listing the rows of {queryset.model.__name__}"):
                    recycle_connection()
                    rows = {row.pk: row for row in queryset.all()} if threads or find_rows() else {}
            except DatabaseError as error:
                logger.warning("the database is unavailable: %s", error)
            else:
                for pk, (thread, stop_worker, previous_key) in list(threads.items()):
                    if pk not in rows or restart_key(rows[pk]) != previous_key:
                        stop_worker.set()
                    if not thread.is_alive():
                        del threads[pk]
                for pk in rows.keys() - threads.keys():
                    stop_worker = threading.Event()
                    name = f"{queryset.model.__name__} {pk}"
                    thread = threading.Thread(
                        target=work, args=(rows[pk], stop_worker), name=name, daemon=True
                    )
                    threads[pk] = thread, stop_worker, restart_key(rows[pk])
                    thread.start()
            stop.wait(poll_interval_s)
    finally:
        for _, stop_worker, _ in threads.values():
            stop_worker.set()
        for thread, _, _ in threads.values():
            thread.join()
        connection.close()


@contextmanager
def run_in_background[Row: Model](
    queryset: QuerySet[Row],
    work: Callable[[Row, threading.Event], None],
    poll_interval_s: float,
    restart_key: Callable[[Row], object] = lambda row: None,
) -> Iterator[None]:
    """Call ``run_per_row`` in a thread for the duration of the ``with`` block."""
    stop = threading.Event()
    arguments = (queryset, work, stop, poll_interval_s, restart_key)
    thread = threading.Thread(target=run_per_row, args=arguments, name=queryset.model.__name__, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def release[Row: Model](queryset: QuerySet[Row], token: str, **changes: Any) -> bool:
    """Release the lease and apply ``changes``. Return whether it was still held."""
    return bool(queryset.filter(lease=token).update(lease="", leased_until=None, **changes))


def new_token() -> str:
    """Return a unique token of at most 32 characters that identifies this process."""
    pid = os.getpid()
    return f"{_host_id()}.{pid:x}.{_process_start_time(pid) or 0:x}.{secrets.token_hex(2)}"


def is_holder_dead(token: str) -> bool:
    """Return whether the process that created ``token`` has definitely exited."""
    host_id, _, process = token.partition(".")
    if not host_id or host_id != _host_id():
        return False
    pid, started = (int(part, 16) for part in process.split(".")[:2])
    return bool(started) and _process_start_time(pid) != started


@cache
def _host_id() -> str:
    """Return an ID for this boot and PID namespace, or an empty string without ``/proc``."""
    try:
        boot = (_PROC / "sys/kernel/random/boot_id").read_bytes()
        namespace = os.readlink(_PROC / "self/ns/pid").encode()
    except OSError:
        return ""
    return blake2b(boot + namespace, digest_size=4).hexdigest()


def _process_start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it has exited."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    # The command name, in parentheses, may contain any character.
    fields = text.rpartition(")")[2].split()
    return None if fields[0] in _DEAD_STATES else int(fields[19])
