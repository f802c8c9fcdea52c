"""Returns the memory that a node no longer uses to the operating system."""

from __future__ import annotations

import gc
import sys
from typing import Final

from brokers.system.allocator import trim_heap

RECLAIM_INTERVAL_S: Final = 60.0
SMALL_HEAP_TRIM_INTERVAL_S: Final = 10.0
"""Large messages leave freed pages behind at a rate of megabytes per minute, and releasing them is cheap."""
MIN_GROWTH_BLOCKS: Final = 5_000
MAX_HEAP_BLOCKS: Final = 750_000
"""A collection blocks the event loop in proportion to the heap. An idle node has about 250,000 blocks."""


class HeapReclaimer:
    """Frees the garbage of a small node, such as the reference cycles that closed connections leave.

    The interpreter collects after a number of allocations, which a lightly loaded node takes an hour to reach, and
    weeks for the oldest generation. The garbage would meanwhile look like a leak. A large heap is left to the
    interpreter and the memory alarm, because collecting it would delay all clients.
    """

    def __init__(self) -> None:
        self._fewest_blocks = sys.getallocatedblocks()
        """The size of the smallest heap that was seen since the last collection."""

    async def reclaim(self) -> None:
        blocks = sys.getallocatedblocks()
        if blocks > MAX_HEAP_BLOCKS:
            return
        if blocks - self._fewest_blocks >= MIN_GROWTH_BLOCKS:
            gc.collect()
            self._fewest_blocks = sys.getallocatedblocks()
        self._fewest_blocks = min(self._fewest_blocks, blocks)


async def trim_small_heap() -> None:
    """Release the free pages of a small node. As with a collection, a large heap is left to the memory alarm."""
    if sys.getallocatedblocks() <= MAX_HEAP_BLOCKS:
        trim_heap()
