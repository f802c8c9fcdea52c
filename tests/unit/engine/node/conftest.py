from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.unit.engine.node.harness import Run, run_scenario


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Return a function that runs a scenario on a new node."""
    return partial(run_scenario, tmp_path)
