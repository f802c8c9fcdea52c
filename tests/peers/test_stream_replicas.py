"""A backup that reads a replica of a RabbitMQ stream either has all confirmed messages, or is partial."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from brokers.adapters.rabbitmq import content
from brokers.models import Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.peers.harness import Broker
from tests.peers.test_stream_gaps import BATCH, STREAM, _append, back_up
from tests.timeouts import until

SEGMENT_BYTES = 10_000
RETENTION = {"x-stream-max-segment-size-bytes": SEGMENT_BYTES, "x-max-length-bytes": 3 * SEGMENT_BYTES}


@pytest.fixture
def rabbit(three_node_rabbit: RabbitCluster) -> RabbitCluster:
    return three_node_rabbit


@pytest.fixture
def leader(rabbit: RabbitCluster, shop: Broker) -> Broker:
    """The node that leads the stream. The console reaches only the first node."""
    shop.row.settings |= {"urls": rabbit.urls[:1], "amqp": [f"amqp://127.0.0.1:{rabbit.ports[0]}"]}
    shop.row.save()
    broker = replace(shop, port=rabbit.ports[1])
    broker.declare(STREAM, {"x-queue-type": "stream", "x-queue-leader-locator": "client-local", **RETENTION})
    until(lambda: shop.adapter.queue(shop.vhost, STREAM).online_replica_count == 3, "the replicas are online")
    return broker


def publish(leader: Broker, count: int, size: int = 1) -> None:
    with leader.channel() as channel:
        channel.confirm_delivery()
        for _ in range(count):
            channel.basic_publish("", STREAM, bytes(size))


@contextmanager
def stalled_replication(rabbit: RabbitCluster) -> Iterator[None]:
    """Suspend the processes that replicate from the second node to the first, which still serves its readers."""
    senders = (
        "{_, Pid, _, _} <- supervisor:which_children(osiris_replica_reader_sup), "
        f"Field <- tuple_to_list(sys:get_state(Pid)), is_pid(Field), node(Field) == '{rabbit.node(0)}'"
    )
    rabbit.evaluate(f"[ok | _] = [sys:suspend(Pid) || {senders}].", 1)
    try:
        yield
    finally:
        rabbit.evaluate(f"[sys:resume(Pid) || {senders}].", 1)


@pytest.mark.parametrize("size", [1, 1000], ids=["without retention", "with retention"])
def test_a_lagging_replica_makes_a_backup_partial(
    rabbit: RabbitCluster, shop: Broker, leader: Broker, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(content, "MAX_REPLICA_WAITS", content.MAX_STATISTICS_AGE_S)
    publish(leader, 47, size)
    until(
        lambda: (shop.adapter.stream_offsets((shop.vhost, STREAM)) or [0])[-1] >= 46, "the replica has them"
    )
    with stalled_replication(rabbit):
        publish(leader, 5, size)
        operation = back_up(shop)
    assert operation.state == Operation.State.PARTIAL
    assert "a replica may lag" in operation.step
    assert 0 < operation.backup.messages <= 47


@pytest.mark.parametrize("has_stream_port", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_complete_replica_with_tracking_entries_makes_a_complete_backup(
    rabbit: RabbitCluster,
    shop: Broker,
    leader: Broker,
    has_stream_port: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    publish(leader, 6 * BATCH, 1000)
    if has_stream_port:
        asyncio.run(_append(rabbit.stream_ports[1], shop.vhost, "tt"))
    else:
        monkeypatch.setattr("brokers.adapters.rabbitmq.cluster.open_index", lambda *args: None)
        monkeypatch.setattr("brokers.adapters.rabbitmq.cluster.STREAM_LISTENERS", {})
    operation = back_up(shop)
    assert operation.state == Operation.State.DONE, operation.step
    assert 0 < operation.backup.messages < 6 * BATCH
