from __future__ import annotations

import json
from pathlib import Path

import pytest

from brokers.embedded.supervisor.child import ProcessSpec
from brokers.embedded.supervisor.logs import LogFile


@pytest.fixture(autouse=True)
def _json(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_LOG_FORMAT", "JSON")


def test_json_lines_pass_through_and_text_lines_are_wrapped(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "node1.log", "node1")
    written = '{"time": "2026-01-01T00:00:00.000Z", "level": "INFO", "message": "a"}'
    log.feed(written.encode() + b"\nFatal Python error: \xff\n")
    log.write_line("started")
    log.close()
    first, second, third = log.path.read_text().splitlines()
    assert first == written
    assert json.loads(second)["message"] == "Fatal Python error: \ufffd"
    assert json.loads(third)["program"] == "node1"
    assert json.loads(third)["message"] == "started"
    assert list(log.tail)[-1] == "started"


def test_program_name_is_passed_in_environment() -> None:
    assert ProcessSpec("worker", ("true",)).environment()["MQ_PROGRAM"] == "worker"
