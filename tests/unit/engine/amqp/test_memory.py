"""A connection's memory is charged to its virtual host, and the largest connections wait or are closed."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from brokers.embedded.engine.core.accounting import RESERVATION_TTL_CHECKS, ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import frame, method_frame
from brokers.embedded.engine.core.amqp.limits import READ_GRACE_S
from tests.unit.engine.amqp.recording import AmqpDriver, open_client, publish

MIB = 1 << 20


def clients_sharing_memory(count: int, capacity: int) -> list[AmqpDriver]:
    memory = ResourceAccount(capacity)
    clients = [open_client(1, 2) for _ in range(count)]
    for client in clients:
        client.broker.memory = memory
        client.broker.flow = clients[0].broker.flow
        client.connection.on_admitted("/")
    return clients


def start_message(client: AmqpDriver, size: int) -> bytes:
    """Send the first frames of a message, and return the rest."""
    data = publish(1, bytes(size), frame_max=4096)
    client.receive(data[:10_000])
    return data[10_000:]


def was_closed(client: AmqpDriver) -> bool:
    return any(
        isinstance(method, m.ConnectionClose) and method.reply_code == 506 for _, method in client.methods()
    )


def test_a_large_message_waits_until_another_one_is_complete() -> None:
    first, second, small = clients_sharing_memory(3, 5 * MIB)
    first_rest = start_message(first, 2 * MIB)
    second_rest = start_message(second, 2 * MIB)
    assert first.connection.is_paused is False
    assert second.connection.is_paused is True
    small.receive(publish(1, b"x"))
    assert len(small.broker.calls_of("publish")) == 1

    first.receive(first_rest)
    first.broker.flow.admit_messages()
    second.receive(second_rest)
    assert len(second.broker.calls_of("publish")) == 1
    assert not any(map(was_closed, (first, second, small)))


def test_an_abandoned_message_is_evicted_for_one_that_has_waited() -> None:
    hoarder, honest = clients_sharing_memory(2, 3 * MIB)
    start_message(hoarder, 2 * MIB)
    rest = start_message(honest, 3 * MIB // 2)
    for _ in range(RESERVATION_TTL_CHECKS + 1):
        assert not was_closed(hoarder) or honest.connection.owner.reserved_size
        hoarder.connection.owner.usage.check()
        honest.broker.flow.admit_messages()
    honest.receive(rest)
    assert was_closed(hoarder) is True
    assert was_closed(honest) is False
    assert len(honest.broker.calls_of("publish")) == 1


def test_a_connection_whose_only_charge_is_a_reservation_can_be_evicted() -> None:
    (client,) = clients_sharing_memory(1, MIB)
    connection = client.connection
    assert connection.admit_message(2 * MIB)
    connection._reserved_bytes = 2 * MIB  # As after the start of a large MQTT packet.
    connection.update_memory(0)
    for _ in range(RESERVATION_TTL_CHECKS):
        connection.owner.usage.check()
    assert was_closed(client)


def hold_transaction(client: AmqpDriver, number: int) -> None:
    client.receive(method_frame(1, m.TxSelect()) + publish(1, b""))


def hold_frames(client: AmqpDriver, number: int) -> None:
    client.broker.hold = True
    client.receive(frame(3, 1, b"") if number else method_frame(1, m.QueueDeclare("q")))


def open_channel(client: AmqpDriver, number: int) -> None:
    client.receive(method_frame(3 + number, m.ChannelOpen()))


def add_consumer(client: AmqpDriver, number: int) -> None:
    client.receive(method_frame(1, m.BasicConsume("q", f"c{number}")))


@pytest.mark.parametrize("grow", [hold_transaction, hold_frames, open_channel, add_consumer])
def test_a_growing_connection_is_closed_before_it_uses_all_memory(
    grow: Callable[[AmqpDriver, int], None],
) -> None:
    hoarder, honest = clients_sharing_memory(2, 100_000)
    honest.exchange(m.TxSelect(), publish(1, b"x"))
    memory = hoarder.broker.memory
    number = 0
    while not hoarder.connection.is_released:
        grow(hoarder, number)
        number += 1
        assert memory.used < memory.capacity
    assert was_closed(hoarder) is True
    assert was_closed(honest) is False
    assert hoarder.connection.owner.size == 0
    assert hoarder.connection.owner.usage.consumer_count == 0
    assert memory.eviction_count == 1
    assert not hoarder.connection.is_closed_by_broker, (
        "a message that causes this must reach its delivery limit"
    )


def test_a_connection_that_does_not_read_is_evicted() -> None:
    (client,) = clients_sharing_memory(1, 100_000)
    connection = client.connection
    connection.now += READ_GRACE_S
    connection.count_buffered = lambda: MIB
    connection.update_memory(MIB)
    assert connection.is_released is True
    assert connection.is_closed_by_broker


@pytest.mark.parametrize("message_count", [1, 4])
def test_a_busy_consumer_may_keep_a_few_large_deliveries(message_count: int) -> None:
    consumer, publisher = clients_sharing_memory(2, MIB)
    start_message(publisher, 20_000)
    connection = consumer.connection
    is_spared = message_count == 1
    size = message_count * connection.settings.max_message_size
    connection.now += 45
    connection.count_buffered = lambda: size
    connection.update_memory(size)
    assert connection.is_running == is_spared
    assert publisher.connection.is_running is True


def test_completed_or_discarded_input_releases_its_memory() -> None:
    (client,) = clients_sharing_memory(1, MIB)
    client.exchange(m.TxSelect(), publish(1, b"x" * 5000), m.TxCommit())
    client.exchange(publish(1, b"x" * 5000), m.TxRollback())
    client.receive(publish(2, b"x" * 50_000, frame_max=4096))
    client.receive(publish(2, b"x" * 5000, frame_max=1008)[: -1008 + 32])
    client.connection.on_socket_closed()
    assert client.connection.memory == client.broker.memory.used == 0
