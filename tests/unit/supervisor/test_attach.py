"""A console without nodes stores the cluster's configuration in its own home."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from brokers.embedded.engine.config import NodeConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import to_builtins
from brokers.embedded.supervisor import attach


def test_attached_home_can_be_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = (NodeConfig.from_amqp_port(5672, 1, "node1", "10.0.0.1", "certificate"),)
    answer = api.Attachment(
        is_current=True,
        cluster_id="id",
        name="mqconsole",
        next_id=2,
        nodes=nodes,
        certificates=["certificate"],
        key="ab" * 32,
        password="cd" * 32,
    )
    client = MagicMock()
    client.for_applicant().send = lambda command: command.parse_result(to_builtins(answer))
    monkeypatch.setenv("MQ_PEERS", "10.0.0.1,10.0.0.2,10.0.0.3")
    monkeypatch.setattr(attach, "join_secret", MagicMock())
    monkeypatch.setattr(attach, "ControlClient", client)

    config = attach.attach(tmp_path)

    assert config.nodes == nodes
    assert config.pinned == ("certificate",)
    assert config.secret().hex() == answer.key
    assert attach.is_attached(tmp_path)
