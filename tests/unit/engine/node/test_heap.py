"""The periodic collection of a node's garbage."""

from __future__ import annotations

import asyncio
import gc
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
    gc.unfreeze()
    gc.enable()


@pytest.mark.parametrize(
    ("growth_blocks", "frees_young", "frees_old"),
    [
        pytest.param(0, False, False, id="steady"),
        pytest.param(2 * heap.MIN_GROWTH_BLOCKS, True, True, id="grown"),
        pytest.param(2 * heap.MAX_COLLECTED_BLOCKS, True, False, id="large"),
    ],
)
def test_the_growth_of_the_heap_selects_the_collected_generations(
    growth_blocks: int, frees_young: bool, frees_old: bool
) -> None:
    reclaimer = heap.HeapReclaimer()
    reclaimer.freeze()
    connection = Connection()
    gc.collect()  # It moves the connection to the oldest generation.
    old = weakref.ref(connection)
    del connection
    young = weakref.ref(Connection())
    _growth = [object() for _ in range(growth_blocks)]
    asyncio.run(reclaimer.reclaim())
    assert (young() is None) == frees_young
    assert (old() is None) == frees_old
