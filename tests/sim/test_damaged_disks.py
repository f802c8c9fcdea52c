"""Damage without an intact copy is reported, and can be salvaged."""

from __future__ import annotations

import subprocess
import sys

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.sim.system.damaged_disks import SCENARIOS
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_data_loss_is_reported(scenario: str) -> None:
    command = [sys.executable, "-m", "tests.sim.system.damaged_disks", scenario]
    result = subprocess.run(
        command, cwd=PROJECT_ROOT, capture_output=True, text=True, timeout=10 * WAIT_TIMEOUT_S
    )
    assert result.returncode == 0, result.stdout + result.stderr
