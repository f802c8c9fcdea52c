"""A shovel must not skip messages of a stream."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from brokers.embedded.engine.core.amqp import methods as m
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
