"""``cluster recover`` reports what a recovery would delete."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.api import Command, Survivor
from brokers.embedded.supervisor.forced_recovery import ForcedRecovery


def test_report_counts_the_queues_that_the_damaged_topology_does_not_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    responses = {
        "ping": {"node": "node1", "version": "1", "build": "compiled"},
        "verify_log": [[0, 0], [1, 1000], [2, 2000], [3, 0]],
        "survivors": {
            "boot": "1",
            "current": True,
            "connected": [],
            "damaged_records": 1,
            "nodes": {"node1": 1},
            "queues": [[1, "/", "orders"]],
            "survivors": [Survivor(group, 1, 1, 10, 1, (1,), group == 0, 0) for group in range(4)],
        },
    }

    async def call(self: ForcedRecovery, node: str, command: Command[Any]) -> Any:
        return command.parse_result(responses[command.method])

    monkeypatch.setattr(ForcedRecovery, "_call", call)
    lines: list[str] = []
    asyncio.run(ForcedRecovery(ClusterConfig.ensure(tmp_path, 1), [], lines.append).run(confirmed=False))
    assert "not in that topology: 1." in "".join(lines)
