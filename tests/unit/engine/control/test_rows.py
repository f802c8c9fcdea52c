"""Rows are compatible between nodes and consoles of different releases."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import INTERNAL, ControlError, encode, encode_rows, parse_json
from brokers.embedded.engine.control.rows import Evidence, LeaderChange, Node, Queue, Replica
from tests.unit.snapshots import build_snapshot

QUEUE = Queue(
    "/",
    "orders\udcff",
    replicas=(Replica("node1", "leader", 0), Replica("node2", "down")),
    publish_rate=2.5,
    last_failover=LeaderChange(1.0, "node2", "node1", 80.0, "crash"),
    evidence=Evidence(overdue_s=0.0),
)


def test_queue_has_the_wire_format_of_release_1_0() -> None:
    row = QUEUE.to_wire()
    assert row["rates"].keys() == {
        "publish",
        "deliver",
        "ack",
        "redeliver",
        "expire",
        "dead_letter",
        "drop",
        "confirm",
    }
    assert row["rates"]["publish"] == 2.5
    assert "publish_rate" not in row
    assert row["last_failover"] == {
        "at": 1.0,
        "from": "node2",
        "to": "node1",
        "unavailable_ms": 80.0,
        "reason": "crash",
    }
    assert row["evidence"] == {"overdue_s": 0.0}


def test_snapshot_round_trip() -> None:
    snapshot = build_snapshot([Node(1, "node1", "", "running", disk_waits=(0.0, 0.1))], [QUEUE])
    command = api.GetSnapshot()
    line = encode({"result": command.encode_result(snapshot)})
    assert command.parse_result(json.loads(line)["result"]) == snapshot


@pytest.mark.parametrize("extra_fields", [{}, {"color": "green"}], ids=["an older node", "a newer node"])
def test_missing_and_unknown_fields_are_tolerated(extra_fields: dict[str, str]) -> None:
    row = {"vhost": "/", "name": "q", "rates": {"unknown": 1}, **extra_fields}
    assert Queue.from_wire(row) == Queue("/", "q")


@pytest.mark.parametrize("damage", [{"rates": None}, {"last_failover": {"at": 1}}, {"messages": "many"}])
def test_malformed_queue_is_an_error_of_the_node(damage: dict[str, Any]) -> None:
    with pytest.raises(ControlError) as raised:
        api.GetQueue(name="q").parse_result(QUEUE.to_wire() | damage)
    assert raised.value.code == INTERNAL


def test_later_change_has_no_keys_of_the_first() -> None:
    # A console of 1.0.0 reads the cluster's name whenever the key is present.
    assert api.StatusChange(sequence=2).to_wire().keys().isdisjoint({"cluster", "answered_by"})


@pytest.mark.parametrize("name", ["orders", "commandes-\u00e9", "not-utf-8-\udcff"])
def test_both_encoders_of_status_rows_give_the_same_json(name: str) -> None:
    queue = replace(QUEUE, name=name, arguments={"x-big": 2**70})
    expected = json.loads(json.dumps([queue.to_wire()]))
    assert parse_json(b"[" + encode_rows([queue]) + b"]") == expected
