"""How a node classifies its log at startup."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node_process import Node
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION
from tests.cluster.harness import free_base_port
from tests.timeouts import WAIT_TIMEOUT_S


def test_new_log_is_not_mistaken_for_a_lost_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This must hold even if the first records are synced immediately."""
    snapshot = Replication.snapshot

    def snapshot_and_wait_for_sync(
        self: Replication, group: int, index: int, state: bytes, keep_from: int
    ) -> None:
        snapshot(self, group, index, state, keep_from)
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while self._sync_marker.read(self._me)[1] == ZERO_POSITION:
            assert time.monotonic() < deadline
            time.sleep(0.001)

    monkeypatch.setattr(Replication, "snapshot", snapshot_and_wait_for_sync)

    async def run() -> None:
        config = ClusterConfig.ensure(tmp_path, 3, free_base_port(3))
        node = Node(config, config.nodes[0], asyncio.get_running_loop())
        incomplete = node.replication.is_incomplete
        await asyncio.to_thread(node.replication.log.close)
        node.base.sync_marker.close()
        assert not incomplete

    asyncio.run(run())
