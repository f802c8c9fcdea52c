"""basic.get, declare and purge observe earlier publishes on the same proxy, even uncommitted ones."""

from __future__ import annotations

from types import MappingProxyType
from typing import cast
from unittest.mock import patch

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.client import Delivery, Outcome
from brokers.embedded.engine.core.messages.table_values import Arguments
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.outbox import PendingRequests
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World


class SteppedQueue:
    """A queue whose leader's proposals are committed only when the test calls ``commit``."""

    def __init__(self, arguments: Arguments = MappingProxyType({})) -> None:
        self.world = World()
        self.world.state = QueueState.from_arguments(arguments)
        self.world.elect(1)
        self.world.settle()
        leader = self.world.leader
        assert leader is not None
        self.leader = leader
        self.uncommitted: list[int] = []
        self.now = 0
        self.holders: list[Consumer] = []

    def turn(self) -> list[m.Message]:
        """Deliver proxy messages to the leader, collect its proposals, and return its output."""
        for proxy in self.world.proxies.values():
            proxy.flush()
        while self.world.wire:
            sender, _, message = self.world.wire.popleft()
            self.leader.receive(sender, message)
        self.leader.pump()
        for payload, answers in self.leader.take_proposals(self.now):
            self.world.log.append(payload)
            self.uncommitted.append(len(self.world.log))
            self.leader.proposed(len(self.world.log), answers)
        out, self.leader.outbox.messages = self.leader.outbox.messages, []
        return [message for _, message in out]

    def commit(self) -> list[m.Message]:
        """Commit all proposals, run one turn, and return the leader's output."""
        while self.uncommitted:
            index = self.uncommitted.pop(0)
            result = self.world.state.apply(index, self.world.log[index - 1])
            self.leader.applied(index, result)
        return self.turn()

    def publish(self, body: bytes, priority: int | None = None) -> None:
        header = encode_header(BasicProperties(priority=priority), len(body))
        self.world.proxies[2].publishes.add(Confirms(), 1, b"\0\1q", header, body)

    def get(self, number: int) -> list[tuple[Delivery | None, int]]:
        replies: list[tuple[Delivery | None, int]] = []
        holder = cast(Consumer, FakeConsumer(queue=self.world.proxies[2], handle=number))
        self.holders.append(holder)
        self.world.proxies[2].consumers.get(
            holder, False, lambda delivery, ready: replies.append((delivery, ready))
        )
        return replies

    def deliver_to_proxy(self, messages: list[m.Message]) -> None:
        for message in messages:
            self.world.proxies[2].receive(1, message)


def test_a_get_waits_for_the_publish_before_it() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    replies = queue.get(1)
    queue.deliver_to_proxy(queue.turn())
    assert replies == []
    output = queue.commit()
    output += queue.commit()  # of the watermark
    queue.deliver_to_proxy(output)
    [(delivery, ready)] = replies
    assert delivery is not None
    assert delivery[4] == b"body"
    assert ready == 0


def test_get_does_not_wait_when_a_message_is_ready() -> None:
    queue = SteppedQueue()
    queue.publish(b"first")
    queue.get(1)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    queue.publish(b"second")
    queue.deliver_to_proxy(queue.turn())
    queue.deliver_to_proxy(queue.commit())
    queue.publish(b"third")
    replies = queue.get(2)
    queue.deliver_to_proxy(queue.turn())
    [(delivery, left)] = replies
    assert delivery is not None
    assert delivery[4] == b"second"
    assert left == 1


def test_a_count_waits_for_the_publish_before_it() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    counted: list[tuple[int | None, int]] = []
    queue.world.proxies[2].requests.count_or_purge(
        False, lambda ready, consumers: counted.append((ready, consumers))
    )
    queue.deliver_to_proxy(queue.turn())
    assert counted == []
    queue.deliver_to_proxy(queue.commit())
    assert counted == [(1, 0)]


def test_purge_removes_an_earlier_uncommitted_publish() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    purged: list[int | None] = []
    queue.world.proxies[2].requests.count_or_purge(True, lambda count, consumers: purged.append(count))
    for _ in range(4):
        queue.deliver_to_proxy(queue.commit())
    assert purged == [1]
    assert queue.world.state.messages == 0


def test_get_from_a_closed_channel_removes_no_message() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    holder = cast(Consumer, FakeConsumer(handle=1))
    queue.world.proxies[2].consumers.get(holder, False, lambda delivery, ready: None)
    queue.world.proxies[2].consumers.release(holder)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    assert queue.leader.dispatcher.ready == 1
    assert queue.leader.dispatcher.attached == {}


def test_requests_from_a_lost_node_are_discarded() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    queue.get(1)
    queue.turn()
    queue.leader.node_down(2)
    output = queue.commit() + queue.commit()
    assert not [message for message in output if isinstance(message, m.GetResponse)]
    assert queue.leader.dispatcher.ready == 1


def test_get_waits_for_publishes_that_would_drop_the_head() -> None:
    queue = SteppedQueue()
    queue.leader.limits.configure(QueueSettings(max_length=1))
    queue.publish(b"old")
    queue.get(1)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    queue.publish(b"new")
    queue.world.proxies[2].settle(queue.holders[0], [0], Outcome.REQUEUE)
    replies = queue.get(2)
    for _ in range(4):
        queue.deliver_to_proxy(queue.commit())
    [(delivery, ready)] = replies
    assert delivery is not None
    assert delivery[4] == b"new"
    assert ready == 0


