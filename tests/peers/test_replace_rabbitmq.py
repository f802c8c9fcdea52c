"""The guide docs/getting-started/replace-rabbitmq.md migrates a live RabbitMQ as written."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any, Final

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers import adapters
from brokers.adapters.interfaces.administration import PermissionRow
from mqconsole.paths import SOURCE_ROOT
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import free_base_port
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

BODIES: Final = [f"order {number}".encode() for number in range(200)]


class Guide:
    """Runs the guide's commands on a terminal whose user confirms every step."""

    def __init__(self, home: Path, rabbit: RabbitCluster) -> None:
        self.port = free_base_port(1)
        page = (SOURCE_ROOT / "docs/getting-started/replace-rabbitmq.md").read_text(encoding="utf-8")
        page = page.replace("http://admin@rabbit:15672", rabbit.urls[0].replace("//", "//guest@"))
        page = page.replace("10.0.0.0/8", "127.0.0.0/8")
        self._page = re.sub(
            r"\b(5672|15672|15692)\b", lambda port: str(int(port[0]) - 5672 + self.port), page
        )
        self.unused = set(self.lines("sh"))
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("MQ_")}
        self._environment |= {"MQ_HOME": str(home), "MQ_NODES": "1", "MQ_AMQP_LISTEN": "127.0.0.1"}
        self._environment |= {"MQ_ADOPT_PASSWORD": "guest"}

    def lines(self, language: str) -> list[str]:
        blocks = re.findall(rf"```{language}\n(.*?)```", self._page, re.DOTALL)
        return [line for block in blocks for line in textwrap.dedent(block).strip().splitlines()]

    def find(self, pattern: str) -> str:
        [line] = (line for line in self.lines("sh") if re.search(pattern, line))
        self.unused.discard(line)
        return line

    def export(self) -> None:
        name, value = self.find("^export").removeprefix("export ").split("=")
        self._environment[name] = value

    def start(self, command: str) -> subprocess.Popen[str]:
        command = re.sub(r"^mqconsole", f"{sys.executable} -m mqconsole", command)
        command = re.sub(r"^curl", "curl --silent --fail --noproxy '*'", command)
        # The shell holds both ends, so that the typed answers stay readable.
        keyboard, terminal = os.openpty()
        os.write(keyboard, b"y\n" * 10)
        try:
            return subprocess.Popen(
                ["sh", "-c", f"exec {command}"],
                cwd=SOURCE_ROOT,
                env=self._environment,
                stdin=terminal,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                pass_fds=(keyboard,),
            )
        finally:
            os.close(keyboard)
            os.close(terminal)

    def run(self, command: str) -> str:
        with self.start(command) as process:
            try:
                output = process.communicate(timeout=WAIT_TIMEOUT_S)[0]
            finally:
                process.kill()
        print(f"$ {command}\n{output}")
        assert process.returncode == 0
        return output


def open_channel(port: int) -> BlockingChannel:
    credentials = pika.PlainCredentials("shop", "change-me")
    parameters = pika.ConnectionParameters("127.0.0.1", port, "shop", credentials, heartbeat=0)
    return pika.BlockingConnection(parameters).channel()


def test_the_guide_migrates_a_live_rabbitmq(
    tmp_path: Path, empty_rabbit: RabbitCluster, settings: Any
) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    source = adapters.connect(
        adapters.RABBITMQ, {"urls": empty_rabbit.urls, "user": "guest", "password": "guest"}
    )
    source.content().import_definitions(
        {
            "vhosts": [{"name": "shop"}],
            "users": [{"name": "shop", "password": "change-me", "tags": ["management"]}],
        }
    )
    for user in ("shop", "guest"):
        source.administration().set_permission(PermissionRow(".*", ".*", ".*", user=user, vhost="shop"))
    source.administration().delete_vhost("/")  # Each virtual host takes an idle period.
    publisher = open_channel(empty_rabbit.ports[0])
    publisher.confirm_delivery()
    publisher.queue_declare("orders", durable=True)
    publisher.queue_bind("orders", "amq.topic", "order.*")
    for body in BODIES:
        publisher.basic_publish("amq.topic", "order.new", body)
    guide = Guide(tmp_path, empty_rabbit)
    migrate = guide.find(r"adopt \S+$")

    assert "Blocks the migration: nothing" in guide.run(guide.find("--check"))
    (tmp_path / "rabbitmq.conf").write_text("\n".join(guide.lines("ini")))
    guide.export()
    guide.run(guide.find("config check"))
    try:
        guide.run(guide.find("cluster start"))
        with guide.start(migrate) as process:
            is_waiting = any("still connected" in line for line in process.stdout or ())
            process.kill()
        assert is_waiting
        assert "RabbitMQ 127.0.0.1 now serves" in guide.run(guide.find("--roll-back"))
        publisher.connection.close()
        assert "shop: migrated" in guide.run(migrate)
        assert "You can shut RabbitMQ down" in guide.run(guide.find("--finish"))
        guide.run(guide.find("diagnostics"))
        assert f"orders\tclassic\t{len(BODIES)}" in guide.run(guide.find("list_queues"))
        assert [queue["name"] for queue in json.loads(guide.run(guide.find("api/queues")))] == ["orders"]
        assert "rabbitmq_queues 1" in guide.run(guide.find("/metrics"))
        consumer = open_channel(guide.port)
        deliveries = [consumer.basic_get("orders", auto_ack=True) for _body in BODIES]
        consumer.connection.close()
    finally:
        guide.run("mqconsole cluster stop")
    assert [(method.exchange, method.routing_key, body) for method, _properties, body in deliveries] == [
        ("amq.topic", "order.new", body) for body in BODIES
    ]
    assert not guide.unused
