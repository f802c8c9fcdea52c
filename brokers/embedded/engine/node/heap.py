"""Returns the memory that a node no longer uses to the operating system."""

from __future__ import annotations

import gc
import sys
from typing import Final

from brokers.system.allocator import trim_heap

RECLAIM_INTERVAL_S: Final = 60.0
MIN_GROWTH_BLOCKS: Final = 5_000
MAX_SMALL_HEAP_BLOCKS: Final = 750_000
"""An idle node has about 250,000 blocks."""
MAX_SMALL_HEAP_OBJECTS: Final = 60_000
"""A full collection blocks the event loop for up to 1 microsecond for each tracked object that is not frozen."""
LARGE_HEAP_COLLECTION_INTERVAL_S: Final = 3600.0
LARGE_HEAP_GROWTH_FACTOR: Final = 1.25
"""The interpreter requires the same growth for a full collection."""


class HeapReclaimer:
    """Frees a node's garbage, such as the reference cycles that closed connections and deleted queues leave.

    The interpreter collects after a number of allocations, which a lightly loaded node takes an hour to reach, and
    weeks for the oldest generation. Every object that is in use during a collection moves to that generation, so a
    heap of any size needs full collections, or it grows until the memory alarm.

    A full collection of a large heap delays all clients. It therefore waits until the heap has grown by a quarter,
    and runs at most once an hour. The interpreter's thresholds limit the size of the younger generations.
    """

    def __init__(self) -> None:
        self._fewest_blocks = sys.getallocatedblocks()
        """The size of the smallest heap that was seen since the last collection."""
        self._fewest_blocks_since_full = self._fewest_blocks
        self._since_full_s = 0.0

    async def reclaim(self) -> None:
        """Collect garbage if the heap has grown. Call this every ``RECLAIM_INTERVAL_S``."""
        self._since_full_s += RECLAIM_INTERVAL_S
        blocks = sys.getallocatedblocks()
        self._fewest_blocks = min(self._fewest_blocks, blocks)
        self._fewest_blocks_since_full = min(self._fewest_blocks_since_full, blocks)
        has_grown = blocks - self._fewest_blocks >= MIN_GROWTH_BLOCKS
        if self._is_full_collection_overdue(blocks) or (has_grown and _is_full_collection_short(blocks)):
            gc.collect()
            self._fewest_blocks = self._fewest_blocks_since_full = sys.getallocatedblocks()
            self._since_full_s = 0.0
        elif has_grown:
            gc.collect(generation=1)
            self._fewest_blocks = sys.getallocatedblocks()

    def _is_full_collection_overdue(self, blocks: int) -> bool:
        return (
            self._since_full_s >= LARGE_HEAP_COLLECTION_INTERVAL_S
            and blocks >= self._fewest_blocks_since_full * LARGE_HEAP_GROWTH_FACTOR
        )


def _is_full_collection_short(blocks: int) -> bool:
    # Most blocks are strings and numbers, which a collection does not scan. They only bound the time for counting.
    return blocks <= MAX_SMALL_HEAP_BLOCKS and len(gc.get_objects()) <= MAX_SMALL_HEAP_OBJECTS


async def trim_small_heap() -> None:
    """Release the free pages of a small node. A large heap is left to the memory alarm."""
    if sys.getallocatedblocks() <= MAX_SMALL_HEAP_BLOCKS:
        trim_heap()
