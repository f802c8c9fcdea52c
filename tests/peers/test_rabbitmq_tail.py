"""A live tail on RabbitMQ shows routed messages and leaves routing and topology as they were."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.tails import TailSource
from brokers.adapters.interfaces.topology import Binding, Exchange, ExchangeRow, ResourceKind
from brokers.adapters.rabbitmq import tails
from brokers.domain.errors import RequestRejected
from tests.timeouts import WAIT_TIMEOUT_S


def test_tail_does_not_take_messages_from_the_alternate_exchange(cluster: Cluster) -> None:
    topology = cluster.topology()
    messages = cluster.messages()
    topology.declare_exchange(Exchange("/", "tailed.else", "fanout"))
    topology.declare_exchange(
        Exchange("/", "tailed", "topic", arguments={"alternate-exchange": "tailed.else"})
    )
    for name in ("tailed", "tailed.else"):
        topology.declare_queue("/", name, arguments={"x-queue-type": "classic"})
        topology.bind(Binding("/", name, ResourceKind.QUEUE, name, "order.*"))
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    with closing(cluster.tail(TailSource("exchange", "/", "tailed"))) as tail:
        assert not tail.read().messages
        assert topology.bindings("/", source="tailed").total == 2
        for key in ("unbound", "order.created"):
            messages.publish("/", "tailed", key, key.encode())
        while not (rows := tail.read().messages):
            assert time.monotonic() < deadline
        assert [row["payload"] for row in rows] == ["order.created"]
    while topology.bindings("/", source="tailed").total > 1:
        assert time.monotonic() < deadline
    for name, body in (("tailed", "order.created"), ("tailed.else", "unbound")):
        assert [row["payload"] for row in messages.peek(("/", name)).messages] == [body]
        topology.delete_queue(("/", name))
        topology.delete_exchange("/", name)


def test_tail_keeps_its_bindings_in_sync(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tails, "MAX_BINDINGS", 4)
    monkeypatch.setattr(tails, "BINDING_SYNC_INTERVAL_S", 0.0)
    topology = cluster.topology()
    topology.declare_queue("/", "synced", arguments={"x-queue-type": "classic"})
    with closing(cluster.tail(TailSource("exchange", "/", "synced"))) as tail:
        for _declaration in range(2):  # Deleting the exchange also removes the tail's bindings.
            topology.declare_exchange(Exchange("/", "synced", "direct"))
            for key in "abc":
                topology.bind(Binding("/", "synced", ResourceKind.QUEUE, "synced", key))
            for _read in range(2):  # The tail's own bindings must not count toward the limit.
                tail.read()
                assert topology.bindings("/", source="synced").total == 6
                assert tail.warnings == []
            topology.delete_exchange("/", "synced")
    topology.delete_queue(("/", "synced"))


def test_queues_and_exchanges_that_choose_one_queue_are_refused(cluster: Cluster) -> None:
    with pytest.raises(RequestRejected, match="without consuming"):
        cluster.tail(TailSource("queue", "/", "tailed"))
    with pytest.raises(RequestRejected, match="x-consistent-hash"):
        tails.check_tailable(ExchangeRow("/", "shards", "x-consistent-hash"))
