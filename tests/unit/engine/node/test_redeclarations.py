"""A redeclaration commits nothing, and waits only for the changes that concern it."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands, events
from brokers.embedded.engine.core.metadata.redeclarations import Subject, get_added_subject, may_remove
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, QueueInfo, ResourceKind
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster import metadata_forwarder
from brokers.embedded.engine.node.cluster.replication import Replication
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.virtual_time import until

DECLARE_EXCHANGE = m.ExchangeDeclare("x", "topic", durable=True)
DECLARE_QUEUE = m.QueueDeclare("q", durable=True, arguments={"x-queue-type": "quorum"})
BIND_QUEUE = m.QueueBind("q", "x", "1.#")
BIND_EXCHANGE = m.ExchangeBind("x", "amq.topic", "0.#")
TOPOLOGY = DECLARE_EXCHANGE, DECLARE_QUEUE, BIND_QUEUE, BIND_EXCHANGE

QUEUE = QueueInfo("/", "q", True, False, None, {}, 1)
EXCLUSIVE_QUEUE = QueueInfo("/", "replies", False, False, "owner", {}, 2)
MQTT_QUEUE = QueueInfo("/", "mqtt-sessions-0", True, False, None, {}, 3)
EXCHANGE = Exchange("/", "x", "topic", True, False, False, {})
AUTO_DELETE_EXCHANGE = Exchange("/", "x", "topic", True, True, False, {})
BINDING = Binding("/", "x", ResourceKind.QUEUE, "q", "1.#")


async def declare_topology(broker: Broker) -> AmqpClient:
    await (await broker.connect()).call(*TOPOLOGY)
    return await broker.connect()


def count_waiting(broker: Broker) -> int:
    return len(broker.node.broker.requests._pending)


async def stall(broker: Broker, patch: pytest.MonkeyPatch, command: commands.Command) -> None:
    """Append ``command`` to the metadata log, and apply nothing until ``patch`` is undone."""
    replication = broker.node.replication
    patch.setattr(Replication, "_apply", lambda self, state_machines, deadline: None)
    broker.node.broker.topology.submit_until_applied(command, lambda result: None)
    await until(lambda: METADATA_GROUP in replication._unapplied)


def test_a_reconnect_appends_no_entry(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await declare_topology(broker)
        multi = broker.node.replication.multi
        before = [multi.status(group).last for group in multi.groups]
        client = await broker.connect()
        await client.call(*TOPOLOGY, m.BasicQos(0, 4))
        assert [multi.status(group).last for group in multi.groups] == before

    run(scenario)


@pytest.mark.parametrize(
    ("command", "method", "max_bytes", "waits"),
    [
        (commands.DeleteQueuesOfConnection("other"), DECLARE_EXCHANGE, 1000, False),
        (commands.DeleteQueuesOfConnection("other"), DECLARE_EXCHANGE, 1, True),
        (commands.DeleteQueue("/", "other"), BIND_EXCHANGE, 1000, False),
        (commands.DeleteExchange("/", "x"), DECLARE_EXCHANGE, 1000, True),
        (commands.DeleteQueue("/", "q"), DECLARE_QUEUE, 1000, True),
        (commands.DeleteQueue("/", "q"), BIND_QUEUE, 1000, True),
        (commands.Unbind(BINDING, ""), BIND_QUEUE, 1000, True),
    ],
)
def test_a_redeclaration_waits_only_for_an_entry_that_may_remove_it(
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    command: commands.Command,
    method: m.Method,
    max_bytes: int,
    waits: bool,
) -> None:
    monkeypatch.setattr(metadata_forwarder, "MAX_INSPECTED_BYTES", max_bytes)

    async def scenario(broker: Broker) -> None:
        client = await declare_topology(broker)
        with monkeypatch.context() as patch:
            await stall(broker, patch, command)
            client.send(method)
            assert bool(broker.node.broker.requests._deferred) == waits
        await until(lambda: not count_waiting(broker))

    run(scenario)


def test_a_redeclaration_waits_only_for_the_barrier_of_its_own_subject(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_topology(broker)
        creator = await broker.connect()
        lease = broker.node.broker.topology._lease
        with monkeypatch.context() as patch:
            patch.setattr(type(lease), "_is_barrier_complete", lambda self, barrier, now: False)
            creator.send(m.ExchangeDeclare("new", "topic"))
            await until(lambda: "new" in broker.node.service.metadata.state.vhosts["/"].exchanges)
            await client.call(*TOPOLOGY)
            client.send(m.ExchangeDeclare("new", "topic"))
            assert count_waiting(broker) == 2
        await client.expect(m.ExchangeDeclareOk)

    run(scenario)


@pytest.mark.parametrize(
    ("command", "removed"),
    [
        (commands.DeclareQueue(QUEUE), []),
        (commands.Bind(BINDING, ""), []),
        (commands.DeleteQueue("/", "q"), [QUEUE, MQTT_QUEUE, AUTO_DELETE_EXCHANGE]),
        (commands.DeleteQueuesOfConnection("owner"), [EXCLUSIVE_QUEUE, MQTT_QUEUE, AUTO_DELETE_EXCHANGE]),
        (
            commands.DeleteExchange("/", "other"),
            [QUEUE, EXCLUSIVE_QUEUE, MQTT_QUEUE, EXCHANGE, AUTO_DELETE_EXCHANGE],
        ),
    ],
)
def test_what_a_command_may_remove(command: commands.Command, removed: list[Subject]) -> None:
    subjects: list[Subject] = [QUEUE, EXCLUSIVE_QUEUE, MQTT_QUEUE, EXCHANGE, AUTO_DELETE_EXCHANGE]
    assert [subject for subject in subjects if may_remove(command, subject)] == removed


def test_only_a_single_addition_has_a_subject() -> None:
    assert get_added_subject(events.QueueCreated(QUEUE)) == ("/", "q")
    assert get_added_subject(events.DefinitionsChanged([BINDING])) == ("/", "q")
    assert get_added_subject(events.DefinitionsChanged([EXCHANGE])) == ("/", "x")
    assert get_added_subject(events.DefinitionsChanged([EXCHANGE, BINDING])) is None
    assert get_added_subject(events.DefinitionsChanged()) is None
