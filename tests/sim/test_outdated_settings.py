"""A deleted length limit drops nothing while a queue's leader has not applied the deletion."""

from __future__ import annotations

import subprocess
import sys

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.parametrize("scenario", ["restart", "lagging", "time-slices"])
def test_a_deleted_policy_drops_nothing(scenario: str) -> None:
    command = [sys.executable, "-m", "tests.sim.system.outdated_settings", scenario]
    result = subprocess.run(
        command, cwd=PROJECT_ROOT, capture_output=True, text=True, timeout=10 * WAIT_TIMEOUT_S
    )
    assert result.returncode == 0, result.stdout + result.stderr
