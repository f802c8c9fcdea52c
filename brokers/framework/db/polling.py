"""Cheap database access for the threads that poll for as long as their process runs."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from django.db import Error, close_old_connections, connection
from django.db.models import QuerySet

from brokers.system.watchdog import Deadline

logger = logging.getLogger(__name__)

MIN_BACKOFF_S: Final = 1.0
MAX_BACKOFF_S: Final = 30.0


def repeat(stop: threading.Event, name: str, iteration: Callable[[], float]) -> None:
    """Call ``iteration`` until ``stop`` is set, waiting the seconds that it returns. Back off after errors.

    Each call has the watchdog's default deadline.
    """
    backoff_s = MIN_BACKOFF_S
    try:
        while True:
            try:
                with Deadline(f"the {name} loop"):
                    recycle_connection()
                    delay_s = iteration()
                backoff_s = MIN_BACKOFF_S
            except Error as error:
                logger.warning("The %s loop is waiting for the database: %s", name, error)
                connection.close()
                delay_s = backoff_s
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
            except Exception:
                logger.exception("The %s loop failed and will retry", name)
                delay_s = backoff_s
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
            if stop.wait(delay_s):
                return
    finally:
        connection.close()


def recycle_connection() -> None:
    """Call Django's ``close_old_connections``, but keep this thread's connection to SQLite.

    SQLite parses the whole schema for each new connection. Only a connection to a server can become stale.
    """
    if connection.vendor == "sqlite":
        connection.close_at = None
    close_old_connections()


def prepare(queryset: QuerySet[Any, Any]) -> Callable[[], list[tuple[Any, ...]]]:
    """Return a function that fetches the current rows of ``queryset``, as the database driver returns them.

    The SQL is compiled only once, because that takes several times as long as a small query.
    """
    compile_sql = cache(queryset.query.sql_with_params)

    def fetch() -> list[tuple[Any, ...]]:
        with connection.cursor() as cursor:
            cursor.execute(*compile_sql())
            return list(cursor.fetchall())

    return fetch
