"""``make fuzz`` turns each failure into a regression seed, and a test runs every regression seed."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.commands import CommandRunner
from tests.fuzz.__main__ import Fuzzer, format_summary
from tests.fuzz.plugin import select_seeds
from tests.fuzz.seeds import (
    REGRESSION_SEEDS_FILE,
    UNKNOWN_FAULT,
    KnownViolation,
    RegressionSeed,
    load_regression_seeds,
    replay,
)
from tests.fuzz.targets import TARGETS, Target
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
first, count = int(sys.argv[-3]), int(sys.argv[-1])
if first <= 17 < first + count:
    sys.exit("failed: [17, 18]" if "--names-seeds" in sys.argv else "Segmentation fault")
"""


@pytest.fixture
def fuzz(tmp_path: Path) -> Callable[..., Fuzzer]:
    """A function that runs targets from seed 10, until all have failed."""
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "seeds.toml").touch()

    def run(*targets: Target, duration_s: float = WAIT_TIMEOUT_S) -> Fuzzer:
        fuzzer = Fuzzer(CommandRunner(tmp_path), targets, 10, tmp_path / "logs", tmp_path / "seeds.toml")
        fuzzer.run(duration_s, jobs=1)
        return fuzzer

    return run


def test_failure_becomes_a_regression_seed(fuzz: Callable[..., Fuzzer], tmp_path: Path) -> None:
    targets = Target("named", "program --names-seeds", 5), Target("crashing", "program", 3)
    fuzz(*targets)
    fuzzer = fuzz(*targets)
    assert sorted(seed.command for seed in load_regression_seeds(tmp_path / "seeds.toml")) == [
        "program --names-seeds --seed 17 --seeds 1",
        "program --seed 16 --seeds 3",
    ]
    assert sorted(path.name for path in (tmp_path / "logs").iterdir()) == ["crashing-16.log", "named-15.log"]
    assert re.search(r"^named +10 .* FAILED$", format_summary(fuzzer.progress), re.MULTILINE)


def test_target_without_time_has_not_passed(fuzz: Callable[..., Fuzzer]) -> None:
    assert "not run" in format_summary(fuzz(Target("late", "program", 1), duration_s=0).progress)


@pytest.mark.parametrize(
    ("violation", "error"),
    [("VIOLATED one-active-site", KnownViolation), ("VIOLATED status", AssertionError)],
)
def test_regression_seed_excuses_only_the_violation_of_its_issue(
    violation: str, error: type[Exception]
) -> None:
    command = "tests.sim.system --workload sites --scenario lag-limit --nodes 1 --seed 1"
    seed = RegressionSeed(f"{command} --bug promotion_does_not_wait_for_the_lag_limit", "", 57, violation)
    with pytest.raises(error, match="one-active-site"):
        replay(seed)


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_a_test_would_run_a_failed_seed(target: Target) -> None:
    seed = RegressionSeed(target.format_command(range(7, 9)), UNKNOWN_FAULT)
    assert seed.numbers == range(7, 9)
    if seed.test_file is not None:
        assert re.search(r"\bfuzz_seed\b|select_seeds\(", (SOURCE_ROOT / seed.test_file).read_text())


def test_fuzzer_runs_its_regression_seeds(pytestconfig: pytest.Config) -> None:
    seeds = select_seeds(pytestconfig, SOURCE_ROOT / "tests/cluster/fuzz/test_apis.py", fixed_seeds=[1])
    assert seeds[:3] == [1, 61439551, 61439552]


def test_every_seed_names_its_fault() -> None:
    unexplained = [seed.command for seed in load_regression_seeds() if seed.fault == UNKNOWN_FAULT]
    assert not unexplained, (
        f"Describe the fault of each seed in {REGRESSION_SEEDS_FILE}. "
        "If a failure did not depend on its seed, discard the entry."
    )


def test_no_seed_was_removed() -> None:
    if not (SOURCE_ROOT / ".git").exists():
        skip_loudly("the history of the regression seeds needs a Git checkout")
    git_log = ["git", "log", "--follow", "--patch", "--format=", "--", str(REGRESSION_SEEDS_FILE)]
    history = subprocess.check_output(git_log, cwd=SOURCE_ROOT, text=True)
    kept = {command for seed in load_regression_seeds() for command in (seed.command, *seed.replaces)}
    removed = set(re.findall(r'^\+command = "(.*)"', history, re.MULTILINE)) - kept
    assert not removed, (
        f"Restore these seeds. If one fails, fix the fault or name its issue in {REGRESSION_SEEDS_FILE}."
    )
