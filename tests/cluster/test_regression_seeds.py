"""The regression seeds that neither a simulator nor a fuzzer's own test file runs."""

from __future__ import annotations

import pytest

from tests.cluster.machines import require_namespaces
from tests.fuzz.seeds import RegressionSeed, as_parameters, load_regression_seeds, replay

pytestmark = pytest.mark.slow

SEEDS = [seed for seed in load_regression_seeds() if not seed.is_simulation and seed.test_file is None]


@pytest.mark.parametrize("seed", as_parameters(SEEDS))
def test_seed_passes(seed: RegressionSeed) -> None:
    require_namespaces()
    replay(seed)
