"""The number of log entries and snapshots that topology changes cause."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster import snapshots
from tests.unit import virtual_time
from tests.unit.engine.node.harness import declare, node_with_queues

pytestmark = pytest.mark.slow


def test_deleting_a_queue_appends_one_metadata_entry(tmp_path: Path) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        before = node.replication.multi.status(METADATA_GROUP).last
        reply: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        node.broker.topology.administer("/", m.QueueDelete("q0"), reply.set_result)
        assert await reply == m.QueueDeleteOk(1)
        assert node.replication.multi.status(METADATA_GROUP).last == before + 1
        await node.stop()

    virtual_time.run(run())


def test_metadata_snapshots_become_rarer_as_queues_are_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "METADATA_SNAPSHOT_ENTRIES", 4)

    async def run() -> None:
        node = await node_with_queues(tmp_path, 0)
        first_indexes = set()
        for number in range(80):
            await declare(node, f"q{number}")
            node.maintenance.snapshots.check(node.scheduler.now())
            first_indexes.add(node.replication.multi.status(METADATA_GROUP).first)
        assert 3 <= len(first_indexes) <= 8  # A fixed interval would give 20.
        await node.stop()

    virtual_time.run(run())
