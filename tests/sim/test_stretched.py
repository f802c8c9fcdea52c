"""One cluster in three distant zones is stable, and loses nothing when a zone fails."""

from __future__ import annotations

import json

import pytest

from tests.sim.commands import run_module
from tests.sim.system.stretched import WINDOW

MAX_PROCESSING_MS = 10
"""The virtual time that a confirm may take in addition to its round trips and their jitter."""


@pytest.mark.parametrize(
    ("round_trip_ms", "nodes"),
    [
        (100, 3),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [(10, 3), (10, 5), (50, 3), (50, 5), (100, 5)]
        ),
    ],
)
def test_stretched_cluster_is_stable_and_survives_the_loss_of_a_zone(round_trip_ms: int, nodes: int) -> None:
    measured = json.loads(run_module("tests.sim.system.stretched", str(round_trip_ms), f"--nodes={nodes}"))
    # A client in another zone than the queue's leader needs a second round trip.
    for location, network_ms in (("local", round_trip_ms), ("remote", 2 * round_trip_ms)):
        max_confirm_ms = 1.05 * network_ms + MAX_PROCESSING_MS
        assert 0.95 * network_ms <= measured[f"{location}_confirm_ms"] <= max_confirm_ms
        assert measured[f"{location}_rate"] >= 0.4 * WINDOW * 1000 / max_confirm_ms
    assert measured["failover_ms"] <= 1500 + 15 * round_trip_ms
