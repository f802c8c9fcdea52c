"""A shovel must not skip messages of a stream."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.dead_lettering import encode_long_field, rewrite_header
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT
from brokers.embedded.engine.links.shovel import Shovel, find_shovels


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
