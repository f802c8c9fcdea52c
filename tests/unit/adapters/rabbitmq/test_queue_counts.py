"""Counting many queues opens few AMQP connections."""

from __future__ import annotations

from unittest.mock import Mock

from brokers.adapters.rabbitmq.counts import QueueCounts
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
    assert (idle.exact_counts, stale.exact_counts) == ("probably-empty", "none")
    assert not idle.ready_count.is_zero


def test_unreachable_amqp_port_is_tried_once() -> None:
    connect = Mock(side_effect=ClusterUnavailable("timed out"))
    counts = QueueCounts(FakeManagementApi({"queues/%2F/q": {"messages_ready": 3}}).management, connect)
    assert [counts.ready(("/", "q")) for _attempt in range(3)] == [Count.estimated(3)] * 3
    assert connect.call_count == 1
