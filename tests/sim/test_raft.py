"""Run 100 Raft simulation seeds. ``python -m tests.sim.run`` runs any seed."""

from __future__ import annotations

import pytest

from tests.sim.options import Options
from tests.sim.world import World

SEEDS_PER_CHUNK = 25


@pytest.mark.parametrize("chunk", range(4))
def test_raft_invariants_hold_and_most_proposals_are_confirmed(chunk: int) -> None:
    confirmed = proposed = 0
    for seed in range(chunk * SEEDS_PER_CHUNK, (chunk + 1) * SEEDS_PER_CHUNK):
        options = Options.from_seed(seed)
        world = World(options)
        try:
            world.run()
        except Exception as error:
            error.add_note(f"seed {seed}: {options}")
            raise
        confirmed += len(world.checks.confirmed)
        proposed += world.serial
    assert confirmed > proposed / 2 > 500


def test_same_seed_gives_same_run() -> None:
    results = []
    for _ in range(2):
        world = World(Options.from_seed(7))
        world.run()
        results.append((world.clock.now, world.clock.events, world.checks.leaders, world.checks.confirmed))
    assert results[0] == results[1]
