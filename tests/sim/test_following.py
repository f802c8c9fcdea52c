"""Queue leaders follow their publishers."""

from __future__ import annotations

import pytest

from tests.sim.commands import run_module


def test_leaders_follow_their_publishers_without_redeliveries_and_respect_a_manual_transfer() -> None:
    run_module("tests.sim.system.following", "follow")


def test_a_returned_node_regains_leaders_that_never_become_empty() -> None:
    run_module("tests.sim.system.following", "rebalance")


def test_a_skew_without_a_fault_moves_no_queue_with_messages() -> None:
    run_module("tests.sim.system.following", "skew")


@pytest.mark.slow
def test_rebalancing_does_not_undo_a_failover() -> None:
    run_module("tests.sim.system.following", "pin")
