"""Client sockets on a node."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues


@pytest.mark.parametrize("blocked", [False, True])
def test_tick_handles_a_client_whose_socket_has_just_closed(tmp_path: Path, blocked: bool) -> None:
    """With TLS, the transport learns of the close only in a later iteration of the event loop."""

    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        _, writer = await asyncio.open_connection("127.0.0.1", node.local.me.amqp)
        while not node.sockets.by_connection:
            await asyncio.sleep(0)
        [client] = node.sockets.by_connection.values()
        connection = client.connection
        transport = client._transport
        connection.is_blocked = blocked
        node.broker.flow.alarm = "low on disk"
        client._transport = cast(
            Any, SimpleNamespace(get_extra_info=lambda name: None, get_write_buffer_size=lambda: 100)
        )
        client.tick()
        assert connection.is_closed is blocked
        client._transport = transport
        writer.close()
        await node.stop()

    virtual_time.run(run())
