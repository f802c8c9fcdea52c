"""A message that some of its target queues reject is stored exactly once in each of them."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.metadata.mqtt import Session, Subscription
from brokers.embedded.engine.core.mqtt.topics import REPLICATED_QUEUES
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.forwarding import BlockedTarget
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import expiry_and_limits
from brokers.embedded.engine.core.queue_protocol import leader as leader_module
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry
from brokers.embedded.engine.core.routing import router
from brokers.embedded.engine.core.standby.replication import can_replicate
from brokers.embedded.engine.node.queues import dead_letters
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.virtual_time import until

COUNT = 20
SOURCES = ["dead letters", "delayed messages"]


def get_replica(broker: Broker, name: str) -> QueueReplica:
    vhost = broker.node.metadata.state.vhosts["/"]
    return broker.node.queues.replicas[(vhost.queues.get(name) or vhost.delay_queues[name]).group]


def read_bodies(broker: Broker, name: str) -> list[bytes]:
    replica = get_replica(broker, name)
    locations = [
        (position, replica.state.locate(position)) for position in range(replica.state.next_position)
    ]
    return [
        bytes(replica.read(entry).message(position - base)[2]) for position, (entry, base, _) in locations
    ]


def get_blocked(broker: Broker, name: str) -> tuple[str, ...]:
    leader = get_replica(broker, name).leader
    return () if leader is None else leader.limits.forwarding.blocked_names


async def limit(broker: Broker, **definition: object) -> None:
    definition = {"overflow": "reject-publish"} | {
        key.replace("_", "-"): value for key, value in definition.items()
    }
    await broker.call("set_policy", name="limit", pattern="^full$", definition=definition)


async def declare(broker: Broker, source: str) -> AmqpClient:
    """Declare ``source``, which forwards to the queues ``healthy`` and ``full``."""
    client = await broker.connect()
    if source == "delayed messages":
        await client.call(
            m.ExchangeDeclare(source, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        )
    else:
        arguments: dict[str, object] = {}
        if source == "dead letters":
            arguments = {
                "x-message-ttl": 0,
                "x-dead-letter-exchange": source,
                "x-dead-letter-strategy": "at-least-once",
            }
        await client.call(
            m.ExchangeDeclare(source, "fanout"), m.QueueDeclare(source, durable=True, arguments=arguments)
        )
    for name in ("healthy", "full"):
        await client.call(m.QueueDeclare(name, durable=True), m.QueueBind(name, source))
    return client


def send(client: AmqpClient, source: str, bodies: list[bytes]) -> None:
    exchange = source if source == "delayed messages" else ""
    properties = BasicProperties(headers={"x-delay": 1})
    client.send(
        *(publish(1, body, exchange=exchange, routing_key=source, properties=properties) for body in bodies)
    )


BODIES = [b"%d" % number for number in range(COUNT)]


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("obstacle", ["full", "fenced"])
def test_each_target_stores_one_copy_in_order_even_after_a_leader_change(
    run: Run, source: str, obstacle: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        queues = broker.node.queues
        group = get_replica(broker, "full").group
        if obstacle == "full":
            await limit(broker, max_length=0)
        else:
            queues.leaders.fence_for_damage(group, "a damaged record", is_replaceable=False)
        send(client, source, BODIES[:5])
        await until(lambda: get_blocked(broker, source) == ("full",))
        send(client, source, BODIES[5:])
        replica = get_replica(broker, source)
        await until(lambda: sum(map(len, replica.state.copies.by_group.values())) == COUNT)
        assert QueueState.load(replica.state.dump()).copies.to_list() == replica.state.copies.to_list()
        queues.leaders.suspend(replica)
        await until(lambda: get_blocked(broker, source) == ("full",))
        assert f"wait for queue 'full', which is {obstacle}" in caplog.text

        await limit(broker, max_length=COUNT)
        queues.leaders.lift_damage_fence(group)
        await until(lambda: not broker.messages(source))
        assert read_bodies(broker, "healthy") == read_bodies(broker, "full") == BODIES
        assert not replica.state.copies.by_group
        assert not get_blocked(broker, source)

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("removal", [m.QueueDelete("full"), m.QueueUnbind("full")])
def test_messages_leave_their_source_when_the_blocked_target_is_removed(
    run: Run, source: str, removal: m.Method
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        await limit(broker, max_length=0)
        send(client, source, BODIES)
        await until(lambda: get_blocked(broker, source))
        await client.call(m.QueueUnbind("full", source) if isinstance(removal, m.QueueUnbind) else removal)
        await until(lambda: not broker.messages(source))
        assert read_bodies(broker, "healthy") == BODIES

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
def test_a_message_that_never_fits_does_not_hold_up_later_ones(run: Run, source: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        await limit(broker, max_length_bytes=1000)
        send(client, source, [bytes(2000), bytes(3000), *BODIES])
        await until(lambda: broker.messages("full") == COUNT and broker.messages(source) == 2)
        assert broker.messages("healthy") == COUNT + 2

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
def test_a_target_that_dead_letters_rejected_publishes_is_not_retried(run: Run, source: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        await client.call(m.QueueDeclare("overflow", durable=True), m.QueueBind("overflow", "amq.fanout"))
        await limit(broker, max_length=0, overflow="reject-publish-dlx", dead_letter_exchange="amq.fanout")
        send(client, source, BODIES)
        await until(lambda: broker.messages("overflow") >= COUNT and not broker.messages(source))
        assert read_bodies(broker, "overflow") == BODIES

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("capacity", [1000, 3])
def test_a_target_keeps_the_overflow_until_its_own_dead_letters_are_stored(
    run: Run, source: str, capacity: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry_and_limits, "MAX_PENDING_DEAD_LETTERS", capacity)

    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        queues = broker.node.queues
        await client.call(m.QueueDeclare("overflow", durable=True), m.QueueBind("overflow", "amq.fanout"))
        await limit(broker, max_length=2, overflow="reject-publish-dlx", dead_letter_exchange="amq.fanout")
        group = get_replica(broker, "overflow").group
        queues.leaders.fence_for_damage(group, "a damaged record", is_replaceable=False)
        send(client, source, BODIES)
        await until(lambda: get_blocked(broker, "full"))
        queues.leaders.suspend(get_replica(broker, "full"))
        queues.leaders.lift_damage_fence(group)
        await until(lambda: broker.messages("overflow") >= COUNT - 2 and broker.messages("full") == 2)
        assert set(read_bodies(broker, "overflow")) == set(BODIES[2:])

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
def test_a_retry_does_not_choose_another_queue_of_a_random_exchange(run: Run, source: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        workers = ["a", "b", "c"]
        await client.call(m.ExchangeDeclare("random", "x-local-random"), m.ExchangeBind("random", source))
        for name in workers:
            await client.call(m.QueueDeclare(name, durable=True), m.QueueBind(name, "random"))
        await limit(broker, max_length=0)
        send(client, source, BODIES)
        await until(lambda: get_blocked(broker, source))
        await limit(broker, max_length=COUNT)
        await until(lambda: not broker.messages(source))
        assert sum(map(broker.messages, workers)) == COUNT
        assert all(map(broker.messages, workers))

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("definition", [{"max-length": 2}, {"max-length-bytes": 2}])
def test_a_session_queue_with_room_for_few_copies_stores_one_for_each_recipient(
    run: Run, source: str, definition: dict[str, int]
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        queue = REPLICATED_QUEUES[0]
        await client.call(m.QueueDeclare(queue, durable=True), m.ExchangeBind("amq.topic", source))
        policy = definition | {"overflow": "reject-publish"}
        await broker.call("set_policy", name="sessions", pattern="^mqtt-", definition=policy)
        for name in "abcde":
            session = Session(f"{name}#12345678", name, user="guest", expiry_s=60)
            subscription = Subscription(session.id, "#", 1, 0, "amq.topic", queue)
            created = (
                changes.Connect("/", name, "", session, True),
                changes.Subscribe("/", name, name, [subscription]),
            )
            command = commands.ChangeMqttSessions(created, broker.node.queues.clock())
            broker.node.broker.topology.submit(command, lambda result: None)
        await until(lambda: len(broker.node.metadata.state.vhosts["/"].mqtt.sessions) == 5)
        send(client, source, [b"x"])
        for _ in range(2):
            await until(lambda: broker.messages(queue) == 2)
            assert (await broker.call("purge_queue", name=queue))["messages"] == 2
        await until(lambda: not broker.messages(source))
        assert broker.messages(queue) == 1

    run(scenario)


def test_an_unroutable_dead_letter_is_routed_again_only_after_a_topology_change(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "route", route := Mock(wraps=router.route))

    async def scenario(broker: Broker) -> None:
        source = "dead letters"
        client = await declare(broker, source)
        await client.call(m.QueueUnbind("full", source), m.QueueUnbind("healthy", source))
        send(client, source, BODIES)
        await until(lambda: route.call_count >= COUNT)
        leader = get_replica(broker, source).leader
        assert leader is not None
        for _ in range(3):
            await until(lambda due=leader.limits.due: leader.limits.due > due)  # type: ignore[misc]
        assert route.call_count == COUNT
        await client.call(m.QueueBind("healthy", source))
        await until(lambda: broker.messages("healthy") == COUNT)

    run(scenario)


def test_a_fenced_target_is_retried_if_it_recovers_before_another_target_answers(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, "plain")
        queues = broker.node.queues
        definition = {"message-ttl": 0, "dead-letter-exchange": "plain"}
        await broker.call("set_policy", name="source", pattern="^plain$", definition=definition)
        fenced = get_replica(broker, "full").group
        slow = get_replica(broker, "healthy")
        queues.leaders.fence_for_damage(fenced, "a damaged record", is_replaceable=False)
        queues.leaders.stop(slow)
        send(client, "plain", BODIES[:1])
        await until(lambda: fenced in queues.proxies and queues.proxies[fenced].publishes.committed_batches)
        queues.leaders.lift_damage_fence(fenced)
        await until(lambda: not queues.proxies[fenced].crashed)
        queues.leaders.suspend(slow)
        await until(lambda: not broker.messages("plain"))
        assert read_bodies(broker, "healthy") == read_bodies(broker, "full") == BODIES[:1]

    run(scenario)


@pytest.mark.parametrize("source", SOURCES)
def test_a_new_leader_adds_no_second_copy_of_the_messages_in_flight(run: Run, source: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await declare(broker, source)
        leaders = broker.node.queues.leaders
        slow = get_replica(broker, "full")
        healthy = get_replica(broker, "healthy")
        leaders.stop(slow)
        send(client, source, BODIES[:1])
        await until(lambda: healthy.state.next_position == 1)
        leaders.suspend(get_replica(broker, source))
        await until(lambda: healthy.state.next_position == 2)
        assert healthy.state.messages == 1

    run(scenario)


def test_an_edited_message_is_redriven_to_a_queue_that_has_the_original(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        send(await declare(broker, "parked"), "parked", [b"original"])
        await until(lambda: broker.messages("parked"))
        await limit(broker, max_length=0)
        await broker.call("redrive", name="parked", run="1", exchange="parked")
        await broker.call(
            "redrive", name="parked", run="2", to_queue="healthy", positions=[0], edit={"payload": "edited"}
        )
        assert read_bodies(broker, "healthy") == [b"original", b"edited"]

    run(scenario)


def test_a_repeated_redrive_omits_the_queues_that_have_the_messages(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        send(await declare(broker, "parked"), "parked", BODIES)
        await until(lambda: broker.messages("parked") == COUNT)
        for attempt, (max_length, done) in enumerate([(0, 0), (5, 5), (COUNT, COUNT - 5)]):
            await limit(broker, max_length=max_length)
            assert (await broker.call("redrive", name="parked", run=str(attempt), exchange="parked"))[
                "done"
            ] == done
        assert read_bodies(broker, "healthy") == read_bodies(broker, "full") == BODIES

    run(scenario)


def test_a_resumed_replay_omits_the_queues_that_have_the_messages(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        send(await declare(broker, "history"), "history", BODIES)
        await until(lambda: broker.messages("history") == COUNT)
        status: Any = {"cursor": 0}
        for max_length, state in [(0, "failed"), (5, "failed"), (COUNT, "done")]:
            await limit(broker, max_length=max_length)
            status = await broker.call(
                "replay_start",
                name="history",
                id="r",
                first=status["cursor"],
                end=COUNT,
                to_exchange="history",
            )
            while status["state"] == "running":
                await asyncio.sleep(0)
                status = await broker.node.api.call("replay_status", {"id": "r", "node": status["node"]})
            assert status["state"] == state
        assert read_bodies(broker, "healthy") == read_bodies(broker, "full") == BODIES

    run(scenario)


def test_a_blocked_target_gets_one_message_after_each_growing_delay() -> None:
    target = BlockedTarget("full")
    now = 0
    delays = []
    target.waiting.add(1, 100_000)
    for _ in range(3):
        target.on_rejected(0, now)
        assert target.credit == 1
        assert target.find_next(now) == 0
        delays.append(target.retry_at - now)
        now = target.retry_at
    assert delays == [100, 200, 400]


@pytest.mark.parametrize("payload", [entries.encode_copies(7, [(0, 1)]), entries.encode_expire_keys(1, 1)])
def test_a_standby_follows_the_log_past_the_entry(payload: bytes) -> None:
    assert can_replicate(Entry(1, 1, 1, KIND_DATA, payload))


@pytest.mark.slow
@pytest.mark.parametrize("has_room", [True, False])
def test_an_auto_delete_queue_waits_for_its_dead_letters_for_a_limited_time(
    run: Run, has_room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_module, "CLOSE_GRACE_MS", 3_600_000 if has_room else 20)
    count = 3000

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        arguments: dict[str, object] = {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "full",
            "x-dead-letter-strategy": "at-least-once",
        }
        await client.call(
            m.QueueDeclare("full", durable=True),
            m.QueueDeclare("source", auto_delete=True, arguments=arguments),
            m.BasicQos(prefetch_count=count),
            m.BasicConsume("source", "consumer"),
        )
        await limit(broker, max_length=count if has_room else 0)
        client.send(*(publish(1, b"body", routing_key="source") for _ in range(count)))
        await until(lambda: sum(isinstance(method, m.BasicDeliver) for method in client.received) == count)
        client.send(m.BasicNack(count, multiple=True, requeue=False), m.ChannelClose(200, "", 0, 0))
        await client.expect(m.ChannelCloseOk)
        await until(lambda: "source" not in broker.node.metadata.state.vhosts["/"].queues)
        assert broker.messages("full") == (count if has_room else 0)

    run(scenario)


@pytest.mark.parametrize("argument", ["x-max-length", "x-message-ttl", "x-delivery-limit"])
def test_an_auto_delete_queue_does_not_requeue_the_messages_of_its_last_consumer(
    run: Run, argument: str
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead", argument: 0}
        await client.call(
            m.QueueDeclare("dead"),
            m.QueueDeclare("source", auto_delete=True, arguments=arguments),
            m.BasicConsume("source", "consumer"),
        )
        client.send(publish(1, b"unacked", routing_key="source"))
        await client.expect(m.BasicDeliver)
        await client.call(m.ChannelClose(200, "", 0, 0))
        await until(lambda: "source" not in broker.node.metadata.state.vhosts["/"].queues)
        assert broker.messages("dead") == 0

    run(scenario)
