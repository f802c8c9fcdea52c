"""A command whose supervisor has lost a background task must not keep running."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from brokers.embedded.engine.processes import running_nodes
from tests.cluster.harness import free_base_port, free_port
from tests.cluster.stack import RunProcess
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.parametrize(
    ("command", "container", "function"),
    [
        ("run", "no", "child._wait_for_exit"),
        ("cluster run", "no", "archiver._follow_settings"),
        ("run", "yes", "app_control.JoinSecret.follow_file"),
        ("run", "yes", "stack._Stack.run_console_with_retries"),
    ],
)
def test_a_failed_task_ends_the_command(tmp_path: Path, command: str, container: str, function: str) -> None:
    code = (
        "from unittest.mock import patch\n"
        "from mqconsole.cli import main\n"
        f"with patch('brokers.embedded.supervisor.{function}', side_effect=RuntimeError('a bug')): main()"
    )
    home = tmp_path / "home"
    argv = (sys.executable, "-c", code, *command.split())
    run = RunProcess(home, free_base_port(1), free_port(), argv, MQ_NODES="1", MQ_CONTAINER=container)
    try:
        assert run.process.wait(WAIT_TIMEOUT_S) == 1
    finally:
        run.process.kill()
    assert "failed: RuntimeError('a bug')" in run.output_path.read_text().splitlines()[-1]
    assert not running_nodes(home)
