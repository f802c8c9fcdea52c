"""The diagnostics report omits secrets and message content, and survives failing parts."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from brokers.embedded.engine.json_log import JsonFormatter
from brokers.embedded.engine.safe_log import LineFormatter
from brokers.embedded.supervisor import report
from brokers.embedded.supervisor.logs import LogFile
from brokers.embedded.supervisor.redaction import redact
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with patch.dict(os.environ, {"MQ_HOME": str(tmp_path)}, clear=True):
        yield tmp_path


@pytest.mark.parametrize(
    "line",
    [
        "cannot reach amqp://app:planted@mq:5672/shop?password=planted",
        "connection 1 closed: closed by client: 541 invalid order planted",
        "s3://key:planted/planted@planted@bucket/path",
        "cannot reach amqp://app:planted planted@mq",
        "cut off at postgres://app:planted",
        "POST https://hooks.example.org/services/planted failed",
        "fatal error: ValueError(b'it\\'s planted')",
        "the client's value \"it's planted\" is invalid",
        "login of 'planted and cut off",
        "body [12 characters omitted]planted' is invalid",
        "duplicate key\\nDETAIL: Key (name)=(planted) exists",
        "fault: ValueError: cannot parse planted",
        "token mqc_planted0123456789abcdefghijkl refused",
    ],
)
def test_secrets_that_this_machine_does_not_know_are_masked(line: str) -> None:
    assert "planted" not in redact(line, ())


@pytest.mark.parametrize(
    "line",
    [
        "queue 'orders' in vhost '/' has no leader",
        "this node's log is older than the node's snapshot",
        "OSError(28, 'No space left on device')",
        "MQ_DEFAULT_PERMISSIONS_CONFIGURE is invalid; see amqp://mq-1:5672",
    ],
)
def test_diagnostic_text_is_retained(line: str) -> None:
    assert redact(line, ["de"]) == line


@pytest.mark.parametrize("log_format", ["line", "json"])
def test_logs_contain_no_exception_text_and_no_text_of_libraries(home: Path, log_format: str) -> None:
    os.environ["MQ_LOG_FORMAT"] = log_format
    line_formatter = LineFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    formatter = JsonFormatter("worker") if log_format == "json" else line_formatter
    with pytest.raises(ValueError, match="planted") as raised:
        raise ValueError("planted\nplanted")
    log = LogFile(home / "logs" / "worker.log", "worker")
    for name, text in (("brokers.tasks", "the task failed"), ("celery.worker", "the body was: planted")):
        error = (raised.type, raised.value, raised.tb)
        log.write_line("--- started as pid 1")
        log.feed(f"{formatter.format(logging.LogRecord(name, 40, '', 0, text, (), error))}\n".encode())
    log.feed(b'Traceback (most recent call last):\n  File "a.py", line 1, in b\nKeyError: planted\nplanted\n')
    log.close()
    text = report.build_report(home, WAIT_TIMEOUT_S).text
    assert "planted" not in text
    for retained in ("the task failed", "ERROR celery.worker", "ValueError", "a.py, line 1", "KeyError"):
        assert retained in text


def test_configured_secrets_are_masked_although_the_configuration_is_invalid(home: Path) -> None:
    (home / "key").write_text("planted-file\n")
    (home / "admin-password").write_text("planted-admin\n")
    (home / "rabbitmq.conf").write_text("default_pass = planted-conf\n")
    os.environ.update(
        MQ_NODES="three",
        MQ_BACKUP_KEY_FILE=str(home / "key"),
        MQ_OIDC_SECRET_FILE=str(home / "missing"),
        MQ_OLD_SECRET_KEYS="planted-old,planted-older",
        MQ_BACKUPS="s3://key:planted/s3 key@bucket",
        MQ_CONSOLE_URL="app:planted 'without?a=scheme@mq:80",
        DATABASE_URL="postgres://app:planted%2Ddb@db/mq",
        AWS_SECRET_ACCESS_KEY="planted-aws",
        RABBITMQ_ERLANG_COOKIE="planted-cookie",
    )
    (home / "logs").mkdir()
    (home / "logs" / "node1.log").write_text(
        "leak: planted-file planted-admin planted-conf planted-older planted-db planted-aws planted-cookie\n"
    )
    text, failures = report.build_report(home, WAIT_TIMEOUT_S)
    assert "planted" not in text
    assert "leak: ****" in text
    assert "error: MQ_OIDC_SECRET_FILE is" in text
    assert [failure.partition(":")[0] for failure in failures] == ["Members"]


def test_a_hung_part_is_recorded_and_a_long_one_is_truncated(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    monkeypatch.setattr(report, "check_configuration", lambda home, write: released.wait())
    assert "Configuration: timed out" in report.build_report(home, 0).failures
    released.set()
    monkeypatch.setattr(report, "_write_versions", lambda write: write("a " * report.MAX_PART_CHARS * 2))
    assert len(report.build_report(home, WAIT_TIMEOUT_S).text) < 2 * report.MAX_PART_CHARS


def test_masking_does_not_reveal_a_password_that_is_a_word_of_the_report(home: Path) -> None:
    os.environ["MQ_DEFAULT_PASSWORD"] = "mqconsole"
    assert "== Versions ==\nmqconsole " in report.build_report(home, 60).text


def test_report_masks_secrets_in_invalid_settings(home: Path) -> None:
    os.environ["MQ_OIDC_URL"] = "host/?key=canary"
    assert "canary" not in report.build_report(home, 60).text
    (home / "rabbitmq.conf").write_text("default_pass = ab$(canary)d")
    text = report.build_report(home, 60).text
    assert "is not set" in text
    assert "canary" not in text


@pytest.mark.parametrize("line", ["planted==", "planted=planted", "tlsplanted=1", "planted"])
def test_a_secret_on_its_own_line_in_rabbitmq_conf_is_masked(home: Path, line: str) -> None:
    (home / "rabbitmq.conf").write_text(f"{line}\n")
    text = report.build_report(home, WAIT_TIMEOUT_S).text
    assert "rabbitmq.conf:1" in text
    assert "planted" not in text