def test_get_waits_for_an_earlier_higher_priority_publish() -> None:
    queue = SteppedQueue({"x-max-priority": 9})
    queue.publish(b"first", priority=1)
    queue.get(1)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    queue.publish(b"low", priority=1)
    for _ in range(2):
        queue.deliver_to_proxy(queue.commit())
    queue.publish(b"high", priority=9)
    replies = queue.get(2)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    [(delivery, left)] = replies
    assert delivery is not None
    assert delivery[4] == b"high"
    assert left == 1


def test_get_from_an_empty_queue_does_not_wait_for_settlements() -> None:
    queue = SteppedQueue()
    queue.publish(b"body")
    queue.get(1)
    for _ in range(3):
        queue.deliver_to_proxy(queue.commit())
    queue.world.proxies[2].settle(queue.holders[0], [0], Outcome.ACK)
    queue.deliver_to_proxy(queue.turn())
    queue.now = queue.leader.due
    queue.deliver_to_proxy(queue.turn())
    assert queue.uncommitted
    replies = queue.get(2)
    queue.deliver_to_proxy(queue.turn())
    assert replies == [(None, 0)]


class Getter:
    """A channel that gets messages and leaves them unacked."""

    def __init__(self, world: World) -> None:
        self.proxy = world.proxies[2]
        self.holder = FakeConsumer(queue=self.proxy, handle=1)

    def get(self) -> None:
        def on_reply(delivery: Delivery | None, remaining: int) -> None:
            assert delivery is not None
            self.proxy.consumers.hold(cast(Consumer, self.holder))
            self.holder.deliver([delivery])

        self.proxy.consumers.get(cast(Consumer, self.holder), False, on_reply)


def test_all_gets_of_a_channel_share_one_holder() -> None:
    world = World()
    world.elect(1)
    for tag in range(1, 6):
        world.proxies[2].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"x")
    getter = Getter(world)
    for _ in range(3):
        getter.get()
        world.settle()
    world.elect(3)
    getter.get()
    world.settle()
    assert getter.holder.held == [0, 1, 2, 3]
    assert world.leader is not None
    assert [list(slot.unsettled.runs()) for slot in world.leader.dispatcher.attached.values()] == [[(0, 4)]]
    world.proxies[2].settle(cast(Consumer, getter.holder), [1], Outcome.ACK)
    world.settle()
    world.proxies[2].consumers.release(cast(Consumer, getter.holder))
    world.settle()
    assert world.leader.dispatcher.ready == 4
    assert world.proxies[2].consumers.holders == {}


def test_message_stays_in_the_queue_when_its_get_has_timed_out() -> None:
    world = World()
    world.elect(1)
    world.proxies[2].publishes.add(Confirms(), 1, b"\0\1q", b"h", b"x")
    getter = Getter(world)
    getter.get()
    getter.proxy.consumers.cancel_get(cast(Consumer, getter.holder))
    world.settle()
    assert world.leader is not None
    assert getter.holder.held == []
    assert world.leader.dispatcher.ready == 1
    getter.get()
    world.settle()
    assert [delivery[1] for delivery in getter.holder.received] == [False]


def build_request(group: int, number: int, is_get: bool) -> m.Message:
    return m.Get(group, number, False) if is_get else m.Prepare(group, number)


def build_cancellation(group: int, number: int, is_get: bool) -> m.Message:
    return m.Detach(group, number, True) if is_get else m.Withdraw(group, number)


def count_responses(output: list[m.Message]) -> int:
    return sum(isinstance(message, m.Prepared | m.GetResponse) for message in output)


@pytest.mark.parametrize("is_get", [False, True], ids=["purge", "get"])
@pytest.mark.parametrize("awaits_commit", [False, True])
def test_abandoned_requests_are_dropped_in_one_search(is_get: bool, awaits_commit: bool) -> None:
    queue = SteppedQueue()
    leader = queue.leader
    if awaits_commit:
        queue.publish(b"body")
        queue.turn()
    for number in range(101):
        leader.receive(2, build_request(leader.group, number, is_get))
    if awaits_commit:
        assert queue.turn() == []
    with patch.object(PendingRequests, "drop", autospec=True, side_effect=PendingRequests.drop) as search:
        for number in range(100):
            leader.receive(2, build_cancellation(leader.group, number, is_get))
        output = queue.turn() + queue.commit() + queue.commit()
    assert search.call_count == 1
    assert count_responses(output) == 1


@pytest.mark.parametrize("is_get", [False, True], ids=["purge", "get"])
def test_a_cancellation_applies_only_to_the_earlier_request_of_its_kind_and_node(is_get: bool) -> None:
    queue = SteppedQueue()
    leader = queue.leader
    group = queue.leader.group
    leader.receive(2, build_request(group, 7, is_get))
    leader.receive(2, build_request(group, 7, not is_get))
    leader.receive(1, build_request(group, 7, is_get))
    leader.receive(2, build_cancellation(group, 7, is_get))
    leader.receive(2, build_request(group, 7, is_get))
    assert count_responses(queue.turn()) == 3
