"""A few simulation runs of the archiver. ``python -m tests.sim.archive`` runs more or repeats one."""

from __future__ import annotations

import pytest

from tests.sim.commands import run_module


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_every_covered_time_is_restored_correctly(seed: int) -> None:
    run_module("tests.sim.archive", "--seed", str(seed), "--seconds", "80")


@pytest.mark.slow
def test_simulation_detects_a_planted_bug() -> None:
    options = "--bug", "store_has_no_identity", "--seed", "1", "--seeds", "10"
    assert "Violation" in run_module("tests.sim.archive", *options, status=1)
