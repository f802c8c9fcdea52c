"""A message stays with a consumer whose node is silent, also if the queue's leader changes meanwhile."""

from __future__ import annotations

from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.mqtt.recipients import Recipients
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue.entries import ConsumerNodesRecord
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.consumer_nodes import REMOVAL_DELAY_MS
from brokers.embedded.engine.core.queue_protocol.deliveries import (
    LOWER_WATERMARK_AFTER_MS,
    WATERMARK_STEP_RANGE,
)
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import IN_DOUBT_EXPIRY_MARGIN_MS
from tests.unit.engine.queue_protocol.test_confirmation import commit
from tests.unit.engine.queue_protocol.test_leader_and_proxy import GROUP, Confirms, FakeConsumer
from tests.unit.engine.queue_protocol.test_partitions import Queue, ignore

with_either_leader = pytest.mark.parametrize("has_new_leader", [False, True])


class RecordingQueue(Queue):
    is_recording = True

    def run_leader(self) -> bool:
        leader = self.current
        leader.consumer_nodes.is_recording = self.is_recording
        leader.pump(self.now)
        entry_count = commit(self, leader, self.now)
        messages = leader.outbox.take()
        self.wire.extend((1, node, message) for node, message in messages)
        return bool(entry_count or messages)

    def silence(self, node: int, has_new_leader: bool = True) -> None:
        if has_new_leader:
            self.state = QueueState.load(self.state.dump())
            self.elect(1)
            self.current.limits.configure(self.settings)
            self.current.outbox.messages = [hello for hello in self.current.outbox.take() if hello[0] != node]
        self.cut(node)

    def lose(self, node: int) -> None:
        self.current.node_lost(node)
        self.settle()


@with_either_leader
@pytest.mark.parametrize("is_recording", [True, False], ids=["current-format", "upgrading"])
@pytest.mark.parametrize("outcome", ["holds", "acks", "leaves", "is-lost"])
def test_a_message_is_requeued_only_when_its_consumer_is_gone(
    outcome: str, is_recording: bool, has_new_leader: bool
) -> None:
    queue = RecordingQueue()
    queue.is_recording = is_recording
    paused = queue.consume(2)
    queue.publish()
    other = queue.consume(3)
    queue.silence(2, has_new_leader)
    queue.publish()
    queue.publish()
    assert other.held == [1, 2]
    if outcome == "acks":
        queue.acknowledge(2, paused)
    elif outcome == "leaves":
        queue.proxies[2].consumers.release(cast(Consumer, paused))
    (queue.lose if outcome == "is-lost" else queue.heal)(2)
    assert other.held == ([1, 2] if outcome in ("holds", "acks") else [1, 2, 0])
    assert len(paused.received) == 1
    assert not queue.state.counts, "the return must use no delivery attempt"
    assert not queue.current.dispatcher.in_doubt


@pytest.mark.parametrize("is_single_active", [False, True])
def test_a_message_in_doubt_is_delivered_before_it_expires(is_single_active: bool) -> None:
    ttl_ms = 10_000
    queue = RecordingQueue(QueueSettings(ttl=ttl_ms, single_active=is_single_active))
    paused = FakeConsumer(prefetch=1)
    queue.proxies[2].consumers.attach(cast(Consumer, paused), 1, ignore)
    queue.publish()
    queue.publish()
    release_at = queue.now + ttl_ms - IN_DOUBT_EXPIRY_MARGIN_MS
    queue.silence(2)
    other = queue.consume(3)
    assert other.held == []
    assert is_single_active or queue.now < queue.current.limits.due <= release_at
    queue.now = release_at
    queue.settle()
    queue.settle()
    assert other.held == ([] if is_single_active else [0, 1])
    queue.acknowledge(2, paused)
    queue.heal(2)
    queue.acknowledge(*((2, paused) if is_single_active else (3, other)))
    queue.now += ttl_ms
    queue.settle()
    assert queue.state.messages == 0
    assert queue.current.limits.discards == {}
    assert queue.current.limits.in_doubt_index is None


def test_a_silent_node_without_consumers_delays_no_message() -> None:
    queue = RecordingQueue()
    former = queue.consume(2)
    queue.publish()
    queue.proxies[2].consumers.release(cast(Consumer, former))
    queue.settle()
    queue.now += REMOVAL_DELAY_MS
    queue.settle()
    assert queue.state.consumer_nodes == ConsumerNodesRecord(frozenset(), False)
    queue.silence(2)
    assert queue.consume(3).held == [0]


def test_an_earlier_burst_does_not_put_a_later_backlog_in_doubt() -> None:
    queue = RecordingQueue()
    consumer = FakeConsumer(prefetch=1)
    queue.proxies[2].consumers.attach(cast(Consumer, consumer), 1, ignore)
    for _ in range(100):
        queue.publish()
        queue.acknowledge(2, consumer)
    for _ in range(100):
        queue.publish()
    assert queue.state.watermark > 200
    queue.now += LOWER_WATERMARK_AFTER_MS
    queue.settle()
    queue.silence(2)
    assert list(queue.current.dispatcher.in_doubt.runs()) == [(100, 101 + WATERMARK_STEP_RANGE[0])]


def test_a_purge_waits_until_the_messages_in_doubt_are_known() -> None:
    queue = RecordingQueue()
    counts = list[int | None]()
    queue.proxies[2].consumers.attach(cast(Consumer, FakeConsumer(prefetch=1)), 1, ignore)
    for _ in range(3):
        queue.publish()
    queue.silence(2)
    for is_purge in (False, True):
        queue.proxies[3].requests.count_or_purge(is_purge, lambda ready, consumers: counts.append(ready))
    queue.settle()
    assert counts == [3]
    queue.heal(2)
    assert counts == [3, 2]
    assert queue.state.messages == 1


