"""The command that measures both brokers works. Its complete run is a benchmark, whose counts vary."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.applications.__main__ import main
from tests.bench.rabbitmq import REFERENCE
from tests.cluster.machines import require_namespaces
from tests.peers.clients import require_rabbitmq

pytestmark = pytest.mark.slow


def test_command_compares_both_brokers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    require_namespaces()
    require_rabbitmq(REFERENCE)
    assert main(["--out", str(tmp_path), "--events", "pause-1s", "--applications", "pika"]) == 0
    assert "| RabbitMQ |" in capsys.readouterr().out
