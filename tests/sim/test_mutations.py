"""Mutation tests: the simulation must detect each planted bug, which shows that its checks work."""

from __future__ import annotations

import pytest

from tests.sim.mutations import MUTATIONS
from tests.sim.options import Options
from tests.sim.world import World

SEEDS = 400
"""The rarest bug appears in one run out of fifty."""


@pytest.mark.parametrize("name", MUTATIONS)
def test_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug, faults, first = MUTATIONS[name]
    bug(monkeypatch)
    for seed in range(first, first + SEEDS):
        try:
            World(Options.from_seed(seed, faults)).run()
        except TypeError, AttributeError, NameError:
            raise
        except Exception:
            return
    pytest.fail(f"the bug was not detected in {SEEDS} seeds")
