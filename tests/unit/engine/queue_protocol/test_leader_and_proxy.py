"""Queue proxies and leaders without a network: batches, consumers, settlements, and retransmission after a
leader change.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp.constants import AMQP_PROTOCOL
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Delivery, Outcome
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import EntryMessages
from brokers.embedded.engine.core.queue.state import MAX_ORIGINS, QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import PublishBacklog
from tests.hypothesis_profiles import scale_examples

GROUP = 7


@dataclass(eq=False)
class FakeConsumer:
    """The subset of ``Consumer`` that a queue proxy uses."""

    connection = SimpleNamespace(is_direct=False, protocol=AMQP_PROTOCOL)
    prefetch: int = 10
    granted_credit: int | None = None
    no_ack: bool = False
    exclusive: bool = False
    is_get_holder: bool = False
    arguments: dict[str, object] = field(default_factory=dict)
    handle: object = None
    queue: object = None
    held: list[int] = field(default_factory=list)
    received: list[Delivery] = field(default_factory=list)

    @property
    def unsettled(self) -> int:
        return len(self.held)

    @property
    def channel(self) -> FakeConsumer:
        """Act as the consumer's channel, which has no other consumers."""
        return self

    def outstanding(self) -> dict[FakeConsumer, list[int]]:
        return {self: list(self.held)}

    def deliver(self, batch: list[Delivery]) -> None:
        self.received += batch
        positions = [delivery[0] for delivery in batch]
        if self.no_ack:
            cast(QueueProxy, self.queue).settle(cast(Consumer, self), positions, Outcome.ACK)
        else:
            self.held += positions


@dataclass
class Confirms:
    """A fake publisher channel that records confirms."""

    confirmed_tags: list[int] = field(default_factory=list)

    def on_acked(self, first: int, last: int) -> None:
        self.confirmed_tags += range(first, last + 1)

    def on_nacked(self, first: int, last: int) -> None:
        raise AssertionError(f"publishes {first} to {last} were rejected although the queue is not full")

    def missed(self, first: int, last: int) -> None:
        raise AssertionError(f"publishes {first} to {last} were reported as missed although the queue exists")

    def on_unavailable(self, first: int, last: int) -> bool:
        return False


class World:
    """Three nodes that share one committed log. Raft is tested separately."""

    def __init__(self) -> None:
        self.log: list[bytes] = []
        self.state = QueueState()
        self.term = 0
        self.now = 0
        """Time in milliseconds. It jumps to the leader's next deadline whenever the world is idle."""
        self.leader_node: int | None = None
        self.leader: QueueLeader | None = None
        self.wire: deque[tuple[int, int, m.Message]] = deque()
        self.proxies = {node: self._proxy(node) for node in (1, 2, 3)}

    def _proxy(self, node: int) -> QueueProxy:
        return QueueProxy(
            GROUP,
            "q",
            1000 + node,
            PublishBacklog().get_vhost(ResourceAccount().get_usage("/")),
            send=lambda to, message: self.wire.append((node, to, message)),
            mark=lambda proxy: None,
            congested=lambda consumer: False,
        )

    def elect(self, node: int) -> None:
        """Make ``node`` the leader. The previous leader's in-flight deliveries and replies are lost."""
        self.term += 1
        self.leader_node = node
        self.log.append(b"")
        self.state.apply_term_start(len(self.log))
        self.wire = deque(w for w in self.wire if not self._is_leader_reply(w[2]))
        self.leader = QueueLeader(GROUP, self.term, self.state, (1, 2, 3), self._read)

    def _is_leader_reply(self, message: m.Message) -> bool:
        return isinstance(message, m.Deliver | m.GetResponse | m.QueryResponse | m.Attached)

    def _read(self, index: int) -> EntryMessages:
        return EntryMessages(self.log[index - 1])

    def settle(self) -> None:
        """Step until the world is idle."""
        is_active = True
        while is_active:
            is_active = self.step()

    def step(self) -> bool:
        """Run one turn of all proxies and the leader. Return whether there was any activity."""
        for proxy in self.proxies.values():
            proxy.flush()
        had_messages = bool(self.wire)
        while self.wire:
            sender, to, message = self.wire.popleft()
            if isinstance(message, m.Hello) or self._is_leader_reply(message) or _is_for_proxy(message):
                self.proxies[to].receive(sender, message)
            elif self.leader is not None and to == self.leader_node:
                self.leader.receive(sender, message)
        return self.run_leader() or had_messages

    def run_leader(self) -> bool:
        """Run the leader's turn, committing its proposals immediately. Return whether it did any work."""
        leader = self.leader
        if leader is None or self.leader_node is None:
            return False
        leader.pump()
        proposals = leader.take_proposals(self.now)
        for payload, answers in proposals:
            self.log.append(payload)
            index = len(self.log)
            leader.proposed(index, answers)
            leader.applied(index, self.state.apply(index, payload))
        leader.pump()
        out, leader.outbox.messages = leader.outbox.messages, []
        self.wire.extend((self.leader_node, node, message) for node, message in out)
        if proposals or out or leader.due == NEVER:
            return bool(proposals or out)
        self.now = max(self.now, leader.due)
        return True


