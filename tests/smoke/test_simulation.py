"""The fast tier's simulation: three complete nodes on virtual time, with faults and random thresholds."""

from tests.sim.commands import run_module


def test_client_history_under_mixed_faults_matches_the_model() -> None:
    output = run_module("tests.sim.system", "--workload", "history", "--scenario", "mixed", "--nodes", "3")
    assert "seed 0: mixed, 3 nodes" in output
