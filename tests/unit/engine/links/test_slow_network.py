"""A link must not time out while a message is arriving, because each reconnect costs a delivery attempt."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.links.frames import FRAME_MAX
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.links.client import REPLY_TIMEOUT_S, Client, LinkError

BODY = bytes(100_000)
METHOD = m.encode(m.BasicDeliver("tag", 1, False, "", "a"))
DELIVERY = b"".join(content_frames(1, METHOD, encode_header(BasicProperties(), len(BODY)), BODY, FRAME_MAX))


def wait_for_reply(monkeypatch: pytest.MonkeyPatch, earlier: bytes, stall_at: int | None = None) -> None:
    """Receive ``earlier`` and then the reply to a request, within about three times the reply timeout."""
    data = (earlier + method_frame(0, m.ConnectionOpenOk()))[:stall_at]
    sleep = asyncio.sleep

    async def run() -> None:
        reader = asyncio.StreamReader()
        step_bytes = len(earlier) // (6 * REPLY_TIMEOUT_S)
        offsets = iter(range(0, 2 * len(earlier), step_bytes))

        async def pass_time(delay_s: float) -> None:
            if delay_s:  # The client's clock advances by half a second.
                offset = next(offsets)
                reader.feed_data(data[offset : offset + step_bytes])
            await sleep(0)

        monkeypatch.setattr(asyncio, "sleep", pass_time)
        client = Client(reader, Mock(drain=AsyncMock()), AmqpUri.parse("amqp://east"))
        try:
            await client.request(m.ConnectionOpen("/"), m.ConnectionOpenOk, 0)
        finally:
            client.abort()

    asyncio.run(run())


def test_a_reply_can_wait_behind_a_slow_message(monkeypatch: pytest.MonkeyPatch) -> None:
    wait_for_reply(monkeypatch, DELIVERY)


@pytest.mark.parametrize(
    ("earlier", "stall_at"), [(HEARTBEAT * 1000, None), (DELIVERY, 1000)], ids=["heartbeats", "stalled"]
)
def test_a_reply_times_out_if_no_message_is_arriving(
    monkeypatch: pytest.MonkeyPatch, earlier: bytes, stall_at: int | None
) -> None:
    with pytest.raises(LinkError, match="did not reply within"):
        wait_for_reply(monkeypatch, earlier, stall_at)
