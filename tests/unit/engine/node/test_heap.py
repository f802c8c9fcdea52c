"""The periodic collection of a node's garbage."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator

import pytest

from brokers.embedded.engine.node import heap


class Connection:
    """An object that only a collection can free."""

    def __init__(self) -> None:
        self.channels = [self]


@pytest.fixture(autouse=True)
def no_automatic_collections() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(
    ("garbage_count", "spare_blocks", "is_freed"),
    [
        pytest.param(heap.MIN_GROWTH_BLOCKS, 1_000_000, True, id="grown"),
        pytest.param(1, 1_000_000, False, id="steady"),
        pytest.param(heap.MIN_GROWTH_BLOCKS, 0, False, id="large"),
    ],
)
def test_only_a_small_heap_that_has_grown_is_collected(
    monkeypatch: pytest.MonkeyPatch, garbage_count: int, spare_blocks: int, is_freed: bool
) -> None:
    monkeypatch.setattr(heap, "MAX_HEAP_BLOCKS", sys.getallocatedblocks() + spare_blocks)
    reclaimer = heap.HeapReclaimer()
    garbage = [weakref.ref(Connection()) for _ in range(garbage_count)]
    asyncio.run(reclaimer.reclaim())
    assert (garbage[0]() is None) == is_freed
