"""Run a simulator in its own process, because it replaces the clocks, the threads and the disks."""

from __future__ import annotations

import subprocess
import sys

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.timeouts import WAIT_TIMEOUT_S


def run_module(module: str, *arguments: str, status: int | None = 0) -> str:
    """Run ``python -m module`` and return its output. Assert that it exits with ``status`` unless that is None."""
    command = [sys.executable, "-m", module, *arguments]
    result = subprocess.run(
        command, cwd=PROJECT_ROOT, capture_output=True, text=True, timeout=10 * WAIT_TIMEOUT_S
    )
    assert status in (None, result.returncode), result.stdout + result.stderr
    return result.stdout
