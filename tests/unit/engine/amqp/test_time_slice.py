"""A connection that uses up the time slice resumes in a later turn, so others are not starved."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.connection import MAX_SEARCHED_BYTES, ReadBuffer
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.pacing import MAX_CONNECTIONS_PER_SLICE, OVERRUN_S, TIME_SLICE_S, TimeSlice
from tests.unit.engine.amqp.recording import AmqpDriver, RecordingBroker, open_client, publish

BODIES = [b"1", b"2", b"3"]


def published(client: AmqpDriver) -> list[bytes]:
    return [call[5] for call in client.broker.calls_of("publish")]


def publish_directly(client: AmqpDriver) -> None:
    client.receive(b"".join(publish(1, body) for body in BODIES))


def publish_behind_pending_method(client: AmqpDriver) -> None:
    client.broker.hold = True
    client.exchange(m.QueuePurge("q"), *(publish(1, body) for body in BODIES))
    client.broker.hold = False
    client.broker.release_reply()


def publish_in_transaction(client: AmqpDriver) -> None:
    client.exchange(m.TxSelect(), *(publish(1, body) for body in BODIES))
    client.receive(method_frame(1, m.TxCommit()))


@pytest.mark.parametrize("ask", [publish_directly, publish_behind_pending_method, publish_in_transaction])
def test_publishes_that_each_use_a_full_slice_run_one_per_turn(ask: Callable[[AmqpDriver], None]) -> None:
    client = open_client()
    client.broker.cost = TIME_SLICE_S
    ask(client)
    assert published(client) == BODIES[:1]
    client.receive(publish(1, b"4") + method_frame(1, m.ChannelClose()))
    assert published(client) == BODIES[:1]
    for done in (2, 3):
        client.broker.slice.run_deferred()
        assert published(client) == BODIES[:done]
    client.broker.cost = 0
    while client.broker.slice.run_deferred():
        pass
    if ask is publish_in_transaction:
        assert published(client) == BODIES
        client.connection.channels[1].on_acked(1, 3)
    else:
        assert published(client) == [*BODIES, b"4"]
    assert client.methods()[-1] == (1, m.ChannelCloseOk())
    assert client.connection.memory == 0


def test_deferred_work_is_dropped_when_the_connection_is_lost() -> None:
    for ask in (publish_directly, publish_behind_pending_method, publish_in_transaction):
        client = open_client()
        client.broker.cost = TIME_SLICE_S
        ask(client)
        client.connection.on_socket_closed()
        assert not client.broker.slice.run_deferred()
        assert published(client) == BODIES[:1]
        assert client.connection.memory == 0


def test_deferred_connection_is_paused_and_does_not_miss_heartbeats() -> None:
    client = open_client()
    client.broker.cost = TIME_SLICE_S
    publish_directly(client)
    assert client.connection.is_paused
    client.advance_time(1000)
    assert not client.connection.is_closed
    client.broker.cost = 0
    client.wake_count = 0
    client.broker.slice.run_deferred()
    assert not client.connection.is_paused
    assert client.wake_count


def test_deferred_work_runs_round_robin() -> None:
    now = 0.0
    seen: list[str] = []
    time = TimeSlice(lambda: now)

    def work(name: str, remaining: int) -> None:
        nonlocal now
        now += TIME_SLICE_S
        seen.append(name)
        if remaining:
            time.defer(lambda: work(name, remaining - 1))

    for name in "abc":
        time.defer(lambda name=name: work(name, 1))  # type: ignore[misc]
    while time.run_deferred():
        pass
    assert "".join(seen) == "abcabc"


def test_cheap_deferred_work_completes_in_one_turn() -> None:
    time = TimeSlice(lambda: 0.0)
    seen: list[int] = []
    for number in range(100):
        time.defer(lambda number=number: seen.append(number))  # type: ignore[misc]
    assert not time.run_deferred()
    assert seen == list(range(100))


def test_expensive_publishes_of_many_connections_are_spread_over_turns() -> None:
    broker = RecordingBroker()
    bystander, *publishers = (open_client(broker=broker) for _ in range(6))
    broker.cost = 2 * OVERRUN_S
    for client in publishers:
        client.receive(publish(1))
    assert bystander.exchange(m.BasicQos(prefetch_count=1)) == []
    assert len(published(bystander)) == 1
    for done in range(2, 6):
        broker.slice.run_deferred()
        assert len(published(bystander)) <= done
        if done == 4:
            assert bystander.methods() == [(1, m.BasicQosOk())], (
                "the bystander must not wait for all publishers"
            )
            assert len(published(bystander)) < len(publishers)
    while broker.slice.run_deferred():
        pass
    assert len(published(bystander)) == len(publishers)


def test_rejected_publishes_use_up_the_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    client = open_client(1, 2, 3)

    def resolve(channel: Channel, route: bytes) -> None:
        client.broker.time += TIME_SLICE_S
        raise WorkLimitExceeded(1)

    monkeypatch.setattr(client.broker, "resolve", resolve)
    client.receive(publish(1) + publish(2) + publish(3))
    for number in (1, 2, 3):
        assert [(channel, type(method)) for channel, method in client.methods()] == [(number, m.ChannelClose)]
        client.broker.slice.run_deferred()


def test_publishers_wait_for_the_next_slice_while_other_input_proceeds() -> None:
    broker = RecordingBroker()
    consumer, *publishers = (open_client(broker=broker) for _ in range(4))
    broker.cost = TIME_SLICE_S
    for client in publishers:
        client.receive(publish(1))
    assert len(published(consumer)) == 1
    assert consumer.exchange(m.BasicQos(prefetch_count=1)) == [m.BasicQosOk()]
    for done in (2, 3):
        broker.slice.run_deferred()
        assert len(published(consumer)) == done


def test_cheap_publishes_of_many_connections_are_spread_over_turns() -> None:
    broker = RecordingBroker()
    publishers = [open_client(broker=broker) for _ in range(2 * MAX_CONNECTIONS_PER_SLICE + 1)]
    broker.slice.run_deferred()
    for client in publishers:
        client.receive(publish(1))
    for done in (MAX_CONNECTIONS_PER_SLICE, 2 * MAX_CONNECTIONS_PER_SLICE, len(publishers)):
        assert len(published(publishers[0])) == done
        broker.slice.run_deferred()


@pytest.mark.parametrize("result_bytes", [1, 4 * MAX_SEARCHED_BYTES])
def test_input_with_an_ack_does_not_yield_like_a_publisher(result_bytes: int) -> None:
    broker = RecordingBroker()
    worker = open_client(broker=broker)
    publisher = open_client(broker=broker)
    broker.cost = TIME_SLICE_S
    publisher.receive(publish(1))
    worker.receive(publish(1, bytes(result_bytes)) + method_frame(1, m.BasicAck(1)))
    assert len(published(worker)) == 2


def test_the_middle_of_a_large_body_yields_like_a_publish() -> None:
    broker = RecordingBroker()
    first = open_client(broker=broker)
    second = open_client(broker=broker)
    frames = publish(1, bytes(4 * MAX_SEARCHED_BYTES))
    second.receive(frames[:MAX_SEARCHED_BYTES])
    broker.cost = TIME_SLICE_S
    first.receive(publish(1))
    second.receive(frames[MAX_SEARCHED_BYTES:])
    assert len(published(first)) == 1
    broker.slice.run_deferred()
    assert len(published(first)) == 2


def test_only_the_ends_of_waiting_input_are_searched() -> None:
    buffer = ReadBuffer()
    filler = bytes(MAX_SEARCHED_BYTES)
    buffer.add(filler.join([b"first", b"middle", b"last"]))
    assert [buffer.has_near_ends(marker) for marker in (b"first", b"middle", b"last")] == [True, False, True]


@pytest.mark.parametrize("ack", [method_frame(1, m.BasicNack(1)), b"\x40\x02\x00\x01", b"ACK\nid:1\n\n\0"])
def test_many_acknowledgements_are_not_taken_for_publishes(ack: bytes) -> None:
    buffer = ReadBuffer()
    buffer.add(ack * MAX_SEARCHED_BYTES)
    assert not buffer.seems_to_publish
