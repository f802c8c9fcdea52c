"""Short chaos runs. ``make fuzz`` runs longer ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.chaos import chaos
from tests.cluster.chaos_machines import SharedClusterRunner
from tests.cluster.machines import require_namespaces

DURATION_S = 15.0
SECOND_FAILURE_SEED = 7
"""This seed's first fault is the worst that a three-node cluster can survive."""


def test_no_message_is_lost_under_random_faults(tmp_path: Path) -> None:
    chaos(tmp_path, 1, DURATION_S)


@pytest.mark.slow
def test_no_message_is_lost_when_second_machine_fails_during_replacement(tmp_path: Path) -> None:
    require_namespaces()
    with SharedClusterRunner() as runner:
        outcome = runner.run_seed(tmp_path, SECOND_FAILURE_SEED, 1)
    assert outcome.faults == {"machine lost, and the next one fails": 1}
