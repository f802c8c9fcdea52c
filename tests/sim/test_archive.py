"""A few simulation runs of the archiver. ``python -m tests.sim.archive`` runs more or repeats one."""

from __future__ import annotations

import subprocess
import sys

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.timeouts import WAIT_TIMEOUT_S


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.sim.archive", *arguments]
    return subprocess.run(
        command, cwd=PROJECT_ROOT, capture_output=True, text=True, timeout=10 * WAIT_TIMEOUT_S
    )


@pytest.mark.parametrize("seed", [1, 2])
def test_every_covered_time_is_restored_correctly(seed: int) -> None:
    result = simulate("--seed", str(seed), "--seconds", "80")
    assert result.returncode == 0, result.stdout + result.stderr


def test_simulation_detects_a_planted_bug() -> None:
    result = simulate("--bug", "store_has_no_identity", "--seed", "1", "--seeds", "10")
    assert "Violation" in result.stdout, result.stdout + result.stderr
