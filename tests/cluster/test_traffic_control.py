"""Pause, delivery rate limit and circuit breaker on real nodes, with pika."""

from __future__ import annotations

import re
import subprocess
import sys
from typing import Any

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster
from tests.cluster.test_queue_limits import declare, kill_leader, publish_accepted
from tests.timeouts import WAIT_TIMEOUT_S


def call(cluster: Cluster, method: str, name: str, **params: object) -> Any:
    """Call a method for a queue, and return the queue's ``DeliveryGate``."""
    return Queue.from_wire(cluster.control.call(method, {"vhost": "/", "name": name, **params})).gate


def run_example(cluster: Cluster, index: int) -> str:
    guide = (PROJECT_ROOT / "docs/guides/traffic-control.md").read_text(encoding="utf-8")
    example = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[index]
    command = [sys.executable, "-c", example.replace("5672", str(cluster.node("node1").amqp))]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True).stdout


def test_pause_example_in_the_guide(cluster: Cluster) -> None:
    assert run_example(cluster, 1) == "1 ready, received None\n"


def test_breaker_example_in_the_guide(cluster: Cluster) -> None:
    output = run_example(cluster, 0)
    assert 10 <= int(output.split()[0]) < 20, output
    gate = call(cluster, "queue_at_leader", "invoices")
    assert gate.breaker == "closed"
    assert gate.breaker_trips == 1
    assert gate.rate == 50


def test_pause_survives_the_loss_of_the_leader(cluster: Cluster) -> None:
    node = declare(cluster, "held")
    paused = call(cluster, "pause_queue", "held", by="ana", reason="migration", duration=3600)
    assert paused.paused == "operator"
    assert paused.paused_by == "ana"
    assert paused.pause_reason == "migration"
    with channel_on(cluster, node) as channel:
        publish_accepted(channel, "held", b"a")
        kill_leader(cluster, "held")
        assert channel.basic_get("held")[0] is None
        assert call(cluster, "queue_at_leader", "held") == paused
        assert call(cluster, "resume_queue", "held") is None
        assert get(channel, "held")[2] == b"a"


def test_exported_pause_is_restored_with_its_queue(cluster: Cluster) -> None:
    node = declare(cluster, "saved")
    paused = call(cluster, "pause_queue", "saved", by="ana", duration=3600, resume_rate=5)

    def export() -> Any:
        rows = cluster.control.call("definitions", {})["definitions"]["queues"]
        return [row for row in rows if "delivery_pause" in row]

    queues = cluster.wait_for(export, "the pause is exported")
    with channel_on(cluster, node) as channel:
        channel.queue_delete("saved")
    assert cluster.control.call("import_definitions", {"definitions": {"queues": queues}})["created"]
    restored = call(cluster, "queue_at_leader", "saved")
    assert restored.paused_by == "ana"
    assert restored.paused_until == paused.paused_until
    assert restored.resume_rate == 5


def test_policy_pauses_an_exclusive_queue_and_cannot_be_overridden(cluster: Cluster) -> None:
    policy = {"vhost": "/", "name": "hold", "pattern": "^own$", "definition": {"delivery-paused": True}}
    cluster.control.call("set_policy", policy)
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("own", exclusive=True)
        publish_accepted(channel, "own", b"a")
        assert channel.basic_get("own")[0] is None
        assert count(channel, "own") == 1
        with pytest.raises(ControlError, match="a policy pauses it"):
            call(cluster, "resume_queue", "own")
        cluster.control.call("delete_policy", policy)
        assert get(channel, "own")[2] == b"a"


def test_invalid_requests_are_refused(cluster: Cluster) -> None:
    declare(cluster, "events", queue_type="stream")
    declare(cluster, "plain")
    for method, name, params, error in (
        ("pause_queue", "events", {}, "only classic and quorum"),
        ("pause_queue", "plain", {"duration": -1}, "invalid value -1 for 'duration'"),
        ("resume_queue", "plain", {"rate": 0}, "messages per second"),
        ("reset_breaker", "plain", {}, "no circuit breaker"),
    ):
        with pytest.raises(ControlError, match=error):
            call(cluster, method, name, **params)
