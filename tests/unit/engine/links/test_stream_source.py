"""A shovel must not skip messages of a stream."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Timestamp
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
    shovel = Shovel(host, spec)
    shovel.checkpoint, shovel.safe_prefetch = {}, 1
    source = AsyncMock(spawn=Mock())
    asyncio.run(shovel.prepare_source(source))
    qos, consume = (call.args[0] for call in source.request.call_args_list)
    assert qos == m.BasicQos(0, spec.definition.src_prefetch_count)
    assert consume.arguments[OFFSET_ARGUMENT] == "next"


def subscribe(
    checkpoint: dict[str, Any], queue_type: str = "stream", queue: str = "a", start: str | None = None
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
    source = AsyncMock(spawn=Mock())
    asyncio.run(shovel.prepare_source(source))
    return source.request.call_args.args[0].arguments.get(OFFSET_ARGUMENT), shovel.checkpoint


@pytest.mark.parametrize(("start", "since"), [("next", 1000), ("last", 1000), ("1m", 940)])
def test_a_relative_start_does_not_move_before_the_first_delivery(start: str, since: int) -> None:
    # The cluster's clock does not follow a step of the system clock.
    with patch("time.time", return_value=4600):
        offset, checkpoint = subscribe({}, start=start)
    assert offset == start
    offset, _ = subscribe(checkpoint, start=start)
    assert isinstance(offset, Timestamp)
    assert offset == since


def test_a_recreated_stream_is_read_from_its_start_after_a_queue_has_replaced_it() -> None:
    """The shovel itself declares that queue, if it reconnects while the stream is missing."""
    _, checkpoint = subscribe({})
    for _ in range(2):
        offset, checkpoint = subscribe(checkpoint, "quorum")
        assert offset is None
    assert subscribe(checkpoint)[0] == Timestamp(0)
    assert subscribe(checkpoint, queue="other")[0] == "next"
