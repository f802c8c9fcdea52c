"""Compares the output and the exit codes of ``mqconsole ctl`` with those of RabbitMQ's tools."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pika
import pytest

from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.ctl.runner import FIRST_NODE, Ctl, Result
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

SETUP = (
    "add_vhost ctl",
    "add_user ctl secret",
    "set_permissions -p ctl ctl '.*' '.*' '.*'",
)
COMMANDS = (
    "-q ping",
    "check_running",
    "add_user ctl again",
    "set_user_tags ctl monitoring management",
    "set_user_tags ctl-missing monitoring",
    "set_permissions -p ctl-missing ctl a b c",
    "list_user_permissions ctl",
    """set_policy -p ctl limit ^orders '{"max-length":5}' --apply-to queues --priority 2""",
    "list_policies -p ctl",
    "list_queues -p ctl name messages durable type arguments",
    "list_queues -p ctl name arguments --formatter json",
    "-s list_exchanges -p ctl name type durable",
    "list_bindings -p ctl --no-table-headers",
    "purge_queue -p ctl missing",
    "delete_queue -p ctl orders",
    "delete_vhost ctl",
    "delete_vhost ctl",
    "delete_user ctl",
)


def normalize(result: Result, node: str) -> tuple[int, list[str], str]:
    """Remove the node name, and sort the lines, because the order of rows is unspecified."""
    lines = result.stdout.replace(node, "NODE").splitlines()
    return result.code, sorted(line for line in lines if not line.startswith("amq.rabbitmq.")), result.stderr


def compare(tools: Path, rabbit_node: str, rabbit_port: int, nodes: Cluster) -> None:
    ctl = Ctl(nodes.config.home)

    def check(line: str) -> None:
        tool = "rabbitmq-diagnostics" if line.startswith("check_") else "rabbitmqctl"
        real = subprocess.run(
            [tools / tool, *shlex.split(line)],
            input="",
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        expected = normalize(Result(real.returncode, real.stdout, real.stderr), rabbit_node)
        assert normalize(ctl.run(line, tool), FIRST_NODE) == expected, line

    for line in SETUP:
        check(line)
    for port in (rabbit_port, nodes.node("node1").amqp):
        with pika.BlockingConnection(
            pika.URLParameters(f"amqp://ctl:secret@127.0.0.1:{port}/ctl")
        ) as connection:
            channel = connection.channel()
            channel.queue_declare(
                "orders", durable=True, arguments={"x-queue-type": "quorum", "x-overflow": "drop-head"}
            )
            channel.queue_bind("orders", "amq.topic", "order.*")
    for line in COMMANDS:
        check(line)


def test_output_matches_rabbitmq(rabbit: RabbitCluster, nodes: Cluster, tmp_path: Path) -> None:
    compare(rabbit.commands(tmp_path / "bin"), rabbit.node(0), rabbit.ports[0], nodes)
