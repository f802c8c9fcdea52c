"""A shovel must not skip messages of a stream."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch
from zlib import crc32

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.links.frames import Message
from brokers.embedded.engine.core.messages.dead_lettering import encode_long_field, rewrite_header
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT
from brokers.embedded.engine.links.shovel import MAX_CLOCK_LAG_S, Shovel, find_shovels
from tests.unit.virtual_time import run


@pytest.mark.parametrize("arguments", [{}, {OFFSET_ARGUMENT: "next"}])
def test_a_stream_does_not_inherit_a_lowered_prefetch(arguments: dict[str, Any]) -> None:
    """To restore the prefetch, the shovel would subscribe again at the end of the stream."""
    value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
    parameter = Parameter("/", "shovel", "s", value | {"src-consumer-args": arguments})
    [spec] = find_shovels(Mock(parameters={"s": parameter}))
    host = MagicMock(commit=AsyncMock())
    host.metadata.state.queue.return_value.type = "stream"
    host.queues.clock.return_value = 0
    shovel = Shovel(host, spec)
    shovel.checkpoint = {}
    shovel.safe_prefetch = 1
    source = AsyncMock(spawn=Mock())
    asyncio.run(shovel.prepare_source(source))
    qos, consume = (call.args[0] for call in source.request.call_args_list)
    assert qos == m.BasicQos(0, spec.definition.src_prefetch_count)
    assert consume.arguments[OFFSET_ARGUMENT] == "next"


def subscribe(
    checkpoint: dict[str, Any],
    queue_type: str = "stream",
    queue: str = "a",
    start: str | None = None,
    is_local: bool = True,
) -> tuple[object, dict[str, Any]]:
    """Start a shovel from ``checkpoint``. Return the offset that it requests, and its new checkpoint."""
    value = {"src-uri": "amqp://", "src-queue": queue, "dest-uri": "amqp://", "dest-queue": "b"}
    arguments = {"src-consumer-args": {OFFSET_ARGUMENT: start} if start else {}}
    [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value | arguments)}))
    host = MagicMock(commit=AsyncMock())
    host.metadata.state.queue.return_value.type = queue_type
    host.queues.clock.return_value = 1_000_000
    shovel = Shovel(host, spec)
    shovel.checkpoint = checkpoint
    source = AsyncMock(spawn=Mock(), is_local=is_local)
    asyncio.run(shovel.prepare_source(source))
    return source.request.call_args.args[0].arguments.get(OFFSET_ARGUMENT), shovel.checkpoint


@pytest.mark.parametrize(("start", "since"), [("next", 1000), ("1m", 940)])
def test_a_relative_start_does_not_move_before_the_first_delivery(start: str, since: int) -> None:
    # The cluster's clock does not follow a step of the system clock.
    with patch("time.time", return_value=4600):
        offset, checkpoint = subscribe({}, start=start)
    assert offset == start
    offset, _ = subscribe(checkpoint, start=start)
    assert isinstance(offset, Timestamp)
    assert offset == since


@pytest.mark.parametrize(
    ("start", "offsets", "resumed_at"),
    [
        ("next", {"last": 7}, 8),
        ("last", {"last": 7}, 7),
        ("1m", {"1m": 3, "last": 7}, 3),
        ("1m", {"last": 7}, 8),
        ("next", {}, Timestamp(0)),
    ],
)
def test_the_start_at_a_remote_source_depends_on_no_clock(
    start: str, offsets: dict[str, int], resumed_at: int
) -> None:
    def peek(_source: object, arguments: dict[str, Any], _timeout_s: float) -> Mock | None:
        if (offset := offsets.get(arguments[OFFSET_ARGUMENT])) is None:
            return None
        field = encode_long_field(OFFSET_ARGUMENT, offset)
        return Mock(problem="", header=rewrite_header(b"\0\x3c" + bytes(12), {OFFSET_ARGUMENT: field}))

    with patch.object(Shovel, "_peek", side_effect=peek):
        _, checkpoint = subscribe({}, start=start, is_local=False)
    assert subscribe(checkpoint, start=start, is_local=False)[0] == resumed_at


def test_a_recreated_stream_is_read_from_its_start_after_a_queue_has_replaced_it() -> None:
    """The shovel itself declares that queue, if it reconnects while the stream is missing."""
    _, checkpoint = subscribe({})
    for _ in range(2):
        offset, checkpoint = subscribe(checkpoint, "quorum")
        assert offset is None
    assert subscribe(checkpoint)[0] == Timestamp(0)
    assert subscribe(checkpoint, queue="other")[0] == "next"


@pytest.mark.parametrize(("offsets", "is_gap"), [((5, 6), False), ((8, 9), True), ((5, 9), True)])
def test_skipped_offsets_are_reported(offsets: tuple[int, ...], is_gap: bool) -> None:
    value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
    [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
    shovel = Shovel(MagicMock(commit=AsyncMock()), spec)
    shovel.checkpoint = {"offset": 5}
    shovel._is_stream = True
    for offset in offsets:
        header = rewrite_header(
            b"\0\x3c" + bytes(12), {OFFSET_ARGUMENT: encode_long_field(OFFSET_ARGUMENT, offset)}
        )
        shovel.forwarder.on_delivery(Mock(problem="", header=b"", body=b"", stream_header=header))
    asyncio.run(shovel._save_progress(Mock()))
    assert ("3 from 5 to 9 were not delivered" in shovel.row.error) == is_gap
    assert bool(shovel.row.error) == is_gap


def build_delivery(offset: int, consumer_tag: str = "") -> Message:
    field = encode_long_field(OFFSET_ARGUMENT, offset)
    header = rewrite_header(b"\0\x3c" + bytes(12), {OFFSET_ARGUMENT: field})
    return Message(1, False, b"\0\0", header, b"same", consumer_tag=consumer_tag.encode())


def create_shovel() -> Shovel:
    value: dict[str, Any] = {
        "src-uri": "amqp://host",
        "src-queue": "a",
        "dest-uri": "amqp://",
        "dest-queue": "b",
    }
    value |= {"src-consumer-args": {OFFSET_ARGUMENT: "first"}}
    [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
    shovel = Shovel(MagicMock(commit=AsyncMock()), spec)
    shovel.checkpoint = {}
    return shovel


def connect(shovel: Shovel, written_at: dict[int, float], answers: int = 99) -> AsyncMock:
    """Connect to a RabbitMQ stream with these offsets, which stalls after it has served ``answers`` consumers."""
    source = AsyncMock(
        spawn=Mock(), send=Mock(), is_local=False, is_mqconsole=False, on_message=Mock(), starts=[]
    )

    async def request(method: Any, _reply_type: object) -> Mock:
        if isinstance(method, m.BasicConsume):
            start: Any = method.arguments[OFFSET_ARGUMENT]
            source.starts.append(start)
            if isinstance(start, Timestamp):
                offsets = [offset for offset, second in written_at.items() if second >= start]
            else:
                offsets = [offset for offset in written_at if start == "first" or offset >= start]
            if offsets and len(source.starts) <= answers:
                source.on_message(build_delivery(offsets[0], method.consumer_tag))
        return Mock(consumer_tag="tag")

    source.request.side_effect = request
    run(shovel.prepare_source(source))
    return source


def forward(shovel: Shovel, source: AsyncMock, offset: int) -> None:
    message = build_delivery(offset)
    message.stream_header = message.header
    message.is_done = True
    shovel.forwarder.on_delivery(message)
    with patch.object(shovel, "send_ack"):
        run(shovel._save_progress(source))


@pytest.mark.parametrize(
    ("written_at", "answers", "start"),
    [
        pytest.param({0: 90, 1: 90}, 99, 2, id="unchanged"),
        pytest.param({0: 90, 1: 110, 2: 110}, 99, 2, id="grown"),
        pytest.param({5: 110}, 99, 2, id="truncated"),
        pytest.param({0: 100, 1: 100}, 99, "first", id="recreated"),
        pytest.param({0: 100, 2: 100}, 99, "first", id="recreated with a tracking entry"),
        pytest.param({0: 100, 1: 100}, 1, "first", id="recreated and stalled"),
        pytest.param({0: 100, 1: 100}, 2, "first", id="recreated and stalled later"),
    ],
)
def test_only_a_verified_stream_is_resumed(written_at: dict[int, float], answers: int, start: object) -> None:
    shovel = create_shovel()
    connect(shovel, {})
    shovel.checkpoint |= {"offset": 2, "last": [1, crc32(b"same")], "read_before": 100}
    assert connect(shovel, written_at, answers).starts[-1] == start


@pytest.mark.parametrize("saved_at", [100.2, 5000], ids=["in the same second", "after a blocked destination"])
def test_a_stream_that_is_recreated_before_its_progress_is_saved_is_read_again(saved_at: float) -> None:
    shovel = create_shovel()
    with patch("time.time", return_value=100.1):
        source = connect(shovel, {0: 90})
    with patch("time.time", return_value=saved_at):
        shovel.on_source_polled()
        forward(shovel, source, 0)
    assert connect(shovel, {0: 100.5}).starts[-1] == "first"


def test_a_recreated_stream_is_detected_although_its_clock_lags() -> None:
    shovel = create_shovel()
    with patch("time.time", return_value=100.1):
        source = connect(shovel, {0: 90})
        shovel._has_position = True
        run(shovel._confirm_stream(source))
    with patch("time.time", return_value=5000):
        for _ in range(2):
            shovel.on_source_polled()
        forward(shovel, source, 0)
    assert connect(shovel, {0: 90}).starts[-1] == 1
    assert connect(shovel, {0: 5000 - MAX_CLOCK_LAG_S}).starts[-1] == "first"
