"""The periodic collection of a node's garbage."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator
from typing import Final

import pytest

from brokers.embedded.engine.node import heap

ROOM_BLOCKS: Final = 500_000


class Connection:
    """An object that only a collection can free."""

    def __init__(self) -> None:
        self.channels = [self]


@pytest.fixture
def reclaimer(no_automatic_collections: None) -> Iterator[heap.HeapReclaimer]:
    gc.collect()
    gc.freeze()
    yield heap.HeapReclaimer()
    gc.unfreeze()


@pytest.fixture(autouse=True)
def small_heap_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the test process, which has imported much more than a node, the room of an idle node."""
    monkeypatch.setattr(heap, "MAX_SMALL_HEAP_BLOCKS", sys.getallocatedblocks() + ROOM_BLOCKS)


def old_garbage() -> weakref.ref[Connection]:
    connection = Connection()
    gc.collect(generation=1)  # It moves the connection to the oldest generation.
    return weakref.ref(connection)


async def run_for(reclaimer: heap.HeapReclaimer, duration_s: float) -> None:
    for _ in range(round(duration_s / heap.RECLAIM_INTERVAL_S)):
        await reclaimer.reclaim()


@pytest.mark.parametrize(
    ("factory", "count", "frees_young", "frees_old"),
    [
        pytest.param(object, 0, False, False, id="steady"),
        pytest.param(list, 2 * heap.MIN_GROWTH_BLOCKS, True, True, id="grown"),
        pytest.param(object, ROOM_BLOCKS // 2, True, True, id="many-untracked-objects"),
        pytest.param(list, 2 * heap.MAX_SMALL_HEAP_OBJECTS, True, False, id="many-tracked-objects"),
        pytest.param(object, 2 * ROOM_BLOCKS, True, False, id="too-large-to-count"),
    ],
)
def test_the_growth_of_the_heap_selects_the_collected_generations(
    reclaimer: heap.HeapReclaimer, factory: type, count: int, frees_young: bool, frees_old: bool
) -> None:
    old = old_garbage()
    young = weakref.ref(Connection())
    _growth = [factory() for _ in range(count)]
    asyncio.run(reclaimer.reclaim())
    assert (young() is None) == frees_young
    assert (old() is None) == frees_old


def test_a_large_heap_is_collected_once_an_hour_if_it_has_grown_by_a_quarter(
    reclaimer: heap.HeapReclaimer,
) -> None:
    growth = [object() for _ in range(max(2 * ROOM_BLOCKS, sys.getallocatedblocks() // 2))]
    old = old_garbage()
    asyncio.run(run_for(reclaimer, heap.LARGE_HEAP_COLLECTION_INTERVAL_S - heap.RECLAIM_INTERVAL_S))
    assert old() is not None
    asyncio.run(reclaimer.reclaim())
    assert old() is None

    old = old_garbage()
    growth += [object() for _ in range(sys.getallocatedblocks() // 10)]
    asyncio.run(run_for(reclaimer, 2 * heap.LARGE_HEAP_COLLECTION_INTERVAL_S))
    assert old() is not None
    growth += [object() for _ in range(sys.getallocatedblocks() // 5)]
    asyncio.run(reclaimer.reclaim())
    assert old() is None
