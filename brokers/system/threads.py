"""Runs blocking calls in threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context


def map_concurrently[T, R](function: Callable[[T], R], items: Sequence[T], max_threads: int) -> list[R]:
    """Return the results in the order of ``items``. Each call has the caller's context variables."""
    thread_count = min(max_threads, len(items))
    if thread_count <= 1:
        return list(map(function, items))
    with ThreadPoolExecutor(thread_count, "search") as pool:
        calls = [pool.submit(copy_context().run, function, item) for item in items]
    return [call.result() for call in calls]
