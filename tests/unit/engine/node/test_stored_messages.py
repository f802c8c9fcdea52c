"""Neither deduplication nor the deletion of a queue loses a message that is on its way to another queue."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties
from brokers.embedded.engine.core.queue import deduplication
from brokers.embedded.engine.core.queue_protocol import expiry_and_limits
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.engine.node.test_forwarding import (
    BODIES,
    COUNT,
    get_blocked,
    get_replica,
    limit,
    read_bodies,
)
from tests.unit.virtual_time import until

IN_QUEUE: dict[str, Any] = {"x-message-deduplication": True}
WINDOW = IN_QUEUE | {"x-cache-size": 100}
RULES = {"queue": (IN_QUEUE, {}), "window": (WINDOW, {}), "exchange": ({}, WINDOW)}


async def declare_work(broker: Broker, rule: str) -> AmqpClient:
    """Declare the queue ``work``, which dead-letters to itself through the delayed exchange ``in``."""
    client = await broker.connect()
    of_queue, of_exchange = RULES[rule]
    await client.call(
        m.ExchangeDeclare("in", "x-delayed-message", arguments={"x-delayed-type": "fanout", **of_exchange}),
        m.QueueDeclare("work", durable=True, arguments={"x-dead-letter-exchange": "in", **of_queue}),
        m.QueueBind("work", "in"),
        m.ConfirmSelect(),
    )
    return client


def job(delay: int = 0, *, queue: str = "", expiration: str | None = None, **headers: object) -> bytes:
    headers = {"x-deduplication-header": "key", "x-delay": delay, **headers}
    properties = BasicProperties(headers=headers, expiration=expiration)
    return publish(1, b"job", exchange="" if queue else "in", routing_key=queue, properties=properties)


async def send(broker: Broker, client: AmqpClient, frames: bytes) -> int:
    """Publish a message, and return the length of ``work`` after any delay."""
    client.send(frames)
    await client.expect(m.BasicAck)
    await until(lambda: not broker.messages("in"))
    return broker.messages("work")


def read_last_headers(broker: Broker, name: str) -> Any:
    replica = get_replica(broker, name)
    entry, _, count = replica.state.locate(replica.state.next_position - 1)
    return decode_properties(replica.read(entry).message(count - 1)[1]).headers


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("delay", [0, 1])
def test_only_the_publish_of_a_client_is_deduplicated(run: Run, rule: str, delay: int) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_work(broker, rule)
        assert [await send(broker, client, job(delay)) for _ in range(2)] == [1, 1]
        arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "in"}
        await client.call(m.QueueDeclare("wait", durable=True, arguments=arguments))
        await send(broker, client, job(delay, queue="wait"))
        await until(lambda: not broker.messages("wait") and not broker.messages("in"))
        assert broker.messages("work") == 2
        assert "x-deduplication-exempt" not in read_last_headers(broker, "work")

    run(scenario)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("way", ["publish", "delayed", "transaction", "second connection", "many unacked"])
def test_a_consumer_retries_with_the_same_key(
    run: Run, rule: str, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay = int(way == "delayed")
    if way == "many unacked":
        monkeypatch.setattr(deduplication, "MAX_HELD_KEYS", 0)

    async def scenario(broker: Broker) -> None:
        publisher = await declare_work(broker, rule)
        consumer = await broker.connect()
        await send(broker, publisher, job(delay))
        await consumer.call(m.TxSelect() if way == "transaction" else m.ConfirmSelect(), m.BasicGet("work"))
        assert await send(broker, publisher, job(delay)) == 1
        if way == "transaction":
            consumer.send(m.BasicAck(1), job())
            await consumer.call(m.TxCommit())
        else:
            client, retry = (
                (publisher, job(attempt=1)) if way == "second connection" else (consumer, job(delay))
            )
            assert await send(broker, client, retry) == 2
            consumer.send(m.BasicAck(1))
        await until(lambda: 0 in get_replica(broker, "work").state.settled)
        state = get_replica(broker, "work").state
        assert state.next_position - 1 not in state.settled
        # The copy now has the key, and the exemption has ended with the ack.
        assert await send(broker, publisher if way == "transaction" else consumer, job(delay)) == 1

    run(scenario)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("delay", [0, 1])
def test_a_counted_retry_needs_no_unacked_original(run: Run, rule: str, delay: int) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_work(broker, rule)
        jobs = [job(delay, retries=count, max_retries=3) for count in (0, 0, 1, "2", 0)]
        assert [await send(broker, client, frames) for frames in jobs] == [1, 1, 2, 3, 3]

    run(scenario)


def test_an_expired_message_behind_the_head_gives_up_its_key(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_work(broker, "queue")
        for frames in (publish(1, b"head", routing_key="work"), job(expiration="0"), job(), job()):
            await send(broker, client, frames)
        replica = get_replica(broker, "work")
        await until(lambda: list(replica.state.settled.gaps(0, 4)) == [(0, 1), (2, 3)])
        assert replica.leader is not None
        assert replica.leader.publishes.duplicate_count == 1

    run(scenario)


def list_deleted(broker: Broker) -> list[str]:
    return [info.name for info in broker.node.metadata.state.queues() if info.name.startswith("amq.deleted.")]


async def declare_source(broker: Broker, route: str = "") -> AmqpClient:
    """Declare ``source``, which a policy makes dead-letter to the full queue ``full``."""
    client = await broker.connect()
    definition = {
        "dead-letter-exchange": "",
        "dead-letter-routing-key": "full",
        "dead-letter-strategy": "at-least-once",
    }
    await broker.call("set_policy", name="source", pattern="^source$", definition=definition)
    await limit(broker, max_length=0)
    await client.call(
        m.QueueDeclare("full", durable=True),
        m.QueueDeclare(
            "source", durable=True, exclusive=route == "exclusive", auto_delete=route == "auto-delete"
        ),
    )
    return client


@pytest.mark.parametrize("route", ["client", "operator", "auto-delete", "exclusive"])
@pytest.mark.parametrize("changes_leader", [False, True])
def test_a_deleted_queue_releases_its_name_and_forwards_its_dead_letters(
    run: Run, route: str, changes_leader: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_source(broker, route)
        await client.call(m.BasicQos(prefetch_count=100), m.BasicConsume("source", "consumer"))
        client.send(*(publish(1, body, routing_key="source") for body in [*BODIES, b"unacked"]))
        await until(lambda: sum(isinstance(method, m.BasicDeliver) for method in client.received) > COUNT)
        replica = get_replica(broker, "source")
        client.send(m.BasicNack(COUNT, multiple=True, requeue=False))
        if route == "client":
            await client.call(m.QueueDelete("source"))
        elif route == "operator":
            await broker.call("delete_queue", name="source")
        else:
            client.socket.connection_lost(None)
        await until(lambda: "source" not in broker.node.metadata.state.vhosts["/"].queues)
        (name,) = list_deleted(broker)
        other = await broker.connect()
        await other.call(m.QueueDeclare("source", arguments={"x-max-length": 1}))
        other.send(m.QueueDelete(name))
        assert (await other.expect(m.ChannelClose)).reply_code == 405
        await until(lambda: replica.state.messages == COUNT)
        if changes_leader:
            broker.node.queues.leaders.suspend(replica)
        await until(lambda: get_blocked(broker, name) == ("full",))

        await limit(broker, max_length=100)
        await until(lambda: not list_deleted(broker))
        assert sorted(read_bodies(broker, "full")) == sorted(BODIES)
        assert read_last_headers(broker, "full")["x-first-death-queue"] == "source"
        assert broker.messages("source") == 0

    run(scenario)


@pytest.mark.parametrize("ending", ["room", "target deleted", "discarded"])
def test_expired_messages_are_owed_before_they_are_marked(
    run: Run, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry_and_limits, "MAX_PENDING_DEAD_LETTERS", 1)

    async def scenario(broker: Broker) -> None:
        client = await declare_source(broker)
        for body in BODIES:
            client.send(publish(1, body, routing_key="source", properties=BasicProperties(expiration="0")))
            await until(lambda: get_blocked(broker, "source"))
        client.send(publish(1, b"unexpired", routing_key="source"))
        await client.call(m.QueueDelete("source"))
        (name,) = list_deleted(broker)
        if ending == "room":
            await limit(broker, max_length=100)
        else:
            await broker.call("delete_queue", name=name if ending == "discarded" else "full")
        await until(lambda: not list_deleted(broker))
        assert ending != "room" or read_bodies(broker, "full") == BODIES

    run(scenario)


def test_a_delayed_exchange_counts_its_duplicates(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_work(broker, "exchange")
        assert [await send(broker, client, job(1)) for _ in range(3)] == [1, 1, 1]
        assert (await broker.call("waiting", name="in"))["deduplicated"] == 2

    run(scenario)


def test_a_nowait_declaration_recreates_a_queue_that_is_deleting_itself(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare_source(broker, "auto-delete")
        declare = m.QueueDeclare("source", durable=True, auto_delete=True, nowait=True)
        client.send(declare, m.BasicConsume("source", "consumer"), publish(1, routing_key="source"))
        await client.expect(m.BasicDeliver)
        replica = get_replica(broker, "source")
        client.send(m.BasicNack(1, requeue=False), m.BasicCancel("consumer"))
        await until(lambda: replica.state.closed)
        other = await broker.connect()
        other.send(declare, publish(1, b"new", routing_key="source"))
        await until(lambda: list_deleted(broker))
        await other.call(m.QueueDeclare("source", passive=True))
        assert read_bodies(broker, "source") == [b"new"]

    run(scenario)
