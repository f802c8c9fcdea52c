"""The packets of a client whose publishes are blocked."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.mqtt import messages
from tests.sim.system.mqtt.codec import Type
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.node import FakeSessionService
from tests.unit.engine.mqtt.test_abuse import CODEC, connect, send

PINGREQ = b"\xc0\x00"
DISCONNECT = b"\xe0\x00"


def publish(body: bytes) -> bytes:
    return CODEC.publish("a", body, 0, 0, False, False)


def get_published(node: FakeSessionService) -> list[bytes]:
    return [call[5] for call in node.broker.calls_of("publish")]


def set_blocked(
    node: FakeSessionService, connection: TranslatedConnection, cause: str, is_blocked: bool
) -> None:
    if cause == "queue":
        connection.restrict(is_throttled=is_blocked, reason="the queue is full" if is_blocked else "")
    elif is_blocked:
        node.broker.flow.hold(cause)
    if not is_blocked:
        node.broker.flow.release(1)


@pytest.mark.parametrize("cause", ["alarm", "queue"])
def test_acknowledgements_and_pings_overtake_blocked_publishes(cause: str) -> None:
    node = FakeSessionService()
    connection = connect(node, "a")
    consumer = node.broker.consumers.pop()
    consumer.deliver([(0, False, route("", "a"), messages.to_header(1, {}, {}, 1, 0), b"x")])
    send(node, connection)
    set_blocked(node, connection, cause, True)
    puback = CODEC.acknowledge(Type.PUBACK, 1)
    pubrel = CODEC.acknowledge(Type.PUBREL, 7)
    replies = send(node, connection, publish(b"1"), puback, pubrel, publish(b"2"), PINGREQ, publish(b"3")[:3])
    assert [reply.type for reply in replies] == [Type.PINGRESP]
    assert consumer.unsettled == 0
    assert get_published(node) == []
    assert connection.is_paused is False
    assert node.broker.memory.used > 2 * len(publish(b"1"))
    set_blocked(node, connection, cause, False)
    assert [reply.type for reply in send(node, connection, publish(b"3")[3:])] == [Type.PUBCOMP]
    assert get_published(node) == [b"1", b"2", b"3"]
    assert node.broker.memory.used == 0


def test_brief_flow_control_stalls_the_input_until_the_next_tick() -> None:
    node = FakeSessionService()
    connection = connect(node)
    node.broker.flow.hold("")
    assert send(node, connection, publish(b"1"), PINGREQ) == []
    connection.tick(1.0)
    assert [reply.type for reply in send(node, connection)] == [Type.PINGRESP]


def test_brief_flow_control_causes_no_pingresp_after_an_idle_period() -> None:
    node = FakeSessionService()
    connection = connect(node)
    connection.clock = lambda: 15.0
    connection.heartbeat = 20
    node.broker.flow.hold("")
    assert send(node, connection, publish(b"1")) == []
    connection.end_idle()
    connection.tick(15.5)
    assert send(node, connection) == []


def test_disconnect_waits_behind_blocked_publishes() -> None:
    node = FakeSessionService()
    connection = connect(node)
    node.broker.flow.hold("alarm")
    send(node, connection, publish(b"1"), DISCONNECT)
    assert connection.has_waiting_input
    node.broker.flow.release(1)
    assert get_published(node) == [b"1"]
    assert connection.is_closed is True


def test_a_client_that_is_no_longer_read_is_kept_alive() -> None:
    node = FakeSessionService()
    connection = connect(node)
    node.broker.flow.hold("alarm")
    bodies = [bytes([number]) * (connection.settings.max_backlog_bytes // 2) for number in range(3)]
    assert send(node, connection, *map(publish, bodies), PINGREQ) == []
    assert connection.is_paused
    connection.heartbeat = 10
    connection.tick(100.0)
    assert [reply.type for reply in send(node, connection)] == [Type.PINGRESP]
    node.broker.flow.release(1)
    node.run_until_idle()
    assert get_published(node) == bodies


def test_the_end_of_an_alarm_does_not_interrupt_a_subscribe() -> None:
    node = FakeSessionService()
    connection = connect(node)
    node.broker.flow.hold("alarm")
    connection.receive(publish(b"1") + CODEC.subscribe(1, ["b"], 1) + PINGREQ, 0.0)
    node.broker.flow.release(1)
    assert [reply.type for reply in send(node, connection)] == [Type.SUBACK, Type.PINGRESP]
    assert get_published(node) == [b"1"]
