"""Flow control: which connections are blocked and notified, and that nothing else stalls or is lost."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, method_frame
from tests.unit.engine.amqp.recording import AmqpDriver, delivery, handshake, open_client, publish

ALARM = "low on memory"
BLOCKED = (0, m.ConnectionBlocked(ALARM))
UNBLOCKED = (0, m.ConnectionUnblocked())


def published(client: AmqpDriver) -> list[bytes]:
    return [call[5] for call in client.broker.calls_of("publish")]


def test_publisher_is_blocked_on_publish_and_resumes_after_the_alarm() -> None:
    client = open_client()
    client.receive(publish(1, b"before"))
    client.broker.flow.hold(ALARM)
    assert client.methods() == []
    assert not client.connection.is_paused
    client.receive(publish(1, b"one") + publish(1, b"two"))
    client.receive(publish(1, b"three"))
    assert client.methods() == [BLOCKED]
    assert client.connection.is_paused
    assert published(client) == [b"before"]
    client.broker.flow.release(1)
    assert client.methods() == [UNBLOCKED]
    assert not client.connection.is_paused
    assert published(client) == [b"before", b"one", b"two", b"three"]


def test_idle_publisher_can_consume_get_ack_and_declare_during_an_alarm() -> None:
    client = open_client()
    client.receive(publish(1) + method_frame(1, m.BasicConsume("q", "t")))
    client.broker.flow.hold(ALARM)
    client.output()
    client.broker.consumers[0].deliver([delivery(n) for n in range(3)])
    client.broker.ready = [delivery(9)]
    acks = method_frame(1, m.BasicAck(1)) + method_frame(1, m.BasicAck(3, multiple=True))
    replies = client.exchange(acks, m.BasicGet("q"), m.QueueDeclare("other"), m.QueuePurge("q"))
    assert [type(reply) for reply in replies if not isinstance(reply, m.BasicDeliver)] == [
        m.BasicGetOk,
        m.QueueDeclareOk,
        m.QueuePurgeOk,
    ]
    assert [position for _, position, _ in client.broker.settled()] == [0, 1, 2]
    assert client.exchange(m.ConnectionClose(), channel=0) == [m.ConnectionCloseOk()]


def test_only_acks_after_a_blocked_publish_are_delayed() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t"))
    client.broker.consumers[0].deliver([delivery(1), delivery(2)])
    client.broker.flow.hold(ALARM)
    client.receive(method_frame(1, m.BasicAck(1)) + publish(1) + method_frame(1, m.BasicAck(2)))
    assert [position for _, position, _ in client.broker.settled()] == [1]
    client.broker.flow.release(1)
    assert [position for _, position, _ in client.broker.settled()] == [1, 2]


@pytest.mark.parametrize("taken", [1, 2])
def test_partially_received_message_waits_until_the_alarm_clears(taken: int) -> None:
    client = open_client()
    data = publish(1, b"x" * 10_000, frame_max=4096)
    first_part = data[: 4200 * taken]
    client.receive(first_part)
    memory_before = client.connection.memory
    client.broker.flow.hold(ALARM)
    client.receive(data[len(first_part) :])
    assert client.methods() == [BLOCKED]
    assert client.connection.memory == memory_before
    client.broker.flow.release(1)
    assert published(client) == [b"x" * 10_000]


def test_publish_behind_a_pending_method_blocks_the_connection() -> None:
    client = open_client()
    client.broker.flow.hold(ALARM)
    client.broker.hold = True
    client.receive(method_frame(1, m.QueueDeclare("q")) + publish(1))
    assert client.connection.is_blocked
    client.broker.release_reply()
    assert client.methods() == [BLOCKED, (1, m.QueueDeclareOk("q", 0, 0))]
    assert published(client) == []
    client.broker.flow.release(1)
    assert len(published(client)) == 1


def test_blocked_client_is_not_closed_for_missed_heartbeats() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(2047, 131072, 2))
    client.broker.flow.hold(ALARM)
    client.receive(publish(1))
    client.output()
    heartbeats = 0
    for _ in range(1000):
        client.advance_time(0.5)
        heartbeats += client.output().count(HEARTBEAT)
    assert not client.connection.is_closed
    assert heartbeats == 500
    client.broker.flow.release(1)
    client.advance_time(5.9)
    assert not client.connection.is_closed
    client.advance_time(0.2)
    assert client.connection.is_closed


def test_heartbeat_timeout_is_suspended_while_the_driver_is_not_reading() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(2047, 131072, 2))
    for _ in range(100):
        client.now += 1
        client.connection.tick(client.now, is_reading=False)
    assert not client.connection.is_closed


def test_throttling_sends_connection_blocked_only_during_an_alarm() -> None:
    client = open_client()
    flow = client.broker.flow
    flow.hold("")
    client.receive(publish(1))
    assert client.connection.is_blocked
    assert client.methods() == []
    flow.hold(ALARM)
    flow.hold(ALARM)
    assert client.methods() == [BLOCKED]
    flow.hold("")
    assert client.methods() == [UNBLOCKED]
    flow.release(1)
    assert client.methods() == []
    assert len(published(client)) == 1


def test_client_without_blocked_capability_is_blocked_silently() -> None:
    client = AmqpDriver()
    client.receive(handshake(m.ConnectionStartOk({}, "PLAIN", b"\0guest\0guest", "en_US")))
    client.receive(method_frame(1, m.ChannelOpen()))
    client.output()
    client.broker.flow.hold(ALARM)
    client.receive(publish(1))
    client.broker.flow.release(1)
    assert client.output() == b""
    assert len(published(client)) == 1


def test_a_blocked_connection_can_be_closed_by_the_server() -> None:
    client = open_client()
    client.broker.flow.hold(ALARM)
    client.receive(publish(1) + publish(1))
    client.output()
    client.connection.close("x")
    assert not client.connection.is_paused
    client.receive(method_frame(0, m.ConnectionCloseOk()))
    assert client.connection.is_closed
    client.broker.flow.release(1)
    assert published(client) == []


def test_lost_connection_is_not_resumed_after_the_alarm() -> None:
    client = open_client()
    client.broker.flow.hold(ALARM)
    client.receive(publish(1))
    client.connection.on_socket_closed()
    client.broker.flow.release(1)
    assert published(client) == []


def test_publish_on_a_closing_channel_does_not_block_the_connection() -> None:
    client = open_client()
    client.receive(publish(1, exchange="nope"))
    client.output()
    client.broker.flow.hold(ALARM)
    client.receive(publish(1) + method_frame(1, m.ChannelCloseOk()) + method_frame(1, m.ChannelOpen()))
    assert client.methods() == [(1, m.ChannelOpenOk())]


def test_blocked_connections_resume_in_batches() -> None:
    clients = [open_client() for _ in range(5)]
    flow = clients[0].broker.flow
    for client in clients:
        client.broker.flow = flow
    flow.hold(ALARM)
    for client in clients:
        client.receive(publish(1))
    flow.release(2)
    assert [len(published(client)) for client in clients] == [1, 1, 0, 0, 0]
    flow.release(2)
    flow.release(2)
    assert all(published(client) for client in clients)
