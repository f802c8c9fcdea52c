"""Clock skew between the nodes and the console, derived from one node's report."""

from __future__ import annotations

import time

import pytest

from brokers.adapters.embedded.cluster import ClockSkews
from brokers.embedded.engine.control.rows import Node


@pytest.mark.parametrize(
    ("reported_clock", "peer_skew", "expected"),
    [
        (1000.0, 0.0, [0.0, 0.0]),
        (1000.0, -30.0, [0.0, -30.0]),  # the other node is behind
        (970.0, 30.0, [-30.0, 0.0]),  # the reporting node is behind
        (1060.0, 0.0, [60.0, 60.0]),  # the console is behind
    ],
)
def test_skew_is_relative_to_console_clock(
    reported_clock: float, peer_skew: float, expected: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    nodes = [
        Node(1, "node1", "", "running", clock=reported_clock, clock_skew=0.0),
        Node(2, "node2", "", "running", clock_skew=peer_skew),
        Node(3, "node3", "", "down"),
    ]
    assert [node.clock_skew for node in ClockSkews().correct(nodes)] == [*expected, None]


def test_delayed_reports_from_the_same_machine_are_no_skew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    monkeypatch.setattr("brokers.adapters.embedded.cluster.machine_boot_id", lambda: 7)
    skews = ClockSkews()
    skews.correct([Node(1, "node1", "", "running", clock=997.0, boot_id="7")])
    peers = [Node(2, "node2", "", "running", clock_skew=-2.0, boot_id=boot) for boot in ("7", "8")]
    assert [node.clock_skew for node in skews.correct(peers)] == [0.0, -2.0]
