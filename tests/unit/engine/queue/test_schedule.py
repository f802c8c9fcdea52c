"""The packed table of due times, against a dict."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from brokers.embedded.engine.core.queue.schedule import BLOCK_ROWS, BLOCK_SPAN, NEVER, Schedule


def read_all(schedule: Schedule) -> dict[int, int]:
    rows = [zip(block.positions, block.due_times, strict=True) for block in schedule.iterate()]
    return {position: due for pairs in rows for position, due in pairs}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("start", [0, BLOCK_SPAN - 1500])
def test_a_schedule_behaves_like_a_dict(seed: int, start: int) -> None:
    rng = random.Random(seed)
    schedule = Schedule("I")
    model: dict[int, int] = {}
    for step in range(3000):
        first = start + rng.randrange(3000)
        roll = rng.random()
        now = rng.randrange(30)
        if roll < 0.3:
            for position in range(first, first + rng.randrange(40), rng.randint(1, 3)):
                model[position] = rng.randrange(1000)
                schedule.add(position, model[position], (position - start,))
        elif roll < 0.5:
            end = first + rng.choice((1, 1, 1, 5, 20, 20, 600 if step % 50 == 0 else 0))
            removed = schedule.remove(first, end)
            expected = [position for position in range(first, end) if model.pop(position, None) is not None]
            assert ([] if removed is None else [start + extra for extra in removed.columns[2]]) == expected
        elif roll < 0.7:
            due, position = min(((due, position) for position, due in model.items()), default=(NEVER, 0))
            assert schedule.find_next_due() == due
            assert schedule.pop_due(now) == (position if due <= now else None)
            if due <= now:
                del model[position]
        elif roll < 0.75:
            expected = sorted(position for position, due in model.items() if due <= now)
            assert schedule.take_due(now, NEVER) == expected
            model = {position: due for position, due in model.items() if due > now}
        elif roll < 0.76:
            schedule = Schedule.load("I", schedule.dump())
        assert schedule.get_due_time(first) == model.get(first)
        assert schedule.size == len(model)
    assert len(model) > 2 * BLOCK_ROWS
    assert read_all(schedule) == model
    assert read_all(schedule.copy_due_times()) == model


def test_memory_stays_proportional_to_the_rows_while_they_become_due() -> None:
    rng = random.Random(0)
    tracemalloc.start()
    try:
        schedule = Schedule()
        for position in range(20_000):
            schedule.add(position, rng.randrange(100))
        for now in (-1, 50, 90):
            schedule.take_due(now, NEVER)
            # An array retains the space of removed rows, but a block is about half full.
            assert tracemalloc.get_traced_memory()[0] < 2 * schedule.memory_bytes()
            assert schedule.memory_bytes() < 19 * schedule.size
    finally:
        tracemalloc.stop()
