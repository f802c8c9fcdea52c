"""Deliveries are limited in bytes per turn, and stop for a node that has too much in flight."""

from __future__ import annotations

from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.deliveries import MAX_DELIVERY_BYTES_PER_ITERATION
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World

LARGE_BODY_BYTES = 600_000


def world_with_messages(*sizes: int) -> World:
    """Return a world whose queue is led by node 1 and holds messages of the given sizes."""
    world = World()
    world.elect(1)
    world.settle()
    for tag, size in enumerate(sizes, 1):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", bytes(size))
    world.settle()
    return world


def attach(world: World, node: int, prefetch: int = 0, number: int = 1) -> FakeConsumer:
    consumer = FakeConsumer(prefetch)
    world.proxies[node].consumers.attach(cast(Consumer, consumer), number, lambda in_use: None)
    return consumer


def test_byte_limit_holds_when_large_messages_follow_many_small_ones() -> None:
    world = world_with_messages(*[1] * 20_000, *[LARGE_BODY_BYTES] * 12)
    consumer = attach(world, 2)
    max_bytes = 0
    is_active = True
    while is_active:
        is_active = world.step()
        deliveries = [message for _, _, message in world.wire if isinstance(message, m.Deliver)]
        max_bytes = max(
            max_bytes, sum(len(data) for message in deliveries for _, _, _, data in message.pieces)
        )
    assert (
        MAX_DELIVERY_BYTES_PER_ITERATION
        <= max_bytes
        < 2 * (MAX_DELIVERY_BYTES_PER_ITERATION + LARGE_BODY_BYTES)
    )  # each step runs two turns
    assert [delivery[0] for delivery in consumer.received] == list(range(20_012))
    assert not any(redelivered for _, redelivered, *_ in consumer.received)


@pytest.mark.parametrize("single", [False, True])
def test_congested_node_gets_no_deliveries_and_does_not_block_other_nodes(single: bool) -> None:
    world = world_with_messages(*[10] * 50)
    assert world.leader is not None
    consumers = world.leader.dispatcher.consumers
    consumers.is_single_active = single
    consumers.can_send_to = lambda node: node != 2
    congested = attach(world, 2, 10)
    other = attach(world, 3, 10)
    world.settle()
    assert not congested.received
    assert len(other.received) == (0 if single else 10)
    world.proxies[2].consumers.get(
        cast(Consumer, FakeConsumer(handle=9)), True, lambda delivery, left: get_replies.append(left)
    )
    get_replies: list[int] = []
    world.settle()
    assert not get_replies
    consumers.can_send_to = lambda node: True
    consumers.resume()
    world.settle()
    assert len(congested.received) == 10
    assert get_replies
