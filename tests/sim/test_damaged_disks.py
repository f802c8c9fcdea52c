"""Damage without an intact copy is reported, and can be salvaged."""

from __future__ import annotations

import pytest

from tests.sim.commands import run_module
from tests.sim.system.damaged_disks import SCENARIOS


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_data_loss_is_reported(scenario: str) -> None:
    run_module("tests.sim.system.damaged_disks", scenario)
