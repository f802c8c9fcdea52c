"""Every seed with which a simulator has failed runs for each change."""

from __future__ import annotations

import pytest

from tests.fuzz.seeds import RegressionSeed, as_parameters, load_regression_seeds, replay


@pytest.mark.parametrize(
    "seed", as_parameters(seed for seed in load_regression_seeds() if seed.is_simulation)
)
def test_seed_passes(seed: RegressionSeed) -> None:
    replay(seed)