def test_a_silent_consumer_does_not_become_the_single_active_one() -> None:
    queue = RecordingQueue(QueueSettings(single_active=True))
    active = queue.consume(1)
    _ = queue.consume(2)
    successor = queue.consume(3)
    queue.cut(2)
    queue.proxies[1].consumers.release(cast(Consumer, active))
    queue.publish()
    assert successor.held == [0]
    queue.heal(2)
    queue.publish()
    assert successor.held == [0, 1]


def test_a_node_gets_no_message_before_the_log_names_it() -> None:
    queue = RecordingQueue()
    first = queue.consume(2)
    queue.publish()
    queue.proxies[2].consumers.release(cast(Consumer, first))
    queue.settle()
    queue.current.receive(3, m.Get(GROUP, 7, False))
    queue.current.pump()
    assert not queue.current.outbox.take()
    commit(queue, queue.current)
    queue.current.pump()
    assert [type(message) for _, message in queue.current.outbox.take()] == [m.GetResponse]


@with_either_leader
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_single_active_consumer_stays_active_until_its_node_is_lost(
    is_lost: bool, has_new_leader: bool
) -> None:
    queue = RecordingQueue(QueueSettings(single_active=True))
    active = queue.consume(2)
    waiting = queue.consume(3)
    queue.publish()
    queue.silence(2, has_new_leader)
    queue.publish()
    assert queue.current.attachments.is_reserved
    (queue.lose if is_lost else queue.heal)(2)
    assert (active.held, waiting.held) == (([0], [0, 1]) if is_lost else ([0, 1], []))


@with_either_leader
def test_a_silent_waiting_consumer_does_not_delay_the_active_one(has_new_leader: bool) -> None:
    queue = RecordingQueue(QueueSettings(single_active=True))
    active = queue.consume(2)
    _ = queue.consume(3)
    queue.silence(3, has_new_leader)
    queue.publish()
    assert active.held == [0]


@with_either_leader
@pytest.mark.parametrize("exclusive", [(True, True), (True, False), (False, True)])
def test_no_exclusive_conflict_displaces_a_silent_consumer(
    exclusive: tuple[bool, bool], has_new_leader: bool
) -> None:
    queue = RecordingQueue()
    owner = queue.consume(2, exclusive=exclusive[0])
    queue.silence(2, has_new_leader)
    newcomer = queue.consume(3, exclusive=exclusive[1])
    queue.publish()
    queue.heal(2)
    assert not owner.is_revoked
    assert owner.held == [0]
    assert newcomer.in_use is True


@pytest.mark.parametrize(
    ("if_unused", "if_empty"), [(True, EmptyCheck.NONE), (False, EmptyCheck.EXCEPT_UNACKED)]
)
def test_a_queue_with_messages_in_doubt_is_neither_unused_nor_empty(
    if_unused: bool, if_empty: EmptyCheck
) -> None:
    queue = RecordingQueue()
    queue.consume(2)
    queue.publish()
    queue.silence(2)
    queue.proxies[3].requests.close(if_unused, if_empty, ignore)
    queue.settle()
    assert not queue.current.commands.closed


@with_either_leader
@pytest.mark.parametrize(("recipient", "expected"), [("session", [0, 1]), ("$share/workers/jobs", [1])])
def test_an_mqtt_session_resumes_elsewhere_but_a_shared_subscription_repeats_nothing(
    recipient: str, expected: list[int], has_new_leader: bool
) -> None:
    queue = RecordingQueue(QueueSettings(recipient_index=Recipients))
    header = encode_header(BasicProperties(headers={RECIPIENT: recipient}), 1)
    for node in (2, 3):
        consumer = FakeConsumer(arguments={RECIPIENT: recipient})
        queue.proxies[node].consumers.attach(cast(Consumer, consumer), 1, ignore)
        queue.proxies[1].publishes.add(Confirms(), 1, b"\0\1q", header, b"x")
        queue.settle()
        if node == 2:
            queue.silence(2, has_new_leader)
    assert consumer.held == expected
    queue.lose(2)
    assert sorted(consumer.held) == [0, 1]


@pytest.mark.parametrize("is_group", [False, True], ids=["shared-subscription", "message-group"])
def test_a_message_in_doubt_expires_only_if_its_group_forbids_a_second_consumer(is_group: bool) -> None:
    ttl_ms = 10_000
    recipient = "$share/workers/jobs"
    queue = RecordingQueue(
        QueueSettings(ttl=ttl_ms, group_header=RECIPIENT)
        if is_group
        else QueueSettings(ttl=ttl_ms, recipient_index=Recipients)
    )
    header = encode_header(BasicProperties(headers={RECIPIENT: recipient}), 1)
    paused, other = (FakeConsumer(prefetch=count, arguments={RECIPIENT: recipient}) for count in (1, 10))
    queue.proxies[2].consumers.attach(cast(Consumer, paused), 1, ignore)
    for tag in (1, 2):
        queue.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", header, b"x")
    queue.settle()
    queue.silence(2)
    queue.proxies[3].consumers.attach(cast(Consumer, other), 1, ignore)
    queue.settle()
    assert paused.held == [0]
    assert other.held == []
    queue.now += ttl_ms - IN_DOUBT_EXPIRY_MARGIN_MS
    queue.settle()
    queue.settle()
    assert other.held == ([] if is_group else [0, 1])
    queue.now += ttl_ms
    queue.heal(2)
    queue.acknowledge(2, paused)
    queue.acknowledge(3, other)
    queue.now += ttl_ms  # The leader commits acks after a delay.
    queue.settle()
    assert queue.state.messages == 0
    assert queue.current.limits.discards == ({"expired": 1} if is_group else {})
