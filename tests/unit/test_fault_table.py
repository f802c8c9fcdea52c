"""Each command in tests/data/fixed_faults.toml names a test or a regression seed that CI runs."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib

import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.fuzz.seeds import load_regression_seeds
from tests.tiers import EXTENDED

pytestmark = pytest.mark.slow


def list_guards() -> list[str]:
    """Return the commands that guard against the listed faults."""
    kinds = tomllib.loads((SOURCE_ROOT / "tests/data/fixed_faults.toml").read_text(encoding="utf-8"))
    return sorted({command for faults in kinds.values() for command in faults})


def test_ci_runs_every_guard() -> None:
    guards = list_guards()
    tests = [guard.removeprefix("pytest ") for guard in guards if guard.startswith("pytest ")]
    simulations = {f"python -m {seed.command}" for seed in load_regression_seeds() if seed.is_simulation}
    unknown = [guard for guard in guards if not guard.startswith("pytest ") and guard not in simulations]
    assert not unknown, (
        "In fixed_faults.toml, name a pytest test or a simulation of tests/fuzz/regression_seeds.toml."
    )

    # pytest fails if a named test does not exist. It lists every case that is in the extended tier.
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--tier", EXTENDED, *tests]
    result = subprocess.run(command, cwd=SOURCE_ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, (
        "These tests of fixed_faults.toml do not exist or are in the extended tier, which CI does not run. "
        f"Remove their `slow` marker, or name other tests.\n{result.stdout}{result.stderr}"
    )
    deselected = re.search(r"(\d+) deselected", result.stdout)
    assert deselected is not None
    assert int(deselected[1]) >= len(tests) > 0
