"""In no-ack mode, a message is settled when it is sent to the client, and not earlier."""

from __future__ import annotations

from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Delivery, Outcome
from brokers.embedded.engine.core.queue_protocol import messages as m
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World

MESSAGE_COUNT = 3000


def world_with_messages(published: int) -> World:
    world = World()
    world.elect(1)
    for tag in range(1, published + 1):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"%d" % tag)
    world.settle()
    return world


def consume_until_in_flight(world: World, consumer: FakeConsumer) -> None:
    """Attach ``consumer`` on node 2 and step until it has some messages and others are in flight."""
    world.proxies[2].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    while not consumer.received or not any(isinstance(message, m.Deliver) for _, _, message in world.wire):
        assert world.step()


def drain_remaining(world: World) -> list[Delivery]:
    """Consume and return all messages that remain in the queue."""
    world.settle()
    other = FakeConsumer(prefetch=0, no_ack=True)
    world.proxies[3].consumers.attach(cast(Consumer, other), 99, lambda in_use: None)
    world.settle()
    assert world.state.messages == 0
    return other.received


@pytest.mark.parametrize("leave", ["cancel", "release"])
def test_unsent_messages_stay_in_the_queue_when_the_consumer_leaves(leave: str) -> None:
    world = world_with_messages(MESSAGE_COUNT)
    consumer = FakeConsumer(prefetch=0, no_ack=True)
    consume_until_in_flight(world, consumer)
    sent = len(consumer.received)
    getattr(world.proxies[2].consumers, leave)(cast(Consumer, consumer))
    rest = drain_remaining(world)
    assert len(consumer.received) == sent
    assert [(position, redelivered) for position, redelivered, *_ in rest] == [
        (position, False) for position in range(sent, MESSAGE_COUNT)
    ]


def test_messages_in_flight_to_a_lost_node_are_marked_redelivered() -> None:
    world = world_with_messages(MESSAGE_COUNT)
    consumer = FakeConsumer(prefetch=0, no_ack=True)
    consume_until_in_flight(world, consumer)
    assert world.leader is not None
    world.wire.clear()
    world.leader.node_lost(2)
    rest = drain_remaining(world)
    assert [position for position, *_ in rest] == list(range(rest[0][0], MESSAGE_COUNT))
    assert rest[0][0] <= len(consumer.received)
    assert rest[0][1]
    assert not rest[-1][1]


def test_sent_messages_are_not_redelivered_after_a_leader_change() -> None:
    world = world_with_messages(MESSAGE_COUNT)
    consumer = FakeConsumer(prefetch=0, no_ack=True)
    consume_until_in_flight(world, consumer)
    world.elect(3)
    world.settle()
    assert [position for position, *_ in consumer.received] == list(range(MESSAGE_COUNT))
    assert world.state.messages == 0


def test_abandoned_get_does_not_remove_the_message() -> None:
    world = world_with_messages(1)
    holder = cast(Consumer, FakeConsumer(no_ack=True, handle=1))

    def return_unsent(delivery: Delivery | None, ready: int) -> None:
        assert delivery is not None
        world.proxies[2].settle(holder, [delivery[0]], Outcome.UNSENT)

    world.proxies[2].consumers.get(holder, True, return_unsent)
    world.settle()
    assert world.state.messages == 1
    assert [(position, redelivered) for position, redelivered, *_ in drain_remaining(world)] == [(0, False)]


@pytest.mark.parametrize("no_ack", [True, False])
def test_get_is_answered_again_when_its_reply_was_lost(no_ack: bool) -> None:
    world = world_with_messages(2)
    deliveries: list[Delivery | None] = []
    holder = cast(Consumer, FakeConsumer(no_ack=no_ack, handle=1))
    world.proxies[2].consumers.get(holder, no_ack, lambda delivery, ready: deliveries.append(delivery))
    while not any(isinstance(message, m.GetResponse) for _, _, message in world.wire):
        assert world.step()
    world.wire.clear()
    assert world.leader is not None
    world.leader.start_handshake(2)
    world.settle()
    [delivery] = deliveries
    assert delivery is not None
    assert delivery[:2] == (0, False)
    assert world.leader.dispatcher.ready == 1
