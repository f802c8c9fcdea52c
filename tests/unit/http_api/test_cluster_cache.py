"""The cache of the change stream, and the statistics that are derived from its samples."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator

import pytest

from brokers.embedded.engine.control.api import Removals, StatusChange
from brokers.embedded.engine.control.overview_rows import Traffic
from brokers.embedded.engine.control.protocol import UNAVAILABLE, ControlError
from brokers.embedded.engine.control.rows import ChannelDetails, Queue
from brokers.embedded.http_api.cluster_cache import ClusterCache, ClusterState
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.field_tables import table_from_control
from brokers.embedded.http_api.projection import address_of, connection_details
from brokers.embedded.http_api.statistics import QueueStatistics, message_stats
from tests.timeouts import WAIT_TIMEOUT_S


def queue(name: str, messages: int = 0) -> Queue:
    return Queue("/", name, messages=messages, ready=messages)


def change(sequence: int, *queues: Queue, removed: tuple[str, ...] = ()) -> StatusChange:
    return StatusChange(
        sequence=sequence, queues=queues, removed=Removals(tuple(("/", name) for name in removed))
    )


def test_queue_that_is_deleted_and_declared_in_one_change_stays_listed() -> None:
    state = ClusterState()
    state.apply(change(1, queue("a", 5), queue("b")), 0.0)
    state.apply(change(2, queue("a"), removed=("a", "b")), 1.0)
    assert state.snapshot().queues == [queue("a")]


def test_snapshot_waits_for_the_sequence_and_a_lost_stream_is_reopened() -> None:
    streams = [[change(1, queue("a"))], [change(1, queue("a")), change(3, queue("b"))]]

    async def open_stream() -> AsyncGenerator[StatusChange]:
        for item in streams.pop(0):
            yield item

    cache = ClusterCache(open_stream)
    with pytest.raises(ControlError) as raised:
        cache.snapshot(2, WAIT_TIMEOUT_S)
    assert raised.value.code == UNAVAILABLE
    assert [row.name for row in cache.snapshot(2, WAIT_TIMEOUT_S).queues] == ["a", "b"]


def test_stream_is_opened_on_first_use_and_closed_when_idle() -> None:
    opened = threading.Event()
    closed = threading.Event()

    async def open_stream() -> AsyncGenerator[StatusChange]:
        opened.set()
        try:
            while True:
                yield change(1)
                await asyncio.sleep(0)
        finally:
            closed.set()

    cache = ClusterCache(open_stream, idle_timeout_s=0.0)
    assert not opened.is_set()
    cache.snapshot(1, WAIT_TIMEOUT_S)
    assert closed.wait(WAIT_TIMEOUT_S)


def test_length_rate_and_samples_come_from_the_history() -> None:
    state = ClusterState()
    for second in range(11):
        state.apply(change(second, queue("a", 2 * second)), 100.0 + second)
    statistics = QueueStatistics({"lengths_age": "60", "lengths_incr": "5"}, state.history, 110.0)
    assert statistics.lengths([queue("a", 20)])["messages_details"] == {
        "rate": 2.0,
        "avg": 10.0,
        "avg_rate": 2.0,
        "samples": [{"sample": 2 * second, "timestamp": 100_000 + 1000 * second} for second in (10, 5, 0)],
    }


@pytest.mark.parametrize("step", ["0", "-5", "x", "9" * 400])
def test_invalid_sample_range_is_rejected(step: str) -> None:
    with pytest.raises(ApiError):
        QueueStatistics({"lengths_age": "60", "lengths_incr": step}, [], 0.0)


def test_kinds_of_delivery_add_up_to_deliver_get() -> None:
    counters = {"deliver": (10, 5.0), "auto": (3, 1.0), "get": (2, 0.0), "get_auto": (1, 0.0)}
    stats = message_stats([Traffic("node1", {}, {"/": counters, "other": counters}, {})] * 2, ["/"], [])
    totals = [stats[name] for name in ("deliver_get", "deliver", "deliver_no_ack", "get", "get_no_ack")]
    assert totals == [20, 10, 6, 2, 2]
    assert stats["deliver_details"] == {"rate": 8.0}


def test_ipv6_connection_name_has_brackets() -> None:
    address = "::1:4000 -> ::1:5672"
    channel = ChannelDetails(
        "", 1, "", "", "", "", address=address, uncommitted_messages=0, uncommitted_acks=0
    )
    details = connection_details(channel)
    assert details == {"name": "[::1]:4000 -> [::1]:5672", "peer_host": "::1", "peer_port": 4000}
    assert address_of(details["name"]) == address


def test_type_markers_are_not_exposed() -> None:
    table = {"nested": {"$table": {"$time": [{"$time": 5}, {"$bytes": "YQ=="}, {"$decimal": "1.5"}]}}}
    assert table_from_control(table) == {"nested": {"$time": [5, "a", 1.5]}}
