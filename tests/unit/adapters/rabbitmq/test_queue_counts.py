"""Counts open few AMQP connections, and never take an unknown total for zero."""

from __future__ import annotations

from unittest.mock import Mock

from brokers.adapters.rabbitmq.counts import QueueCounts
from brokers.adapters.rabbitmq.messages import RabbitMQMessages
from brokers.domain.counts import Count
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.types import Queue
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi


def test_batch_opens_one_connection_per_vhost_and_closes_it() -> None:
    client = Mock(closed=False, count=Mock(return_value=(7, 0)))
    connect = Mock(return_value=client)
    counts = QueueCounts(FakeManagementApi({}).management, connect)
    with counts.batch():
        assert {counts.ready((vhost, name)) for vhost in "ab" for name in "xyz"} == {Count.exact(7)}
    assert connect.call_count == client.close.call_count == 2


def test_an_ambiguous_zero_is_never_exact() -> None:
    client = Mock(closed=False, count=Mock(return_value=(0, 0)), measure_round_trip=lambda: float("inf"))
    counts = QueueCounts(FakeManagementApi({}).management, Mock(return_value=client))
    idle, stale = (
        counts.refresh(Queue("/", "q", leader="a", messages=count, ready=count)) for count in (0, 5)
    )
    assert idle.exact_counts == "probably-empty"
    assert stale.exact_counts == "none"
    assert not idle.ready_count.is_zero


def test_unreachable_amqp_port_is_tried_once() -> None:
    connect = Mock(side_effect=ClusterUnavailable("timed out"))
    counts = QueueCounts(
        FakeManagementApi({"queues/%2F/q": {"vhost": "/", "name": "q", "messages_ready": 3}}).management,
        connect,
    )
    assert [counts.ready(("/", "q")) for _attempt in range(3)] == [Count.estimated(3)] * 3
    assert connect.call_count == 1


def test_totals_are_confirmed_only_by_a_queue_that_answers() -> None:
    empty = {
        "vhost": "/",
        "state": "running",
        "messages": 0,
        "messages_ready": 0,
        "messages_unacknowledged": 0,
    }
    rows = [
        empty | {"name": "empty"},
        empty | {"name": "held", "messages": 50},
        empty | {"name": "down", "state": "down"},
    ]
    api = FakeManagementApi({"queues/%2F": rows, "queues/%2F/held": rows[1]}).management
    client = Mock(closed=False, count=Mock(return_value=(0, 0)), measure_round_trip=lambda: float("inf"))
    counts = QueueCounts(api, Mock(return_value=client))
    queues = [Queue("/", name, leader="a") for name in ("empty", "held", "down", "unlisted")]
    assert [queue.message_count.value for queue in counts.confirm(queues).values()] == [0, 50, None, None]
    assert counts.refresh(queues[1].without_counts()).held_count.value == 50
    # Without AMQP, a stalled leader cannot be recognized.
    assert {queue.messages for queue in QueueCounts(api).confirm(queues).values()} == {None}


def test_delayed_messages_are_unknown_unless_every_node_is_asked() -> None:
    api = FakeManagementApi(
        {"nodes": [{"name": "a"}], "overview": {"node": "a"}, "exchanges/%2F/x": {"messages_delayed": 0}}
    )
    messages = RabbitMQMessages(api.management)
    assert messages.delayed_summary(("/", "x")).messages == 0
    api.answers["nodes"].append({"name": "b"})
    summary = messages.delayed_summary(("/", "x"))
    assert summary.messages is None
    assert "counted: b." in summary.unreadable_reason
