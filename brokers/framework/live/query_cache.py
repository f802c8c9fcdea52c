"""A shared cache of cluster queries, for page data that the change stream does not provide.

The live hub renders all pages in one thread and must never block on a cluster, so it uses the cached result
and refreshes it in the background. Only HTTP requests query the cluster synchronously.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

from django.db import close_old_connections

from brokers.domain.errors import ClusterError
from brokers.system import clock

logger = logging.getLogger(__name__)


MAX_AGE_S: Final = 0.5
"""The age up to which HTTP requests reuse a query result, which limits the load from many simultaneous reloads."""
IDLE_EXPIRY_S: Final = 60.0
"""Entries that have not been used for this long are evicted."""
THREADS_PER_CLUSTER: Final = 4
"""The size of each cluster's query thread pool. With separate pools, a hung cluster delays only its own pages."""


@dataclass(frozen=True, slots=True)
class CachedResult[T]:
    """A query's value, or the error message if it failed."""

    value: T | None = None
    error_message: str = ""


@dataclass(slots=True)
class _Entry:
    result: CachedResult[Any] | None = None
    fetched_at: float = float("-inf")
    invalidated_at: float = float("-inf")
    """Results of queries that started before this time are stale."""
    last_used_at: float = 0.0
    is_in_flight: bool = False


class QueryCache:
    """A thread-safe cache of the latest query results for this process's clusters."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[Hashable, _Entry] = {}
        self._pools: dict[Hashable, ThreadPoolExecutor] = {}

    def get[T](self, key: Hashable, fetch: Callable[[], T]) -> CachedResult[T]:
        """Return the result for ``key``, calling ``fetch`` and blocking unless the cache is fresh."""
        with self._lock:
            entry = self._entry(key)
            if entry.result is not None and clock.monotonic() - entry.fetched_at < MAX_AGE_S:
                return entry.result
        return self._fetch(key, fetch)

    def get_nowait[T](
        self, key: Hashable, fetch: Callable[[], T], max_age_s: float
    ) -> CachedResult[T] | None:
        """Return the cached result without blocking, or None if there is none yet.

        A result older than ``max_age_s`` is refreshed in the background.
        """
        with self._lock:
            entry = self._entry(key)
            is_due = entry.result is None or clock.monotonic() - entry.fetched_at >= max_age_s
            if is_due and not entry.is_in_flight:
                entry.is_in_flight = True
                try:
                    self._pool_of(key).submit(self._fetch_in_background, key, fetch)
                except RuntimeError as error:
                    if "shutdown" not in str(error):  # Live pages are still rendered while the process exits.
                        raise
            return entry.result

    def invalidate(self, cluster: int) -> None:
        """Mark all results for the cluster with this primary key as stale, after it was modified."""
        with self._lock:
            for key, entry in self._entries.items():
                if isinstance(key, tuple) and key[0] == cluster:
                    entry.fetched_at = float("-inf")
                    entry.invalidated_at = clock.monotonic()

    def _pool_of(self, key: Hashable) -> ThreadPoolExecutor:
        cluster = key[0] if isinstance(key, tuple) else key
        pool = self._pools.get(cluster)
        if pool is None:
            pool = self._pools[cluster] = ThreadPoolExecutor(
                THREADS_PER_CLUSTER, thread_name_prefix="cluster-query"
            )
        return pool

    def _entry(self, key: Hashable) -> _Entry:
        now = clock.monotonic()
        entry = self._entries.get(key)
        if entry is None:
            unused = [
                k
                for k, e in self._entries.items()
                if now - e.last_used_at > IDLE_EXPIRY_S and not e.is_in_flight
            ]
            for unused_key in unused:
                del self._entries[unused_key]
            entry = self._entries[key] = _Entry()
        entry.last_used_at = now
        return entry

    def _fetch[T](self, key: Hashable, fetch: Callable[[], T]) -> CachedResult[T]:
        started_at = clock.monotonic()
        try:
            result = CachedResult(fetch())
        except ClusterError as error:
            result = CachedResult(error_message=str(error))
        with self._lock:
            entry = self._entry(key)
            if started_at >= max(entry.fetched_at, entry.invalidated_at):
                entry.result = result
                entry.fetched_at = started_at
        return result

    def _fetch_in_background[T](self, key: Hashable, fetch: Callable[[], T]) -> None:
        try:
            self._fetch(key, fetch)
        except Exception:
            # The executor would swallow the exception. The page keeps its previous result.
            logger.exception("query %s failed", key)
        finally:
            close_old_connections()
            with self._lock:
                self._entry(key).is_in_flight = False


query_cache = QueryCache()
