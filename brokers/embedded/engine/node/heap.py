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
MAX_COLLECTED_BLOCKS: Final = 100_000
"""A full collection blocks the event loop for up to 500 ns for each block that is not frozen."""
MAX_TRIMMED_BLOCKS: Final = 750_000
"""An idle node has about 250,000 blocks."""


class HeapReclaimer:
    """Frees a node's garbage, such as the reference cycles that closed connections leave.

    The interpreter collects after a number of allocations, which a lightly loaded node takes an hour to reach, and
    weeks for the oldest generation. The garbage would meanwhile look like a leak. The oldest generation of a large
    heap is left to the interpreter and the memory alarm, because collecting it would delay all clients. The
    interpreter's thresholds limit the size of the younger ones.
    """

    def __init__(self) -> None:
        self._frozen_blocks = 0
        self._fewest_blocks = sys.getallocatedblocks()
        """The size of the smallest heap that was seen since the last collection."""

    def freeze(self) -> None:
        """Exempt the existing objects from all collections. Call this once the node has started."""
        gc.freeze()
        self._frozen_blocks = sys.getallocatedblocks()

    async def reclaim(self) -> None:
        blocks = sys.getallocatedblocks()
        if blocks - self._fewest_blocks >= MIN_GROWTH_BLOCKS:
            is_small = blocks - self._frozen_blocks <= MAX_COLLECTED_BLOCKS
            gc.collect(generation=2 if is_small else 1)
            self._fewest_blocks = sys.getallocatedblocks()
        self._fewest_blocks = min(self._fewest_blocks, blocks)


async def trim_small_heap() -> None:
    """Release the free pages of a small node. A large heap is left to the memory alarm."""
    if sys.getallocatedblocks() <= MAX_TRIMMED_BLOCKS:
        trim_heap()
