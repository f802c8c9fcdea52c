"""A link that is evicted to free memory must not use up the delivery attempts of its source's messages."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.links import link
from brokers.embedded.engine.links.client import Client, LinkError
from brokers.embedded.engine.links.shovel import Shovel, find_shovels

DELIVERY_LIMIT = 20


class EvictedShovel(Shovel):
    """Receives two redeliveries on each connection, and is then evicted."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, evicted: str) -> None:
        self.now, self.attempts, self.forwards, self.evicted = 0.0, 0, False, evicted
        monkeypatch.setattr(link, "time", Mock(monotonic=lambda: self.now, time=float))
        value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
        [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
        host = MagicMock(memory=ResourceAccount())
        host.find_holder.return_value = host.local.boot
        host.connect = AsyncMock(side_effect=self._open)
        super().__init__(host, spec)
        self.destination = Mock(can_publish=False, blocked_reason="")

    def _open(self, uri: AmqpUri, *_: Any) -> Client:
        self.owner = self.host.memory.create_owner("/", "link")
        return Client(asyncio.StreamReader(), Mock(), uri, self.owner)

    def transform(self, message: Any) -> bool:
        return not self.forwards

    async def prepare_source(self, source: Client) -> str:
        self.attempts += 1
        for tag in (1, 2):
            source.on_message(Mock(tag=tag, header=b"", body=b"", problem="", is_redelivered=True))
        self.forwarder.take_done()
        self.pump()
        (self._memory if self.evicted == "link" else self.owner).evict()
        self.forwarder._waiting.clear()  # The test has no destination that could accept a probe.
        return "a"

    async def wait_until(self, condition: Any) -> None:
        while not condition():
            self.now += max(1.0, self.now / 100)

    def reconnect(self) -> None:
        with pytest.raises(LinkError, match="share of this node's memory"):
            asyncio.run(self._consume_from(self.spec.source_uris[0]))


@pytest.mark.parametrize("evicted", ["link", "connection"])
def test_repeated_evictions_take_days_to_reach_the_delivery_limit(
    monkeypatch: pytest.MonkeyPatch, evicted: str
) -> None:
    shovel = EvictedShovel(monkeypatch, evicted)
    while shovel.attempts <= DELIVERY_LIMIT:
        shovel.reconnect()
    assert shovel.now > 7 * 86_400
    assert shovel.safe_prefetch == 1


def test_progress_resets_the_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    shovel = EvictedShovel(monkeypatch, "link")
    for _ in range(5):
        shovel.reconnect()
    shovel.forwards = True
    shovel.reconnect()
    evicted_at = shovel.now
    shovel.reconnect()
    assert shovel.now - evicted_at == link.MIN_EVICTION_DELAY_S
