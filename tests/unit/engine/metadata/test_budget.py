"""Large removals take several commands, each of which leaves the same consistent state on all replicas."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import budget, commands
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.metadata.budget import UNFINISHED
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.events import ExchangeUnused
from brokers.embedded.engine.core.metadata.mqtt import Session, Subscription, Will
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.mqtt.topics import get_transient_queue
from brokers.embedded.engine.node.cluster.metadata_service import MAX_IN_FLIGHT, MetadataService
from tests.unit.engine.metadata.support import MetadataReplica

SESSION_QUEUE = get_transient_queue("node1")


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "MAX_REMOVED_BYTES", 1000)


def commit(cluster: MetadataReplica, command: Command) -> Result:
    """Apply a command with a budget, and check that a replica that starts from a snapshot agrees."""
    restored = Metadata()
    restored.restore(cluster.metadata.snapshot())
    result = cluster.commit(command, budget.MAX_REMOVED_BYTES)
    restored.apply(commands.decode_proposal(cluster.log[-1]))
    assert result.error is None
    assert restored.snapshot() == cluster.metadata.snapshot()
    for event in result.events:
        if isinstance(event, ExchangeUnused):  # The metadata leader does this.
            while commit(cluster, commands.DeleteExchange(event.vhost, event.name, True)).value == UNFINISHED:
                pass
    return result


def change(cluster: MetadataReplica, item: changes.SessionChange, now_ms: int = 5000) -> list[int]:
    failures: Any = commit(cluster, commands.ChangeMqttSessions([item], now_ms)).value
    return [code for _, code, _ in failures]


def subscribe(cluster: MetadataReplica, client_id: str, count: int) -> None:
    cluster.commit(commands.DeclareQueue(QueueInfo("/", SESSION_QUEUE, False, False, None, {}, 0, home=1)))
    will = Will("old", "", "amq.topic", b"will", b"", 0, False, b"", 60)
    session = Session(f"{client_id}#12345678", "old", expiry_s=60, will=will)
    added = [Subscription(session.id, f"a/{n}", 1, 0, "amq.topic", SESSION_QUEUE) for n in range(count)]
    assert not change(cluster, changes.Connect("/", client_id, "", session, True))
    assert not change(cluster, changes.Subscribe("/", client_id, "old", added))


@pytest.mark.parametrize(
    "command",
    [
        commands.DeleteQueue("/", "q0"),
        commands.DeleteExchange("/", "x"),
        commands.DeleteQueuesOfConnection("connection-1"),
        commands.NodeStarted(1, 7),
        commands.NodeLost(1, 0),
    ],
    ids=lambda command: command.op,
)
def test_the_parts_add_up_to_the_whole_removal(command: Command) -> None:
    whole = MetadataReplica()
    divided = MetadataReplica()
    for cluster in (whole, divided):
        client = cluster.client()
        client.ok(m.ExchangeDeclare("x", "direct", auto_delete=True))
        for name in ("q2", "q0", "q1"):
            client.ok(m.QueueDeclare(name, exclusive=True))
            for number in range(20):
                client.ok(m.QueueBind(name, "x", str(number)))
                client.ok(m.ExchangeBind("x", "amq.direct", str(number)))
    value = whole.commit(command).value
    results = [commit(divided, command)]
    while results[-1].value == UNFINISHED:
        results.append(commit(divided, command))
    assert len(results) > 2
    assert results[-1].value == value
    expected, actual = (cluster.metadata.state.vhosts["/"] for cluster in (whole, divided))
    assert actual.queues == expected.queues
    assert actual.exchanges == expected.exchanges
    assert actual.size == expected.size


def test_a_session_is_never_resumed_with_a_part_of_its_subscriptions(cluster: MetadataReplica) -> None:
    subscribe(cluster, "c", 20)
    mqtt = cluster.metadata.state.vhosts["/"].mqtt
    assert not change(cluster, changes.Delete("/", "c", "old"))
    assert 0 < len(mqtt.subscriptions["c"]) < 20
    assert change(cluster, changes.Subscribe("/", "c", "old")) == [404]
    # Even if the clock of the client's node is behind.
    connect = changes.Connect("/", "c", "old", Session("c#87654321", "new", expiry_s=60), False)
    assert change(cluster, connect, now_ms=1) == [405]
    while change(cluster, connect, now_ms=1):
        pass
    assert mqtt.sessions["c"].id == "c#87654321"
    assert mqtt.subscriptions == {}
    assert len(mqtt.due_wills["c"]) == 1


def test_an_abandoned_removal_of_a_lost_node_leaves_nothing_incomplete(cluster: MetadataReplica) -> None:
    subscribe(cluster, "first", 20)
    subscribe(cluster, "second", 2)
    mqtt = cluster.metadata.state.vhosts["/"].mqtt
    assert commit(cluster, commands.NodeLost(1, 0)).value == UNFINISHED
    assert mqtt.sessions["first"].expires_at == 0
    while "first" in mqtt.sessions:
        assert not change(cluster, changes.Expire("/", "first", "old", 0))
    assert {name: len(items) for name, items in mqtt.subscriptions.items()} == {"second": 2}


def test_the_backlog_of_a_vhost_does_not_enter_the_log_ahead_of_others(cluster: MetadataReplica) -> None:
    log: list[bytes] = []
    results: list[Result] = []

    def forward(payload: bytes) -> bool:
        log.append(payload)
        return True

    service = MetadataService(cluster.metadata, 9, forward=forward, on_event=lambda event: None)
    pending = [service.submit(commands.DeleteExchange("/", "x"), results.append, 0) for _ in range(200)]
    service.submit(commands.SetVhost("other"), results.append, 0)
    assert len(log) == MAX_IN_FLIGHT + 1
    assert not service.withdraw(pending[-1])
    for payload in log:
        service.apply(payload)
    assert len(results) == len(log) == 200
