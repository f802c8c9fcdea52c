"""Rows are compatible between nodes and consoles of different releases."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest

from brokers.embedded.engine.control.rows import LeaderChange, Queue, Replica, parse_row, queue_row, row_of

QUEUE = Queue(
    "/",
    "orders",
    replicas=(Replica("node1", "leader", 0), Replica("node2", "down")),
    publish_rate=2.5,
    last_failover=LeaderChange(1.0, "node2", "node1", 80.0, "crash"),
)


def test_queue_row_round_trip() -> None:
    fields = {**asdict(QUEUE), "last_failover": QUEUE.last_failover}
    assert Queue.from_row(json.loads(json.dumps(queue_row(fields)))) == QUEUE


@pytest.mark.parametrize("extra_fields", [{}, {"colour": "green"}], ids=["an older node", "a newer node"])
def test_missing_and_unknown_fields_are_tolerated(extra_fields: dict[str, str]) -> None:
    row = row_of(Replica, node="node1", role="leader")
    assert parse_row(Replica, row | extra_fields) == Replica("node1", "leader")
