"""The procedure in docs/guides/disk-damage.md, on a single node without a console."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pika
import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.management.commands.cluster import EXIT_DATA_LOSS
from tests.cluster.harness import free_base_port
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

BODIES = [f"order-{number:03}".encode() for number in range(20)]
DAMAGED = BODIES[7]


def flip_bit(home: Path, marker: bytes) -> None:
    (path,) = (path for path in home.glob("cluster/node1/log/*.log") if marker in path.read_bytes())
    with path.open("r+b") as file:
        file.seek(file.read().index(marker))
        file.write(bytes([marker[0] ^ 1]))


def test_loss_is_reported_and_all_other_messages_are_salvaged(tmp_path: Path) -> None:
    port = free_base_port(1)
    address = pika.ConnectionParameters("127.0.0.1", port)

    def cluster(*arguments: str) -> tuple[int, str]:
        result = subprocess.run(
            [sys.executable, "-m", "mqconsole", "cluster", *arguments],
            cwd=PROJECT_ROOT,
            env={**os.environ, "MQ_HOME": str(tmp_path), "MQ_NODES": "1", "MQ_AMQP_PORT": str(port)},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        return result.returncode, result.stdout + result.stderr

    try:
        assert cluster("start")[0] == 0
        with pika.BlockingConnection(address) as connection:
            channel = connection.channel()
            channel.queue_declare("orders", durable=True)
            channel.confirm_delivery()
            for body in BODIES:
                channel.basic_publish("", "orders", body, pika.BasicProperties(delivery_mode=2))
        cluster("stop")
        flip_bit(tmp_path, DAMAGED)
        assert cluster("start")[0] == 0
        assert cluster("scan") == (0, "Started the disk scan of node1.\n")

        until(
            lambda: "data loss on node1" in cluster("health", "ready")[1], "the health check reports the loss"
        )
        status, output = cluster("health", "ready")
        assert status == 1, output
        assert "orders" in output, output
        assert cluster("health", "serving")[0] == 0
        assert cluster("status")[0] == EXIT_DATA_LOSS

        assert "Nothing was changed" in cluster("salvage", "orders")[1]
        status, output = cluster("salvage", "orders", "--yes")
        assert status == 0, output
        assert "Salvaged 19 messages and lost" in output, output
        until(lambda: cluster("health", "ready")[0] == 0, "the health check passes")
        with pika.BlockingConnection(address) as connection:
            channel = connection.channel()
            bodies = list(iter(lambda: channel.basic_get("orders", auto_ack=True)[2], None))
        assert bodies == [body for body in BODIES if body != DAMAGED]
    finally:
        cluster("stop")
