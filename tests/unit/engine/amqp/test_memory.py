"""Memory for unfinished client input is limited per node, and the largest users are closed first."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, frame, method_frame
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES, InputMemory
from tests.unit.engine.amqp.recording import Client, open_client, publish

MEMORY_LIMIT_BYTES = 100_000


def clients_sharing_memory(count: int) -> list[Client]:
    """Return clients that share one node's input memory limit."""
    memory = InputMemory(MEMORY_LIMIT_BYTES)
    clients = [open_client(1, 2) for _ in range(count)]
    for client in clients:
        client.broker.memory = memory
    return clients


def send_partial_message(client: Client, size: int, channel: int = 1) -> None:
    """Send a message without its last body frames."""
    client.receive(publish(channel, bytes(size + 5000), frame_max=1008)[: -6 * 1008])


def was_closed(client: Client) -> bool:
    return any(
        isinstance(method, m.ConnectionClose) and method.reply_code == 506 for _, method in client.methods()
    )


def test_hoarders_are_closed_instead_of_a_client_sending_a_large_message() -> None:
    *hoarders, honest = clients_sharing_memory(4)
    for client in hoarders:
        send_partial_message(client, 30_000)
    for client in (*hoarders, honest):
        client.now += 1
        client.connection.tick(client.now)
    body = bytes(60_000)
    for offset in range(0, len(data := publish(1, body, frame_max=4096)), 4096):
        honest.receive(data[offset : offset + 4096])
    assert [call[5] for call in honest.broker.calls_of("publish")] == [body]
    assert not was_closed(honest)
    assert [was_closed(client) for client in hoarders].count(True) == 2
    assert honest.broker.memory.used <= MEMORY_LIMIT_BYTES


def test_heartbeats_do_not_protect_a_hoarder_from_being_closed() -> None:
    *small, hoarder = clients_sharing_memory(50)
    for client in small:
        client.exchange(m.TxSelect(), publish(1, b"x"))
        client.now += 60
        client.connection.tick(client.now)
    for channel in (1, 2):
        send_partial_message(hoarder, 60_000, channel)
        hoarder.now += 5
        hoarder.receive(HEARTBEAT)
    assert was_closed(hoarder)
    assert not any(was_closed(client) for client in small)


@pytest.mark.parametrize("body", [b"", b"x" * 1000])
def test_uncommitted_transaction_counts_toward_the_limit(body: bytes) -> None:
    (client,) = clients_sharing_memory(1)
    client.exchange(m.TxSelect())
    for _ in range(MEMORY_LIMIT_BYTES // ITEM_OVERHEAD_BYTES + 1):
        client.receive(publish(1, body))
    assert was_closed(client)
    assert client.connection.memory == client.broker.memory.used == 0


def test_frames_behind_a_pending_method_count_toward_the_limit() -> None:
    (client,) = clients_sharing_memory(1)
    client.broker.hold = True
    client.receive(method_frame(1, m.QueueDeclare("q")))
    client.receive(frame(3, 1, b"") * (MEMORY_LIMIT_BYTES // ITEM_OVERHEAD_BYTES))
    assert client.connection.memory == MEMORY_LIMIT_BYTES // ITEM_OVERHEAD_BYTES * ITEM_OVERHEAD_BYTES
    client.receive(frame(3, 1, b""))
    assert was_closed(client)
    assert client.broker.memory.used == 0


def test_completed_or_discarded_input_releases_its_memory() -> None:
    (client,) = clients_sharing_memory(1)
    client.exchange(m.TxSelect(), publish(1, b"x" * 5000), m.TxCommit())
    client.exchange(publish(1, b"x" * 5000), m.TxRollback())
    client.receive(publish(2, b"x" * 50_000, frame_max=4096))
    send_partial_message(client, 5000, 2)
    client.exchange(m.ChannelClose(), channel=2)
    assert client.connection.memory == client.broker.memory.used == 0


def test_lowering_the_limit_closes_connections_until_usage_fits() -> None:
    clients = clients_sharing_memory(2)
    for client in clients:
        send_partial_message(client, 40_000)
    memory = clients[0].broker.memory
    memory.limit = 50_000
    memory.enforce_limit(clients[0].now)
    assert [was_closed(client) for client in clients].count(True) == 1
    assert memory.used <= 50_000
