"""Conditional queue deletion (if-empty, if-unused) never discards a confirmed message in violation of its
condition.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.metadata.events import Reason
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from tests.unit.engine.queue_protocol.test_leader_and_proxy import FakeConsumer, World


@dataclass
class Publisher:
    confirmed_tags: list[int] = field(default_factory=list)
    refused_tags: list[int] = field(default_factory=list)
    missed_tags: list[int] = field(default_factory=list)

    def on_acked(self, first: int, last: int) -> None:
        self.confirmed_tags += range(first, last + 1)

    def on_nacked(self, first: int, last: int) -> None:
        self.refused_tags += range(first, last + 1)

    def missed(self, first: int, last: int) -> None:
        self.missed_tags += range(first, last + 1)

    def on_unavailable(self, first: int, last: int) -> bool:
        return False


Answers = list[tuple[int | None, int]]


@pytest.fixture
def world() -> World:
    world = World()
    world.elect(1)
    world.settle()
    return world


def close(
    world: World, *, if_unused: bool = False, if_empty: EmptyCheck = EmptyCheck.NONE, node: int = 2
) -> Answers:
    answers: Answers = []
    world.proxies[node].requests.close(
        if_unused, if_empty, lambda ready, consumers: answers.append((ready, consumers))
    )
    return answers


def attach(world: World, number: int) -> tuple[FakeConsumer, list[bool | None]]:
    consumer = FakeConsumer()
    joined: list[bool | None] = []
    world.proxies[3].consumers.attach(cast(Consumer, consumer), number, joined.append)
    world.settle()
    return consumer, joined


def leader(world: World) -> QueueLeader:
    assert world.leader is not None
    return world.leader


def test_queue_closed_as_empty_accepts_nothing_more(world: World) -> None:
    answers = close(world, if_empty=EmptyCheck.EXCEPT_UNACKED)
    world.settle()
    assert answers == [(0, 0)]
    assert leader(world).delete_reason == Reason.DELETED
    publisher = Publisher()
    world.proxies[1].publishes.add(publisher, 1, b"\0\1q", b"h", b"late")
    _, joined = attach(world, 5)
    counted: Answers = []
    world.proxies[1].requests.count_or_purge(
        False, lambda ready, consumers: counted.append((ready, consumers))
    )
    world.settle()
    assert world.state.published == 0
    assert publisher.confirmed_tags == []
    assert joined == []
    assert counted == []

    for proxy in world.proxies.values():
        proxy.on_queue_closed()
    assert publisher.confirmed_tags == []
    assert publisher.refused_tags == []
    assert publisher.missed_tags == [1]
    assert joined == [None]
    assert counted == [(None, 0)]


def test_closed_queue_does_not_accept_withheld_publishes(world: World) -> None:
    publishes = leader(world).publishes
    publisher = Publisher()
    publishes.withheld = []
    world.proxies[1].publishes.add(publisher, 1, b"\0\1q", b"h", b"withheld")
    world.settle()
    leader(world).commands.close(Reason.DELETED)
    publishes.release()
    assert publishes.uncommitted_count == 0
    assert publisher.confirmed_tags == []


def test_publish_counts_as_confirmed_when_queue_closes_without_loss(world: World) -> None:
    publisher = Publisher()
    world.proxies[1].publishes.add(publisher, 1, b"\0\1q", b"h", b"m")
    world.proxies[1].on_queue_closed(lost=False)
    assert publisher.confirmed_tags == [1]
    assert publisher.refused_tags == []


def test_unacked_message_prevents_an_operators_delete(world: World) -> None:
    consumer, _ = attach(world, 5)
    world.proxies[1].publishes.add(Publisher(), 1, b"\0\1q", b"h", b"m")
    world.settle()
    assert consumer.held == [0]
    answers = close(world, if_empty=EmptyCheck.ALL)
    world.settle()
    assert answers == [(1, 1)]
    consumer.held.clear()
    world.proxies[3].settle(cast(Consumer, consumer), [0], Outcome.ACK)
    answers = close(world, if_empty=EmptyCheck.ALL, node=3)
    world.settle()
    assert answers == [(0, 1)]


def test_unacked_message_does_not_prevent_a_clients_delete(world: World) -> None:
    consumer, _ = attach(world, 5)
    world.proxies[1].publishes.add(Publisher(), 1, b"\0\1q", b"h", b"m")
    world.settle()
    assert consumer.held == [0]
    answers = close(world, if_empty=EmptyCheck.EXCEPT_UNACKED)
    world.settle()
    assert answers == [(0, 1)]
    assert leader(world).commands.closed is True


def test_requeued_message_prevents_a_clients_delete(world: World) -> None:
    consumer, _ = attach(world, 5)
    world.proxies[1].publishes.add(Publisher(), 1, b"\0\1q", b"h", b"m")
    world.settle()
    world.proxies[3].consumers.release(cast(Consumer, consumer))
    answers = close(world, if_empty=EmptyCheck.EXCEPT_UNACKED, node=3)
    world.settle()
    assert answers == [(1, 0)]
    assert leader(world).commands.closed is False


def test_if_unused_delete_is_rejected_while_queue_has_consumers(world: World) -> None:
    consumer, _ = attach(world, 5)
    refused = close(world, if_unused=True)
    world.settle()
    assert refused == [(0, 1)]
    assert leader(world).commands.closed is False
    world.proxies[3].consumers.release(cast(Consumer, consumer))
    answers = close(world, if_unused=True)
    world.settle()
    assert answers == [(0, 0)]
    assert leader(world).commands.closed is True


def test_new_leader_completes_a_pending_delete(world: World) -> None:
    close(world, if_empty=EmptyCheck.EXCEPT_UNACKED)
    world.settle()
    world.state = QueueState.load(world.state.dump())
    world.elect(3)
    assert leader(world).commands.closed is True
    assert leader(world).delete_reason == Reason.DELETED


@pytest.mark.slow
@given(st.lists(st.sampled_from(["publish", "close", "step", "settle", "take", "elect"]), max_size=40))
def test_confirmed_messages_were_consumed_before_the_queue_closed(steps: list[str]) -> None:
    world = World()
    world.elect(1)
    publisher = Publisher()
    consumer = FakeConsumer(no_ack=True, prefetch=0)
    sent = 0
    terms = 1
    for number, step in enumerate(steps, 1):
        if step == "publish":
            sent += 1
            world.proxies[1 + sent % 3].publishes.add(publisher, sent, b"\0\1q", b"h", b"%d" % sent)
        elif step == "close":
            close(world, if_empty=EmptyCheck.EXCEPT_UNACKED, node=1 + number % 3)
        elif step == "step":
            world.step()
        elif step == "settle":
            world.settle()
        elif step == "take":
            recipient = FakeConsumer(no_ack=True, prefetch=0)
            world.proxies[3].consumers.attach(cast(Consumer, recipient), number, lambda in_use: None)
            world.settle()
            world.proxies[3].consumers.release(cast(Consumer, recipient))
            consumer.received += recipient.received
        else:
            terms += 1
            world.elect(1 + terms % 3)
    world.settle()
    if world.state.closed:
        for proxy in world.proxies.values():
            proxy.on_queue_closed()
        assert {int(delivery[4]) for delivery in consumer.received} >= set(publisher.confirmed_tags)
    assert sorted(publisher.confirmed_tags + publisher.missed_tags) == list(range(1, sent + 1))
