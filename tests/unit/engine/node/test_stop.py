"""A stopped node does no further work."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.node_process import Node
from tests.cluster.harness import free_base_port


def test_no_task_or_turn_runs_after_stop(tmp_path: Path) -> None:
    async def run() -> None:
        config = ClusterConfig.ensure(tmp_path, 1, free_base_port(1))
        node = Node(config, config.nodes[0], asyncio.get_running_loop())
        await node.start()
        await node.stop()
        with patch.object(node.queues, "flush_proxies") as flush_proxies:
            node.scheduler.wake()
            await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        flush_proxies.assert_not_called()

    asyncio.run(run())
