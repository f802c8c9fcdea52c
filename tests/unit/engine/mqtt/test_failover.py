"""Interleavings of a takeover or a failover that are too rare for a few simulator seeds."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.mqtt import messages, topics
from brokers.embedded.engine.core.mqtt.deliveries import SESSION_PACKET_IDS
from brokers.embedded.engine.core.mqtt.queue_settings import adapt_to_mqtt
from brokers.embedded.engine.core.mqtt.recipients import Recipients
from brokers.embedded.engine.core.mqtt.versions import Version
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.settlements import ACK
from tests.sim.system.mqtt.codec import Codec, Type
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.node import FakeSessionService
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue

CODEC = Codec(is_v5=True)


class Subscriber:
    """A new connection of a persistent session."""

    def __init__(self, node: FakeSessionService) -> None:
        self._node = node
        self.connection = node.connect()
        self.send(CODEC.connect("c", False, 60, 10, None) + CODEC.subscribe(1, ["a"], 2))
        self._consumer = node.broker.consumers.pop()

    def send(self, data: bytes = b"") -> list[tuple[Type, int]]:
        """Return the type and identifier of the packets that the client has received since the last call."""
        self.connection.receive(data, 0.0)
        self._node.run_until_idle()
        return [item[:2] for item in CODEC.split(b"".join(self.connection.take_output()))[0]]

    def deliver(self, position: int, qos: int, *, is_redelivered: bool = False) -> list[tuple[Type, int]]:
        header = messages.to_header(qos, {}, {messages.DELIVERY_HEADER: [2]}, 1, 0)
        self._consumer.deliver([(position, is_redelivered, route("", "a"), header, b"x")])
        return self.send()

    def publish(self, packet_id: int) -> set[bytes]:
        """Publish with QoS 2, and return the message's unique keys."""
        self.send(CODEC.publish("a", b"x", 2, packet_id, False, False))
        return set(self._node.broker.calls_of("unique_keys")[-1][1])


def test_a_lost_ack_does_not_repeat_the_released_message_with_the_same_packet_identifier() -> None:
    node = FakeSessionService()
    first = Subscriber(node)
    assert first.deliver(0, qos=1) == [(Type.PUBLISH, 1)]
    first.send(CODEC.acknowledge(Type.PUBACK, 1))
    assert first.deliver(SESSION_PACKET_IDS, qos=2) == [(Type.PUBLISH, 1)]
    assert first.send(CODEC.acknowledge(Type.PUBREC, 1)) == [(Type.PUBREL, 1)]
    second = Subscriber(node)
    second.send(CODEC.acknowledge(Type.PUBCOMP, 1))
    second.deliver(0, qos=1, is_redelivered=True)
    second.send(CODEC.acknowledge(Type.PUBACK, 1))
    assert second.deliver(SESSION_PACKET_IDS, qos=2, is_redelivered=True) == []
    assert second.deliver(2 * SESSION_PACKET_IDS, qos=2) == [(Type.PUBLISH, 1)]


def test_a_message_that_is_delivered_twice_to_one_connection_is_sent_once() -> None:
    subscriber = Subscriber(FakeSessionService())
    assert subscriber.deliver(0, qos=2) == [(Type.PUBLISH, 1)]
    received = subscriber.deliver(0, qos=2, is_redelivered=True)
    for type_ in (Type.PUBREC, Type.PUBCOMP):
        received += subscriber.send(CODEC.acknowledge(type_, 1))
    assert received == [(Type.DISCONNECT, 0)]


def test_a_resent_pubrel_does_not_change_the_keys_of_the_messages_that_are_resent_after_it() -> None:
    node = FakeSessionService()
    Subscriber(node)
    lost = Subscriber(node)
    released = lost.publish(1)
    lost.connection.channel.on_acked(1, 1)
    assert lost.send() == [(Type.PUBREC, 1)]
    unrecorded = lost.publish(2)
    resumed = Subscriber(node)
    assert resumed.send(CODEC.acknowledge(Type.PUBREL, 1)) == [(Type.PUBCOMP, 1)]
    assert resumed.publish(2) & unrecorded
    assert not Subscriber(node).publish(1) & released


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_reused_identifier_keeps_a_key_whether_or_not_the_record_has_dropped_it(is_recorded: bool) -> None:
    node = FakeSessionService()
    Subscriber(node)
    first = Subscriber(node)
    released = first.publish(1)
    first.connection.channel.on_acked(1, 1)
    first.send()
    lost = Subscriber(node)
    lost.send(CODEC.acknowledge(Type.PUBREL, 1))
    lost.publish(2)
    lost.connection.channel.on_acked(1, 1)
    assert lost.send() == [(Type.PUBREC, 2)]
    if not is_recorded:
        lost.connection.front_end.save = lambda then: None  # type: ignore[attr-defined]
    lost.send(CODEC.acknowledge(Type.PUBREL, 2))
    stored = lost.publish(1)
    assert not stored & released
    assert Subscriber(node).publish(1) & stored


def test_a_qos_0_message_is_sent_at_most_once() -> None:
    assert Subscriber(FakeSessionService()).deliver(0, qos=0, is_redelivered=True) == []


def create_queue(name: str) -> Queue:
    queue = Queue()
    queue.settings = adapt_to_mqtt(name, queue.settings)
    queue.fail_over()
    return queue


def test_a_superseded_consumer_that_attaches_last_does_not_break_the_order() -> None:
    queue = create_queue(topics.REPLICATED_QUEUES[0])
    queue.publish_raw([(route("", "a"), messages.to_header(1, {}, {RECIPIENT: "c"}, 1, 0), b"x")] * 3)
    for number, credit, outstanding in ((2, 1, []), (1, 0, [(1, 2)])):
        attach = m.Attach(
            1, number, credit, False, False, False, True, False, 0, 0, outstanding, address=b"c"
        )
        queue.leader.receive(NODE, attach)
        queue.run_until_idle()
    queue.settle(ACK, 0, consumer=2)
    queue.leader.receive(NODE, m.Detach(1, 1, True))
    queue.run_until_idle()
    assert queue.delivered(2) == [0, 1]


def test_a_delayed_retained_message_does_not_replace_a_newer_one() -> None:
    queue = create_queue(topics.RETAINED_QUEUE)
    # The second message is newer, but its node's clock is a little behind. The third has waited in a partition.
    for published_at in (queue.now, queue.now - 100, queue.now - 5000):
        header = messages.to_header(1, {}, Version(published_at).to_headers(), 1, 0)
        queue.publish_raw([(route("", "a"), header, b"x")])
    for _ in range(2):
        assert isinstance(queue.leader.dispatcher.recipients, Recipients)
        assert queue.leader.dispatcher.recipients.find_latest(b"a") == 1
        assert queue.ready == 1
        queue.fail_over()
