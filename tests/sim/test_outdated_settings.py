"""A deleted length limit drops nothing while a queue's leader has not applied the deletion."""

from __future__ import annotations

import pytest

from tests.sim.commands import run_module


@pytest.mark.parametrize("scenario", ["restart", "lagging", "time-slices"])
def test_a_deleted_policy_drops_nothing(scenario: str) -> None:
    run_module("tests.sim.system.outdated_settings", scenario)
