"""A proxy collects acks while the queue's leader does not need them."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.properties import EXPIRATION
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.queue.settings import BreakerRules, GateRules, QueueSettings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_settlements import MAX_DELAYED_ACKS
from brokers.embedded.engine.core.queue_protocol.settlements import ACK_INTERVAL_MS
from tests.unit.engine.queue_protocol.test_leader_and_proxy import FakeConsumer, World

PLAIN_HEADER = struct.pack(">HHQH", 60, 0, 4, 0)
ZERO_TTL_HEADER = struct.pack(">HHQH", 60, 0, 4, EXPIRATION) + b"\x010"


class Scene:
    """A queue with ``message_count`` messages and a consumer on another node. No tick releases the acks."""

    def __init__(self, prefetch: int, message_count: int, settings: QueueSettings | None = None) -> None:
        self.world = World()
        self.world.elect(1)
        self.world.settle()
        self.proxy = self.world.proxies[2]
        self.proxy.settlements.configure(settings or QueueSettings())
        assert self.world.leader is not None
        self.world.leader.limits.configure(settings or QueueSettings())
        self.proxy.settlements._schedule_acks = lambda proxy: None
        self.consumer = FakeConsumer(prefetch)
        self.proxy.consumers.attach(cast(Consumer, self.consumer), 1, lambda in_use: None)
        self.publish(message_count)

    def publish(self, count: int, header: bytes = PLAIN_HEADER, node: int = 2) -> None:
        for _ in range(count):
            self.world.proxies[node].publishes.add(None, 0, b"\0\1q", header, b"body")
        self.world.settle()

    def settle(self, outcome: Outcome = Outcome.ACK) -> None:
        self.proxy.settle(cast(Consumer, self.consumer), [self.consumer.held.pop(0)], outcome)
        self.world.settle()

    @property
    def removed_count(self) -> int:
        return self.world.state.settled_total


def test_acks_wait_for_the_tick_and_not_for_a_publish() -> None:
    scene = Scene(prefetch=100, message_count=2)
    scene.settle()
    scene.settle()
    scene.publish(1)
    assert scene.removed_count == 0
    assert scene.proxy.settling
    scene.proxy.settlements.release_acks()
    scene.world.settle()
    assert scene.removed_count == 2
    assert not scene.proxy.settling


@pytest.mark.parametrize("prefetch", [1, 2, 3, 10])
def test_consumer_always_gets_its_full_prefetch(prefetch: int) -> None:
    scene = Scene(prefetch, message_count=1)
    scene.settle()
    scene.publish(3 * prefetch)
    for _ in range(2 * prefetch):
        assert len(scene.consumer.held) == prefetch
        scene.settle()


@pytest.mark.parametrize(
    ("ttl", "first_header", "header", "node"),
    [
        (0, PLAIN_HEADER, PLAIN_HEADER, 3),
        (None, ZERO_TTL_HEADER, ZERO_TTL_HEADER, 3),
        (None, PLAIN_HEADER, ZERO_TTL_HEADER, 2),
    ],
    ids=["queue TTL", "remote publisher", "first TTL from a local publisher"],
)
def test_zero_ttl_messages_do_not_expire_while_the_consumer_has_room(
    ttl: int | None, first_header: bytes, header: bytes, node: int
) -> None:
    scene = Scene(prefetch=2, message_count=0, settings=QueueSettings(ttl=ttl))
    scene.publish(1, first_header, node)
    scene.settle()
    scene.publish(2, header, node)
    assert len(scene.consumer.held) == 2


def test_standby_consumer_gets_nothing_while_the_default_consumer_has_room() -> None:
    scene = Scene(prefetch=2, message_count=1)
    scene.settle()
    standby = FakeConsumer(arguments={"x-priority": -1})
    scene.proxy.consumers.attach(cast(Consumer, standby), 2, lambda in_use: None)
    scene.world.settle()
    scene.proxy.settlements.configure(QueueSettings())
    for _ in range(2):
        scene.publish(2)
        assert not standby.received
        scene.settle()
        scene.settle()
        scene.publish(1)
        scene.settle()


def test_delayed_acks_are_bounded() -> None:
    scene = Scene(prefetch=0, message_count=MAX_DELAYED_ACKS)
    for _ in range(MAX_DELAYED_ACKS):
        scene.settle()
    assert scene.removed_count == MAX_DELAYED_ACKS


@pytest.mark.parametrize(
    "action",
    [
        lambda proxy, consumer: proxy.consumers.cancel(consumer),
        lambda proxy, consumer: proxy.consumers.release(consumer),
        lambda proxy, consumer: proxy.requests.count_or_purge(False, lambda ready, consumers: None),
    ],
    ids=["cancel", "close", "count"],
)
def test_request_does_not_overtake_delayed_acks(action: Callable[[QueueProxy, Consumer], object]) -> None:
    scene = Scene(prefetch=100, message_count=1)
    scene.settle()
    action(scene.proxy, cast(Consumer, scene.consumer))
    scene.world.settle()
    assert scene.removed_count == 1


def test_delayed_ack_reaches_the_next_leader() -> None:
    scene = Scene(prefetch=100, message_count=1)
    scene.settle()
    scene.world.elect(3)
    scene.world.settle()
    assert scene.removed_count == 1
    assert len(scene.consumer.received) == 1


def test_rejection_is_not_delayed() -> None:
    scene = Scene(prefetch=100, message_count=1)
    scene.settle(Outcome.REJECT)
    assert scene.removed_count == 1


@pytest.mark.parametrize(
    "settings",
    [
        QueueSettings(max_length=10),
        QueueSettings(single_active=True),
        QueueSettings(group_header="order"),
        QueueSettings(gate=GateRules(breaker=BreakerRules(50))),
    ],
)
def test_acks_that_influence_dispatch_are_not_delayed(settings: QueueSettings) -> None:
    scene = Scene(prefetch=100, message_count=1, settings=settings)
    scene.settle()
    assert scene.removed_count == 1


@pytest.mark.parametrize("outcome", [Outcome.ACK, Outcome.REJECT, Outcome.REQUEUE])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_transaction_waits_until_its_settlements_are_committed(outcome: Outcome, fails_over: bool) -> None:
    scene = Scene(prefetch=100, message_count=1)
    world = scene.world
    results: list[tuple[bool, int]] = []
    scene.proxy.settle(cast(Consumer, scene.consumer), [scene.consumer.held.pop()], outcome)
    scene.proxy.commit_settlements(lambda is_committed: results.append((is_committed, scene.removed_count)))
    if fails_over:
        world.wire.clear()
        world.elect(3)
    while not results:
        assert world.step()
    assert results == [(True, int(outcome is not Outcome.REQUEUE))]
    assert fails_over or world.now < ACK_INTERVAL_MS


@pytest.mark.parametrize("crashed", [False, True])
def test_a_transaction_ends_with_its_queue(crashed: bool) -> None:
    proxy = Scene(prefetch=100, message_count=1).proxy
    results: list[bool] = []
    proxy.commit_settlements(results.append)
    proxy.on_queue_closed(crashed=crashed)
    proxy.commit_settlements(results.append)
    assert results == [not crashed] * 2


@pytest.mark.parametrize(
    ("message_count", "outcome", "settings", "needs_pump"),
    [
        (1, Outcome.ACK, QueueSettings(), False),
        (2, Outcome.ACK, QueueSettings(), True),
        (1, Outcome.REQUEUE, QueueSettings(), True),
        (1, Outcome.REJECT, QueueSettings(), True),
        (1, Outcome.ACK, QueueSettings(single_active=True), True),
    ],
)
def test_an_ack_needs_no_delivery_attempt_in_a_plain_queue_without_ready_messages(
    message_count: int, outcome: Outcome, settings: QueueSettings, needs_pump: bool
) -> None:
    leader = Scene(1, message_count, settings).world.leader
    assert leader is not None
    leader.receive(2, message := m.Settle(1, 1, 1, outcome, [(0, 1)]))
    assert leader.needs_pump_after(message) == needs_pump
