"""Nodes delete the copies of the console's database that earlier releases stored."""

from __future__ import annotations

import json
from hashlib import sha256
from pathlib import Path

from brokers.engine.config import ClusterConfig
from brokers.engine.files import write_atomically
from brokers.engine.node.console_host import remove_legacy_copies


def test_copies_are_deleted_and_their_machine_is_remembered(tmp_path: Path) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="10.0.0.1")
    header = json.dumps({"machine": sha256(config.nodes[0].certificate.encode()).hexdigest()})
    for name in ("node1/console", "node1/.console.17.tmp", "removed-node/console"):
        write_atomically(tmp_path / "cluster" / name, f"{header}\nCANARY".encode())
    for _start in range(2):
        assert remove_legacy_copies(config, "node1") == "10.0.0.1"
    assert not any(b"CANARY" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
