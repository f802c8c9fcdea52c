"""A link backs off while its source connections fail before it has forwarded a message."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.links import link
from brokers.embedded.engine.links.client import Client, LinkError
from brokers.embedded.engine.links.shovel import Shovel, find_shovels
from tests.unit.engine.links.test_slow_network import DELIVERY

DELIVERY_LIMIT = 20
ALARM_S = 3600


class EvictedShovel(Shovel):
    """Receives two redeliveries on each connection, and is then evicted."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
        self.now = 0.0
        self.attempts = 0
        self.forwards = False
        self.fault = fault
        monkeypatch.setattr(link, "time", Mock(monotonic=lambda: self.now, time=float))
        value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
        [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
        host = MagicMock(memory=ResourceAccount(), has_memory_alarm=False, commit=AsyncMock())
        host.find_holder.return_value = host.local.boot
        host.connect = AsyncMock(side_effect=self._open)
        super().__init__(host, spec)
        self.mock_host = host
        self.checkpoint = {}
        self.destination = Mock(can_publish=False, blocked_reason="", unsent=[])

    def _open(self, uri: AmqpUri, *_: Any, **options: object) -> Client:
        self.owner = self.host.memory.create_owner("/", "link")
        return Client(asyncio.StreamReader(), Mock(drain=AsyncMock()), uri, self.owner)

    def transform(self, message: Any) -> bool:
        return not self.forwards

    async def prepare_source(self, source: Client) -> str:
        self.attempts += 1
        self._subscribed_at = self.now
        for tag in (1, 2):
            source.on_message(Mock(tag=tag, header=b"", body=b"", problem="", is_redelivered=True))
        self.forwarder.take_done()
        self.pump()
        (self._memory if self.fault == "link" else self.owner).evict()
        self.forwarder._waiting.clear()  # The test has no destination that could accept a probe.
        return "a"

    async def wait_until(self, condition: Any) -> None:
        while not condition():
            self.now += max(1.0, self.now / 100)
            if self.now >= ALARM_S:
                self.mock_host.has_memory_alarm = False

    def reconnect(self) -> None:
        with pytest.raises(LinkError, match="share of this node's memory"):
            asyncio.run(self._consume_from(self.spec.source_uris[0]))


@pytest.mark.parametrize("evicted", ["link", "connection"])
def test_repeated_evictions_back_off(monkeypatch: pytest.MonkeyPatch, evicted: str) -> None:
    shovel = EvictedShovel(monkeypatch, evicted)
    while shovel.attempts <= DELIVERY_LIMIT:
        shovel.reconnect()
    assert 10 < shovel.now / link.MAX_RESUBSCRIBE_DELAY_S < DELIVERY_LIMIT
    assert shovel.safe_prefetch == 1


def test_progress_resets_the_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    shovel = EvictedShovel(monkeypatch, "link")
    for _ in range(5):
        shovel.reconnect()
    shovel.forwards = True
    shovel.reconnect()
    evicted_at = shovel.now
    shovel.reconnect()
    assert shovel.now == evicted_at


@pytest.mark.parametrize("is_local", [True, False])
def test_only_a_link_with_a_local_destination_waits_for_the_end_of_an_alarm(
    monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    shovel = EvictedShovel(monkeypatch, "link")
    shovel.destination = Mock(can_publish=False, blocked_reason="", is_local=is_local)
    shovel.mock_host.has_memory_alarm = True
    shovel.reconnect()
    shovel.update_status()
    assert ("memory alarm" in shovel.row.error) == is_local
    shovel.reconnect()
    assert shovel.now == pytest.approx(ALARM_S if is_local else link.MIN_RESUBSCRIBE_DELAY_S, rel=0.02)


class InterruptedShovel(EvictedShovel):
    """Loses each source connection within the first message, until the delivery limit is reached."""

    async def prepare_source(self, source: Client) -> str:
        self.attempts += 1
        self.last_error = self.row.error
        self.is_stopping = self.attempts > DELIVERY_LIMIT
        request = source.request
        refusal = [None, LinkError("no leader")] if self.fault in ("refused", "lost reply") else None
        if self.fault == "refused":
            with pytest.raises(LinkError):
                source._on_method(0, m.ConnectionClose())
        source.request = AsyncMock(side_effect=refusal)  # type: ignore[method-assign]
        await self.consume(source, "a", 1, {})
        if self.fault == "late reset":
            self.now += 20
        if self.fault == "silence without heartbeats":
            await request(m.BasicQos(), m.BasicQosOk)
        if self.fault == "silence":
            source._heartbeat_s = 1
            await source.wait_for_failure()
        if self.fault != "reset before the first byte":
            await source._handle_input(DELIVERY[:1000])
        source.abort("connection reset")
        return "a"


@pytest.mark.parametrize(
    "fault",
    [
        "lost reply",
        "reset",
        "reset before the first byte",
        "late reset",
        "silence",
        "silence without heartbeats",
    ],
)
def test_interrupted_messages_back_off_and_stop_before_the_delivery_limit(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    monkeypatch.setattr(link, "current_lane", Mock())
    shovel = InterruptedShovel(monkeypatch, fault)
    asyncio.run(shovel._serve_end("source", shovel.spec.source_uris, shovel._consume_from))
    assert shovel.attempts == 2
    assert "may have dropped messages" in shovel.last_error
    assert "delivery limit; restart the link" in shovel._errors["source"]
    for revision, attempts in ((shovel.spec.parameter.revision, 0), (99, 2)):  # A failover, and a restart.
        successor = InterruptedShovel(monkeypatch, fault)
        successor.checkpoint = shovel.checkpoint
        successor.spec = replace(shovel.spec, parameter=replace(shovel.spec.parameter, revision=revision))
        asyncio.run(successor._serve_end("source", shovel.spec.source_uris, successor._consume_from))
        assert successor.attempts == attempts
        assert "delivery limit; restart the link" in successor._errors["source"]


@pytest.mark.parametrize("end", ["idle stop", "crash", "held delivery", "late delivery", "failed close"])
def test_the_next_run_reports_any_end_that_can_requeue_a_message(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    shovel = EvictedShovel(monkeypatch, end)
    shovel.destination = None
    source = shovel.source = AsyncMock(is_mqconsole=False, may_read=Mock())
    asyncio.run(shovel.consume(source, "a", 1, {}))
    if end == "failed close":
        source.close.side_effect = LinkError("connection reset")
    if end.endswith("delivery"):
        shovel.is_stopping = end == "late delivery"
        shovel._on_message(Mock(tag=1, header=b"", body=b"", problem="", is_redelivered=False))
    if end != "crash":
        asyncio.run(shovel.stop(is_deleted=False))

    successor = EvictedShovel(monkeypatch, end)
    successor.spec = replace(shovel.spec, parameter=replace(shovel.spec.parameter, is_paused=True))
    successor.checkpoint = shovel.mock_host.commit.call_args.args[0].checkpoint
    successor.start()
    assert ("may have dropped messages" in successor.row.error) == (end != "idle stop")


def test_a_failed_subscription_is_retried_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    monkeypatch.setattr(link, "current_lane", Mock())
    shovel = InterruptedShovel(monkeypatch, "refused")
    asyncio.run(shovel._serve_end("source", shovel.spec.source_uris, shovel._consume_from))
    assert 5 < shovel.now / link.MAX_RESUBSCRIBE_DELAY_S < shovel.attempts < DELIVERY_LIMIT
    assert "delivery limit; restart the link" in shovel._errors["source"]
    assert shovel.safe_prefetch == 1
    assert "; the link retries within 300 s" in shovel.last_error


def test_an_idle_link_reconnects_without_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    shovel = EvictedShovel(monkeypatch, "idle")
    source = AsyncMock(is_mqconsole=False)
    asyncio.run(shovel.consume(source, "a", 1, {}))
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=[None, LinkError("closed")]))
    with pytest.raises(LinkError):
        asyncio.run(shovel._watch_backlog(source, "a"))
    shovel._back_off(0)
    assert shovel._failed_deliveries == 0


class UnsubscribedShovel(EvictedShovel):
    """Has no consumer when its source falls silent, like a federated queue without demand."""

    async def prepare_source(self, source: Client) -> str:
        source._heartbeat_s = 1
        await source.wait_for_failure()


def test_an_outage_without_a_consumer_causes_no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    shovel = UnsubscribedShovel(monkeypatch, "silence")
    for _ in range(3):
        with pytest.raises(LinkError, match="missed heartbeats"):
            asyncio.run(shovel._consume_from(shovel.spec.source_uris[0]))
    assert shovel.now == 0


class FlappingShovel(EvictedShovel):
    """Forwards a message on each connection, which is then closed within the next message."""

    async def prepare_source(self, source: Client) -> str:
        source.request = AsyncMock()  # type: ignore[method-assign]
        await self.consume(source, "a", 1, {})
        self._delivered = 1
        await source._handle_input(DELIVERY[:1000])
        source.abort("the broker closed the connection")
        return "a"


def test_a_link_that_makes_progress_between_closed_connections_does_not_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shovel = FlappingShovel(monkeypatch, "closed")
    for _ in range(5):
        with pytest.raises(LinkError, match="closed"):
            asyncio.run(shovel._consume_from(shovel.spec.source_uris[0]))
    assert shovel.now == 0