def _is_for_proxy(message: m.Message) -> bool:
    return type(message) not in QueueLeader.handlers


class SessionMachine(RuleBasedStateMachine):
    """Random traffic and leader changes. No confirmed message is lost or held by two consumers."""

    @initialize()
    def set_up(self) -> None:
        self.world = World()
        self.channels = {node: Confirms() for node in (1, 2, 3)}
        self.sent = dict.fromkeys((1, 2, 3), 0)
        self.acked: set[int] = set()
        self.consumers: dict[int, FakeConsumer] = {}
        self.last_consumer_id = 0
        self.world.elect(1)
        self.world.settle()

    @rule(node=st.sampled_from((1, 2, 3)), count=st.integers(1, 5))
    def publish(self, node: int, count: int) -> None:
        for _ in range(count):
            self.sent[node] += 1
            body = f"{node}:{self.sent[node]}".encode()
            self.world.proxies[node].publishes.add(self.channels[node], self.sent[node], b"\0\1q", b"h", body)

    @rule(node=st.sampled_from((1, 2, 3)), prefetch=st.integers(0, 4))
    def consume(self, node: int, prefetch: int) -> None:
        if node in self.consumers:
            return
        self.last_consumer_id += 1
        consumer = self.consumers[node] = FakeConsumer(prefetch)
        self.world.proxies[node].consumers.attach(
            cast(Consumer, consumer), self.last_consumer_id, lambda in_use: None
        )

    @precondition(lambda self: self.consumers)
    @rule(data=st.data(), outcome=st.sampled_from((Outcome.ACK, Outcome.REQUEUE, Outcome.REJECT)))
    def settle_one(self, data: st.DataObject, outcome: Outcome) -> None:
        node = data.draw(st.sampled_from(sorted(self.consumers)))
        consumer = self.consumers[node]
        if not consumer.held:
            return
        position = consumer.held.pop(data.draw(st.integers(0, len(consumer.held) - 1)))
        if outcome is not Outcome.REQUEUE:
            self.acked.add(position)
        self.world.proxies[node].settle(cast(Consumer, consumer), [position], outcome)

    @precondition(lambda self: self.consumers)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        node = data.draw(st.sampled_from(sorted(self.consumers)))
        self.world.proxies[node].consumers.release(cast(Consumer, self.consumers.pop(node)))

    @rule()
    def one_step(self) -> None:
        self.world.step()

    @rule()
    def run(self) -> None:
        self.world.settle()

    @rule(node=st.sampled_from((1, 2, 3)))
    def change_leader(self, node: int) -> None:
        self.world.elect(node)

    @invariant()
    def no_message_is_held_by_two_consumers(self) -> None:
        if not hasattr(self, "world"):
            return
        held = [p for consumer in self.consumers.values() for p in consumer.held]
        assert len(held) == len(set(held))

    def teardown(self) -> None:
        if not hasattr(self, "world"):
            return
        world = self.world
        world.elect(2)
        world.settle()
        for node, channel in self.channels.items():
            assert channel.confirmed_tags == list(range(1, self.sent[node] + 1))
        assert world.state.next_position == sum(self.sent.values())
        for node, consumer in list(self.consumers.items()):
            world.proxies[node].consumers.release(cast(Consumer, consumer))
        drain = FakeConsumer(prefetch=0)
        world.proxies[3].consumers.attach(cast(Consumer, drain), 10_000, lambda in_use: None)
        world.settle()
        remaining = {delivery[0] for delivery in drain.received}
        assert remaining == set(range(world.state.next_position)) - self.acked
        last: dict[bytes, int] = {}
        for _, redelivered, _, _, body in drain.received:
            node_name, number = bytes(body).split(b":")
            if not redelivered:
                assert int(number) > last.get(node_name, 0)
                last[node_name] = int(number)


TestSessions = pytest.mark.slow(SessionMachine.TestCase)
TestSessions.settings = settings(max_examples=scale_examples(150), stateful_step_count=30)


