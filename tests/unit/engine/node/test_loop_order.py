"""The order of work within one turn of a node's main loop."""

from __future__ import annotations

import asyncio
import gc
import weakref
from pathlib import Path
from typing import cast

import pytest

from brokers.engine.core.amqp.consumer import Consumer
from brokers.engine.core.amqp.port import Delivery, Outcome
from brokers.engine.core.metadata.events import Reason
from brokers.engine.core.queue.entries import SETTLE
from tests.unit.engine.node.test_queue_rows import node_with_queues
from tests.unit.engine.session.test_session import FakeConsumer


def test_delivery_is_flushed_before_its_settlement_is_proposed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []

    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        settled = asyncio.Event()
        propose, flush = node.replication.propose, node.peers.flush

        def record_propose(group: int, payload: bytes) -> tuple[int, int] | None:
            if payload[0] == SETTLE:
                events.append("proposed")
                settled.set()
            return propose(group, payload)

        def record_flush() -> None:
            events.append("answered")
            flush()

        [info] = node.service.metadata.state.queues()
        link = node.queues.link(info)
        monkeypatch.setattr(link, "_identify", lambda consumer: b"")
        monkeypatch.setattr(link, "_admit", lambda consumer: True)
        monkeypatch.setattr(node.replication, "propose", record_propose)
        monkeypatch.setattr(node.peers, "flush", record_flush)
        holder = cast(Consumer, FakeConsumer(no_ack=True, handle=1))

        def on_reply(delivery: Delivery | None, ready: int) -> None:
            assert delivery is not None
            events.append("got")
            link.settle(holder, (delivery[0],), Outcome.ACK)

        link.get(holder, True, on_reply)
        await settled.wait()
        await node.stop()

    asyncio.run(run())
    assert events[events.index("got") :][:2] == ["got", "answered"]


def test_deleted_queue_leaves_no_reference_cycles(tmp_path: Path) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        [info] = node.service.metadata.state.queues()
        replica = node.queues.replicas[info.group]
        assert replica.leader is not None
        # as in a queue with message expiry
        replica.leader.dispatcher.check_expiry = replica.leader.limits._classify_expiry
        leader = weakref.ref(replica.leader)
        del replica
        gc.disable()
        try:
            node.queues.remove(info, Reason.DELETED)
            await asyncio.sleep(0)
            while node.queues.has_work:
                await asyncio.sleep(0)
            assert leader() is None
        finally:
            gc.enable()
        await node.stop()

    asyncio.run(run())
