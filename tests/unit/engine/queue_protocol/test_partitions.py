"""Proxies and leaders across partitions and restarts: delayed requests, stale answers and stale grants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.queue_commands import PREPARE_TTL_MS
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World
from tests.unit.engine.queue_protocol.test_requests import SteppedQueue


@dataclass(eq=False)
class RevocableConsumer(FakeConsumer):
    in_use: bool | None = None
    is_revoked: bool = False

    def on_revoked(self) -> None:
        self.is_revoked = True


class Queue(World):
    """A queue led by node 1."""

    def __init__(self, settings: QueueSettings | None = None) -> None:
        super().__init__()
        self.settings = settings or QueueSettings()
        self.fail_over()

    @property
    def current(self) -> QueueLeader:
        assert self.leader is not None
        return self.leader

    def fail_over(self) -> None:
        self.elect(1)
        self.current.limits.configure(self.settings)
        self.settle()

    def publish(self, body: bytes = b"body") -> None:
        self.proxies[1].publishes.add(
            Confirms(), 1, b"\0\1q", encode_header(BasicProperties(), len(body)), body
        )
        self.settle()

    def consume(self, node: int, *, exclusive: bool = False) -> RevocableConsumer:
        consumer = RevocableConsumer(exclusive=exclusive)
        self.proxies[node].consumers.attach(
            cast(Consumer, consumer), 1, lambda in_use: setattr(consumer, "in_use", in_use)
        )
        self.settle()
        return consumer

    def acknowledge(self, node: int, consumer: FakeConsumer) -> None:
        held, consumer.held = consumer.held, []
        self.proxies[node].settle(cast(Consumer, consumer), held, Outcome.ACK)
        self.settle()

    def cut(self, node: int) -> None:
        self.current.node_down(node)
        self.proxies[node].leader_lost(1)
        self.settle()

    def heal(self, node: int) -> None:
        self.current.start_handshake(node)
        self.settle()

    def intercept(self, kind: type[m.Message]) -> m.Message:
        """Run until a proxy sends a message of ``kind``, and take it off the wire."""
        while not (self.wire and isinstance(self.wire[-1][2], kind)):
            sender, receiver, message = self.wire.popleft()
            if type(message) in QueueLeader.handlers:
                self.current.receive(sender, message)
                self.run_leader()
            else:
                self.proxies[receiver].receive(sender, message)
        return self.wire.pop()[2]


def ignore(*answer: object) -> None:
    """Discard an answer."""


def test_a_withdrawn_purge_is_not_sent_to_the_next_leader() -> None:
    queue = Queue()
    queue.publish()
    queue.cut(2)
    assert not queue.proxies[2].requests.withdraw(queue.proxies[2].requests.count_or_purge(True, ignore))
    queue.heal(2)
    assert queue.state.messages == 1


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_delayed_purge_removes_no_later_message(has_new_leader: bool) -> None:
    queue = Queue(QueueSettings(max_bytes=1000))
    queue.publish(b"old")
    queue.proxies[2].requests.count_or_purge(True, ignore)
    purge = queue.intercept(m.Query)
    queue.publish(b"newer")
    if has_new_leader:
        queue.fail_over()
    else:
        queue.current.receive(2, purge)
    queue.settle()
    assert queue.state.messages == 1
    assert queue.state.bytes == len(b"newer")


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_delayed_delete_takes_effect_only_if_its_client_still_waits(is_withdrawn: bool) -> None:
    queue = Queue()
    number = queue.proxies[2].requests.close(True, EmptyCheck.NONE, ignore)
    close = queue.intercept(m.Close)
    if is_withdrawn:
        assert queue.proxies[2].requests.withdraw(number)
        queue.wire.clear()
    queue.current.receive(2, close)
    queue.current.pump(PREPARE_TTL_MS + 1)
    assert not queue.current.commands.closed
    queue.settle()
    assert queue.current.commands.closed is not is_withdrawn


def test_answers_for_a_previous_process_are_not_sent_after_the_hello() -> None:
    turns = SteppedQueue()
    turns.publish(b"in flight")
    turns.leader.receive(2, m.Settle(turns.leader.group, 40, 1, Outcome.ACK, []))
    turns.world.proxies[2].requests.count_or_purge(False, ignore)
    turns.turn()
    turns.leader.start_handshake(2)
    assert [type(message) for message in turns.commit()] == [m.Hello]


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize(("stale", "current"), [(2, 3), (3, 2)])
@pytest.mark.parametrize("exclusive", [(True, True), (True, False), (False, True)])
def test_a_returning_consumer_is_revoked_if_it_conflicts_with_a_later_grant(
    stale: int, current: int, exclusive: tuple[bool, bool], has_new_leader: bool
) -> None:
    queue = Queue()
    first = queue.consume(stale, exclusive=exclusive[0])
    queue.cut(stale)
    queue.current.node_lost(stale)
    second = queue.consume(current, exclusive=exclusive[1])
    if has_new_leader:
        queue.fail_over()
    else:
        queue.heal(stale)
    queue.publish()
    queue.publish()
    assert first.is_revoked
    assert len(first.received) == 0
    assert not second.is_revoked
    assert len(second.received) == 2


def test_an_exclusive_consumer_keeps_its_queue_against_one_that_joins_during_a_failover() -> None:
    queue = Queue()
    owner = queue.consume(3, exclusive=True)
    queue.elect(1)
    newcomer = queue.consume(2, exclusive=True)
    assert not owner.is_revoked
    assert newcomer.in_use is True


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_returning_single_active_consumer_does_not_work_beside_its_successor(has_new_leader: bool) -> None:
    queue = Queue(QueueSettings(single_active=True))
    first = queue.consume(2)
    second = queue.consume(3)
    queue.cut(2)
    queue.current.node_lost(2)
    queue.publish()
    if has_new_leader:
        queue.fail_over()
    else:
        queue.heal(2)
    queue.publish()
    assert not first.received
    queue.acknowledge(3, second)
    assert len(first.received) + len(second.received) == 2


@pytest.mark.parametrize("is_lost", [False, True])
def test_an_auto_delete_queue_waits_for_consumers_on_an_unreachable_node(is_lost: bool) -> None:
    queue = Queue()
    queue.consume(2)
    queue.cut(2)
    assert not queue.current.attachments.last_consumer_left
    if is_lost:
        queue.current.node_lost(2)
    else:
        queue.heal(2)
    assert queue.current.attachments.last_consumer_left is is_lost


@pytest.mark.parametrize("outcome", ["stays", "cancels", "closes"])
def test_an_auto_delete_queue_waits_for_a_consumer_whose_node_repeats_its_handshake(outcome: str) -> None:
    queue = Queue()
    remote = cast(Consumer, queue.consume(2))
    queue.publish()
    local = cast(Consumer, queue.consume(1))
    queue.current.start_handshake(2)
    queue.proxies[1].consumers.release(local)
    queue.current.receive(1, queue.intercept(m.Detach))
    assert not queue.current.attachments.last_consumer_left
    if outcome == "cancels":
        queue.proxies[2].consumers.cancel(remote)
    elif outcome == "closes":
        queue.proxies[2].consumers.release(remote)
    queue.run_leader()
    queue.settle()
    assert queue.current.attachments.last_consumer_left is (outcome != "stays")


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_queue_does_not_expire_while_its_consumers_node_may_return(has_new_leader: bool) -> None:
    queue = Queue()
    queue.consume(2)
    if has_new_leader:
        queue.elect(1)
        queue.wire.clear()
        queue.current.outbox.messages = [hello for hello in queue.current.outbox.messages if hello[0] != 2]
    queue.cut(2)
    queue.current.limits.configure(QueueSettings(expires=1000))
    for now in (0, 5000):
        queue.current.pump(now)
    assert not queue.current.commands.closed
    queue.current.node_lost(2)
    for now in (6000, 8000):
        queue.current.pump(now)
    assert queue.current.commands.closed


def test_a_single_active_consumer_is_not_replaced_when_its_proxy_is_rerouted() -> None:
    queue = Queue(QueueSettings(single_active=True))
    first = queue.consume(2)
    second = queue.consume(3)
    queue.publish()
    queue.current.start_handshake(2)
    hellos, queue.current.outbox.messages = queue.current.outbox.messages, []
    queue.publish()
    queue.current.outbox.messages += hellos
    queue.settle()
    assert len(first.received) == 2
    assert len(second.received) == 0
