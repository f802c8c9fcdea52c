"""Text from the network cannot forge, garble or flood the log."""

from __future__ import annotations

import json
import logging

import pytest

from brokers.embedded.engine import safe_log
from brokers.embedded.engine.json_log import JsonFormatter

HOSTILE = "a\nFORGED\r\x1b[31m\x9b\x85\u2028\u202e\udcff\U000e0001 队列"


@pytest.mark.parametrize("formatter", [safe_log.LineFormatter(), JsonFormatter("node1")])
def test_messages_and_exceptions_are_escaped_and_bounded(formatter: logging.Formatter) -> None:
    text = HOSTILE + "x" * 100_000
    record = logging.makeLogRecord({"msg": text, "exc_info": (ValueError, ValueError(text), None)})
    first, *traceback = formatter.format(record).split("\n")
    assert "队列" in first
    assert all(line.startswith("  ") for line in traceback)
    assert all(line.isprintable() and len(line) < 10_000 for line in (first, *traceback))


def test_escaping_does_not_change_the_json_value() -> None:
    assert (
        json.loads(JsonFormatter("node1").format(logging.makeLogRecord({"msg": HOSTILE})))["message"]
        == HOSTILE
    )


def test_a_flood_is_suppressed_and_counted_per_statement() -> None:
    limit = safe_log.RateLimit()

    def record(created: float, line: int = 1) -> logging.LogRecord:
        return logging.makeLogRecord({"msg": "%s", "args": ("100%",), "created": created, "lineno": line})

    passed = sum(limit.filter(record(0.0)) for _ in range(safe_log.MAX_RECORDS_PER_WINDOW + 7))
    assert passed == safe_log.MAX_RECORDS_PER_WINDOW
    assert limit.filter(record(0.0, line=2))
    later = record(safe_log.WINDOW_S)
    assert limit.filter(later)
    assert later.getMessage() == "100% (7 similar messages were suppressed)"
