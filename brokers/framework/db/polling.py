"""Cheap database access for the threads that poll for as long as their process runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from django.db import close_old_connections, connection
from django.db.models import QuerySet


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
