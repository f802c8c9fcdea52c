"""A pytest plugin that gives the fuzzers among the tests the options of the simulators: ``--seed`` and ``--seeds``.

Without ``--seed``, a fuzzer runs its fixed seeds and its regression seeds.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.fuzz.seeds import load_regression_seeds
from tests.hypothesis_profiles import FUZZ


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, help="run the fuzzers and Hypothesis from this seed")
    parser.addoption("--seeds", type=int, default=1, help="the number of consecutive seeds (default: 1)")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("seed") is not None:
        config.option.hypothesis_profile = FUZZ
        config.option.hypothesis_seed = config.getoption("seed")


def select_seeds(config: pytest.Config, test_file: Path, fixed_seeds: Sequence[int] = ()) -> list[int]:
    """Return the seeds of the command line, or else ``fixed_seeds`` and the regression seeds of ``test_file``."""
    if (first := config.getoption("seed")) is not None:
        return list(range(first, first + config.getoption("seeds")))
    name = str(test_file.relative_to(config.rootpath))
    regression_seeds = [seed for seed in load_regression_seeds() if seed.test_file == name]
    return [*fixed_seeds, *(number for seed in regression_seeds for number in seed.numbers)]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test with the argument ``fuzz_seed`` once for each seed. Its module may define ``FIXED_SEEDS``."""
    if "fuzz_seed" in metafunc.fixturenames:
        fixed_seeds = getattr(metafunc.module, "FIXED_SEEDS", ())
        metafunc.parametrize(
            "fuzz_seed", select_seeds(metafunc.config, metafunc.definition.path, fixed_seeds)
        )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the failed seeds as the simulators do."""
    if config.getoption("seed") is not None:
        names = [report.nodeid for report in terminalreporter.stats.get("failed", [])]
        seeds = select_seeds(config, config.rootpath)
        terminalreporter.line(
            f"failed: {[seed for seed in seeds if any(f'[{seed}]' in name for name in names)]}"
        )