def test_settlements_are_resent_after_a_leader_change() -> None:
    world = World()
    world.elect(1)
    channel = Confirms()
    consumer = FakeConsumer()
    world.proxies[2].publishes.add(channel, 1, b"\0\1q", b"h", b"body")
    world.proxies[3].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    world.settle()
    assert consumer.held == [0]
    consumer.held.clear()
    world.proxies[3].settle(cast(Consumer, consumer), [0], Outcome.ACK)
    world.proxies[3].flush()
    world.wire.clear()
    world.elect(2)
    world.settle()
    assert world.state.messages == 0
    assert len(consumer.received) == 1


@pytest.mark.parametrize(("prefetch", "count", "size"), [(0, 5000, 10), (60_000, 1000, 20_000)])
def test_deliveries_stop_while_the_consumer_socket_is_congested(prefetch: int, count: int, size: int) -> None:
    world = World()
    world.elect(1)
    consumer = FakeConsumer(prefetch)
    congested = True
    world.proxies[2].consumers._is_congested = lambda consumer: congested
    world.proxies[2].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    for tag in range(1, count + 1):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"b" * size)
    world.settle()
    sent = len(consumer.received)
    assert 0 < sent < count
    for limit in (0, prefetch + 1, prefetch):  # changing the limit must not grant extra credit
        consumer.prefetch = limit
        world.proxies[2].limit(cast(Consumer, consumer))
        world.settle()
    assert len(consumer.received) == sent or not prefetch
    received_count = len(consumer.received)
    world.elect(3)
    world.settle()
    assert len(consumer.received) == received_count, "a new leader must not send another window"
    congested = False
    world.settle()
    assert len(consumer.received) == count


def test_exclusive_consumer_blocks_other_consumers() -> None:
    world = World()
    world.elect(1)
    answers: list[bool | None] = []
    first = FakeConsumer(exclusive=True)
    second = FakeConsumer()
    world.proxies[1].consumers.attach(cast(Consumer, first), 1, answers.append)
    world.settle()
    world.proxies[2].consumers.attach(cast(Consumer, second), 2, answers.append)
    world.settle()
    assert answers == [False, True]
    world.proxies[1].consumers.release(cast(Consumer, first))
    world.proxies[2].consumers.attach(cast(Consumer, second), 3, answers.append)
    world.settle()
    assert answers == [False, True, False]


def test_publisher_can_resume_after_its_origin_was_evicted() -> None:
    world = World()
    channel = Confirms()
    world.elect(1)
    world.settle()

    def publish(tag: int) -> None:
        world.proxies[2].publishes.add(channel, tag, b"\0\1q", b"h", b"%d" % tag)

    publish(1)
    world.settle()
    for origin in range(1, MAX_ORIGINS + 1):
        batch = entries.encode_batch(origin, 1, [1], [b"x"])
        world.log.append(entries.encode_publish(0, batch))
        world.state.apply(len(world.log), world.log[-1])
    publish(2)
    world.proxies[2].flush()
    publish(3)
    world.settle()
    assert channel.confirmed_tags == [1, 2, 3]
    world.elect(3)
    publish(4)
    world.settle()
    assert channel.confirmed_tags == [1, 2, 3, 4]
    assert world.state.messages == MAX_ORIGINS + 4


def deliver_backlog_after_failover() -> tuple[World, QueueLeader, Consumer]:
    world = World()
    consumer = cast(Consumer, FakeConsumer())
    world.elect(1)
    for tag in range(1, 6):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"")
    world.proxies[1].consumers.attach(cast(Consumer, FakeConsumer(prefetch=1)), 1, lambda in_use: None)
    world.settle()
    world.elect(2)
    world.proxies[2].consumers.attach(consumer, 2, lambda in_use: None)
    world.settle()
    assert world.leader is not None
    return world, world.leader, consumer


def test_time_in_queue_counts_each_message_that_waited_through_a_failover_once() -> None:
    world, leader, consumer = deliver_backlog_after_failover()
    world.proxies[2].settle(consumer, [1, 2], Outcome.REQUEUE)
    world.settle()
    assert leader.deliveries.redelivered == 6
    assert sum(count for count, _ in leader.deliveries.times_in_queue.values()) == 4


def test_rejects_do_not_count_as_acks() -> None:
    world, leader, consumer = deliver_backlog_after_failover()
    world.proxies[2].settle(consumer, [1, 2], Outcome.REJECT)
    world.proxies[2].settle(consumer, [3], Outcome.ACK)
    world.settle()
    assert leader.settlements.acked == 1
