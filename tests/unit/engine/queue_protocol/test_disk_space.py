"""Publishes wait when disks are out of space, and no other request waits behind them."""

from __future__ import annotations

from typing import cast

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Outcome
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World

HEADER = b"\0<\0\0" + bytes(10)


class RemotePublisher:
    """A node with clients, proxied to a queue that has one message and a leader on another node."""

    def __init__(self) -> None:
        self.world = World()
        self.world.elect(2)
        self.channel = Confirms()
        self.proxy = self.world.proxies[1]
        self.tag = 0
        self.publish(1)
        self.world.settle()

    def publish(self, count: int, size: int = 100) -> None:
        for _ in range(count):
            self.tag += 1
            self.proxy.publishes.add(self.channel, self.tag, b"\0\1q", HEADER, b"b" * size)
            self.proxy.flush()

    @property
    def confirmed(self) -> int:
        return len(self.channel.confirmed_tags)


def test_other_requests_are_served_while_publishes_wait_for_space() -> None:
    node = RemotePublisher()
    node.proxy.publishes._node_backlog.allow(0, 0)
    node.publish(3)
    consumer = FakeConsumer()
    node.world.proxies[3].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    answers: list[int | None] = []
    node.proxy.requests.count_or_purge(purge=False, done=lambda ready, consumers: answers.append(ready))
    node.world.settle()
    assert node.confirmed == 1
    assert consumer.held == [0]
    assert len(answers) == 1
    node.world.proxies[3].settle(cast(Consumer, consumer), [0], Outcome.ACK)
    node.world.settle()
    assert node.world.state.messages == 0


def test_delayed_publishes_keep_their_order() -> None:
    node = RemotePublisher()
    node.proxy.publishes._node_backlog.allow(0, 0)
    node.publish(3)
    node.world.settle()
    node.world.elect(3)
    node.world.settle()
    assert node.confirmed == 1
    node.proxy.publishes._node_backlog.allow(1, 1000)
    node.publish(1)
    node.world.settle()
    assert node.confirmed == 2, "one batch may exceed the remaining allowance"
    node.proxy.publishes._node_backlog.allow(1, 1000)
    node.world.settle()
    assert node.confirmed == 2, "the excess must be deducted from the next allowance"
    node.proxy.publishes._node_backlog.allow(10_000, 1000)
    node.publish(1)
    node.world.settle()
    assert node.channel.confirmed_tags == [1, 2, 3, 4, 5, 6]


def test_message_larger_than_the_free_space_waits_indefinitely() -> None:
    node = RemotePublisher()
    for _ in range(10):
        node.proxy.publishes._node_backlog.allow(1000, 5000)
        node.publish(1, 6000)
        node.world.settle()
    assert node.confirmed == 1
    node.proxy.publishes._node_backlog.allow(1e6, 1e6)
    node.world.settle()
    assert node.confirmed == 11


def test_messages_moved_from_another_queue_pass_while_publishers_are_blocked() -> None:
    node = RemotePublisher()
    node.proxy.publishes._node_backlog.blocked = True
    node.publish(1)
    node.world.settle()
    assert node.confirmed == 1
    node.proxy.publishes.has_internal_messages = True
    node.publish(1)
    node.world.settle()
    assert node.confirmed == 3, "earlier publishes must be sent together with the moved message"
    node.publish(1)
    node.world.settle()
    assert node.confirmed == 3
