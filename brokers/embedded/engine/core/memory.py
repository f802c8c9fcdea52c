"""Derives the sizes of a node's caches and buffers from its memory limit (docs/design/scheduling.md#memory).

Each size is defined next to its cache or buffer, for a node with at least ``FULL_SIZE_LIMIT_BYTES``, and is scaled
down for a smaller node. A *cache* holds data that can be read or computed again, so it also shrinks while memory
is low. A *buffer* holds data in transit, and drains without help.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from brokers.embedded.engine.core.accounting import ResourceAccount

FULL_SIZE_LIMIT_BYTES: Final = 512 << 20
MIN_LIMIT_BYTES: Final = 32 << 20
"""Buffers are scaled for at least this memory limit, so that none has size 0. An idle node needs more."""
SHRINK_ABOVE_FRACTION: Final = 0.8
GROW_BELOW_FRACTION: Final = 0.7
MIN_CACHE_SCALE: Final = 1 / 16
"""Caches are emptied instead of being halved below this fraction of their size."""

ClearCallback = Callable[[], None]


class MemoryBudget:
    """Scales all caches and buffers of a node whose publishers are blocked above ``limit_bytes``."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._size_factor = min(1.0, max(limit_bytes, MIN_LIMIT_BYTES) / FULL_SIZE_LIMIT_BYTES)
        self._cache_scale = 1.0
        self._caches: list[Callable[[float], None]] = []
        self._pools: list[CachePool] = []
        self.account = ResourceAccount()
        """The memory that clients cause, other than caches. ``node.shares`` sets its capacity."""

    @property
    def pooled_bytes(self) -> int:
        return sum([pool.used_bytes for pool in self._pools])

    def scale_buffer(self, full_size: int) -> int:
        """Return the size of a buffer on this node."""
        return int(full_size * self._size_factor)

    def add_cache(self, resize: Callable[[float], None]) -> None:
        """Register a cache. ``resize`` gets the permitted fraction of its full size, now and at each adjustment."""
        self._caches.append(resize)
        resize(self._size_factor * self._cache_scale)

    def add_pool(self, full_bytes: int) -> CachePool:
        """Create a ``CachePool`` of up to ``full_bytes``, which shrinks when the node's memory is low."""
        pool = CachePool(full_bytes)
        self.add_cache(pool.resize)
        self._pools.append(pool)
        return pool

    def adjust(self, used_bytes: int) -> bool:
        """Resize the caches for the node's current memory use. Return whether memory is low."""
        is_low = used_bytes > self.limit_bytes * SHRINK_ABOVE_FRACTION
        if is_low:
            can_halve = used_bytes <= self.limit_bytes and self._cache_scale > MIN_CACHE_SCALE
            self._set_cache_scale(self._cache_scale / 2 if can_halve else 0.0)
        elif used_bytes < self.limit_bytes * GROW_BELOW_FRACTION and self._cache_scale < 1:
            self._set_cache_scale(min(1.0, self._cache_scale + MIN_CACHE_SCALE))
        return is_low

    def _set_cache_scale(self, scale: float) -> None:
        self._cache_scale = scale
        for resize in self._caches:
            resize(self._size_factor * scale)


class CachePool:
    """Limits the total size of many caches, such as one per queue, by clearing the least recently filled ones.

    A cache is identified by the method that clears it.
    """

    def __init__(self, full_bytes: int) -> None:
        self._full_bytes = self._limit_bytes = full_bytes
        self._sizes: OrderedDict[ClearCallback, int] = OrderedDict()
        self.used_bytes = 0

    def account(self, clear: ClearCallback, size_bytes: int) -> None:
        """Record a cache's new size. If the pool is full, clear only other caches: this one is about to be used."""
        self.used_bytes += size_bytes - self._sizes.pop(clear, 0)
        if self.used_bytes > self._limit_bytes:
            self._evict()
        self._sizes[clear] = size_bytes

    def release(self, clear: ClearCallback) -> None:
        """Remove a cache that is empty or no longer used."""
        self.used_bytes -= self._sizes.pop(clear, 0)

    def resize(self, fraction: float) -> None:
        self._limit_bytes = int(self._full_bytes * fraction)
        self._evict()

    def _evict(self) -> None:
        while self._sizes and self.used_bytes > self._limit_bytes:
            clear, size_bytes = self._sizes.popitem(last=False)
            self.used_bytes -= size_bytes
            clear()
