"""The guide docs/replace-rabbitmq.md works as written."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.cluster.harness import free_base_port

pytestmark = pytest.mark.extended

DEFINITIONS = {
    "vhosts": [{"name": "shop"}],
    "users": [{"name": "shop", "password": "change-me", "tags": ["management"]}],
    "permissions": [{"user": "shop", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*"}],
    "queues": [{"vhost": "shop", "name": "orders", "durable": True}],
}


def code_lines(language: str, amqp_port: int) -> list[str]:
    """Return the lines of the guide's code blocks, with the default ports moved to ``amqp_port``."""
    page = (SOURCE_ROOT / "docs" / "replace-rabbitmq.md").read_text(encoding="utf-8")
    page = re.sub(r"\b(5672|15672|15692)\b", lambda port: str(int(port[0]) - 5672 + amqp_port), page)
    blocks = re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)
    return [line for block in blocks for line in textwrap.dedent(block).strip().splitlines()]


def test_the_guide_starts_a_broker_with_the_definitions(tmp_path: Path) -> None:
    port = free_base_port(1)
    (tmp_path / "rabbitmq.conf").write_text("\n".join(code_lines("ini", port)))
    (tmp_path / "definitions.json").write_text(json.dumps(DEFINITIONS))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MQ_")}
    environment |= {"MQ_HOME": str(tmp_path), "MQ_NODES": "1", "MQ_AMQP_LISTEN": "127.0.0.1"}

    def run(command: str) -> str:
        command = re.sub(r"^mqconsole", f"{sys.executable} -m mqconsole", command)
        command = re.sub(r"^curl", "curl --silent --fail --noproxy '*'", command)
        result = subprocess.run(
            ["sh", "-c", command],
            cwd=SOURCE_ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result
        return result.stdout

    try:
        *_, listing, queues, metrics = [run(command) for command in code_lines("sh", port)]
    finally:
        run("mqconsole cluster stop")
    assert "orders\tclassic\t0" in listing
    assert [queue["name"] for queue in json.loads(queues)] == ["orders"]
    assert "rabbitmq_queues 1" in metrics
