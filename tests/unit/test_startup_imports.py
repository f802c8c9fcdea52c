"""The supervisor and the broker's processes do not import the console, which would cost seconds and memory."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from mqconsole import cli, paths
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

CONSOLE_PACKAGES = {"celery", "django", "kombu", "monitoring", "ninja"}
SLOW_MODULES = {
    "allauth",
    "brokers.adapters.rabbitmq.cluster",
    "brokers.embedded.http_api.resources",
    "brokers.features.backups.operations",
    "django.contrib.admin",
    "fsspec",
    "requests",
}
STANDALONE_COMMANDS = sorted(name for name, command in cli.SUBCOMMANDS.items() if not command.uses_django)


def test_the_supervisors_are_standalone_commands() -> None:
    assert {"run", "cluster"} <= set(STANDALONE_COMMANDS)


@pytest.mark.parametrize(
    "arguments",
    [
        *(f"-m mqconsole {name} --help" for name in STANDALONE_COMMANDS),
        "-m mqconsole cluster status",
        "manage.py run --help",
        "-m brokers.embedded.engine.node_main --help",
        "-m brokers.embedded.http_api --help",
    ],
)
def test_the_console_is_not_imported(tmp_path: Path, arguments: str) -> None:
    result = subprocess.run(
        [sys.executable, "-X", "importtime", *arguments.split()],
        cwd=paths.SOURCE_ROOT,
        env={"MQ_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert "Traceback" not in result.stderr
    packages = set(re.findall(r"^import time:.*\| +(\w+)", result.stderr, re.MULTILINE))
    assert "brokers" in packages
    assert packages & CONSOLE_PACKAGES == set()
    assert "pydantic" not in packages  # The HTTP API loads it with its first request.


def test_a_promotion_does_not_wait_for_the_console(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-v", "-m", "mqconsole", "standby", "promote"],
        cwd=paths.SOURCE_ROOT,
        env={"MQ_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert "there is no cluster" in result.stderr
    modules = set(re.findall(r"^import '([\w.]+)'", result.stderr, re.MULTILINE))
    assert "brokers.features.standby.operations.promotion" in modules
    assert modules & (CONSOLE_PACKAGES - {"django"} | SLOW_MODULES) == set()
