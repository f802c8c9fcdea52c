"""Structured logs and request ID propagation."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterator
from io import StringIO
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.embedded.engine.safe_log import LineFormatter
from brokers.models import Cluster
from brokers.system import trace_context
from mqconsole.audit.models import Event
from mqconsole.telemetry.logs import JsonFormatter
from tests.console.fakes.cluster import FakeCluster

logger = logging.getLogger("tests.logs")


class CapturedLog:
    """Captured log output, line by line."""

    def __init__(self, stream: StringIO) -> None:
        self._stream = stream

    @property
    def all(self) -> list[str]:
        return self._stream.getvalue().splitlines()

    @property
    def objects(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.all]


@pytest.fixture
def capture_log() -> Iterator[Callable[[logging.Formatter], CapturedLog]]:
    """Return a function that starts capturing log output with the given formatter."""
    stream = StringIO()
    handler = logging.StreamHandler(stream)

    def log(formatter: logging.Formatter) -> CapturedLog:
        handler.setFormatter(formatter)
        logging.getLogger().addHandler(handler)
        return CapturedLog(stream)

    yield log
    logging.getLogger().removeHandler(handler)


def test_json_log_has_one_object_per_line(
    capture_log: Callable[[logging.Formatter], CapturedLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_PROGRAM", "worker")
    lines = capture_log(JsonFormatter())
    hostile = 'queue\n{"level": "CRITICAL"}\r\x1b[31m"'
    logger.warning("%s is gone", hostile, extra={"vhost": "/", "thing": object()})
    try:
        raise ValueError(hostile)
    except ValueError:
        logger.exception("it failed")
    first, second = lines.objects
    assert first["message"] == f"{hostile} is gone"
    assert first["level"] == "WARNING"
    assert first["logger"] == "tests.logs"
    assert first["program"] == "worker"
    assert first["vhost"] == "/"
    assert "thing" not in first
    assert "request" not in first
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", first["time"])
    assert second["exception"].startswith("Traceback")
    assert "ValueError" in second["exception"]
    assert lines.all[0].startswith('{"time": ')  # the supervisor recognizes JSON lines by this prefix


def test_log_includes_request_and_operation_ids(
    capture_log: Callable[[logging.Formatter], CapturedLog],
) -> None:
    lines = capture_log(JsonFormatter())
    token = trace_context.request_id.set("abc-123-def")
    with trace_context.operation_span(7, "failover", "local"):
        logger.warning("within")
    logger.warning("after")
    trace_context.request_id.reset(token)
    within, after = lines.objects
    assert within["request"] == "abc-123-def"
    assert within["operation"] == 7
    assert "operation" not in after


def test_text_log_lines_cannot_be_forged(capture_log: Callable[[logging.Formatter], CapturedLog]) -> None:
    lines = capture_log(LineFormatter("{levelname}: {message}", style="{"))
    logger.warning("a\r\nCRITICAL: \x1b[31mb\tc")
    assert lines.all == ["WARNING: a\\r\\nCRITICAL: \\x1b[31mb\\tc"]


def test_each_response_has_a_request_id(row: Cluster) -> None:
    first, second = (Client().get("/healthz").headers["X-Request-ID"] for _ in range(2))
    assert re.fullmatch(r"[0-9a-f]{32}", first)
    assert first != second
    assert trace_context.request_id.get() == ""


@pytest.mark.parametrize(
    ("request_id", "is_kept"),
    [("proxy-1234.5", True), ("short", False), ("x" * 65, False), ("a b\tc<script>", False)],
)
def test_incoming_request_id_is_kept_if_valid(row: Cluster, request_id: str, is_kept: bool) -> None:
    response = Client().get("/healthz", headers={"X-Request-ID": request_id})
    assert (response.headers["X-Request-ID"] == request_id) is is_kept


def test_error_page_shows_the_request_id(
    row: Cluster, operator: Client, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*args: object) -> None:
        raise RuntimeError("an error of the console")

    monkeypatch.setattr("brokers.framework.ui.base.PageView.get", broken)
    operator.raise_request_exception = False
    response = operator.get(reverse("overview", args=("local",)), headers={"X-Request-ID": "request-0002"})
    assert response.status_code == 500
    assert "<code>request-0002</code>" in response.content.decode()


def test_audit_events_include_the_request_id(row: Cluster, operator: Client) -> None:
    request_id = "request-0001"
    url = reverse("failover", args=("local", "/", "hello"))
    plan_token = operator.get(url).context["fingerprint"]
    operator.post(url, {"target": "node2", "fingerprint": plan_token}, headers={"X-Request-ID": request_id})
    events = [event for event in Event.objects.all() if event.parsed_details.get("request") == request_id]
    assert {event.kind for event in events} >= {"operation.confirmed", "operation.done"}


@pytest.mark.parametrize(
    "formatter", [JsonFormatter(), LineFormatter("{message}", style="{")], ids=["json", "line"]
)
def test_messages_and_tracebacks_are_escaped_and_bounded(formatter: logging.Formatter) -> None:
    hostile = "a\nFORGED\x1b[31m\x9b\u2028\u202e" + "x" * 100_000
    error = ValueError(hostile)
    record = logging.LogRecord("test", logging.ERROR, "", 0, "%s", (hostile,), (ValueError, error, None))
    logging.Formatter().format(record)  # another handler has cached the traceback
    first, *rest = formatter.format(record).split("\n")
    assert all(line.startswith("  ") for line in rest)
    assert all(line.isprintable() and len(line) < 50_000 for line in (first, *rest))
