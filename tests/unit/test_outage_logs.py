"""An unreachable broker or database is logged in one line, at growing intervals."""

from __future__ import annotations

import logging
import traceback

import kombu.exceptions
import psycopg
import pytest
from celery.beat import SchedulingError
from django.db import OperationalError

from mqconsole.telemetry.logs import OutageFilter


def wrap(cause: Exception) -> Exception:
    error = OperationalError(str(cause))
    error.__cause__ = cause
    return error


def create_record(error: Exception, logger: str = "monitoring.beat", at: float = 0.0) -> logging.LogRecord:
    record = logging.LogRecord(
        logger, logging.ERROR, "a.py", 1, "Cannot tick", (), (type(error), error, None)
    )
    record.created = at
    return record


def test_an_outage_is_one_line_at_growing_intervals() -> None:
    log_filter = OutageFilter()
    error = wrap(psycopg.OperationalError("connection failed\n\tIs the server running?"))
    records = [record for at in range(1000) if log_filter.filter(record := create_record(error, at=at))]
    assert [record.created for record in records] == [0, 10, 30, 70, 150, 310, 610, 910]
    assert logging.Formatter().format(records[0]) == "Cannot tick: connection failed Is the server running?"


def test_the_stack_that_celery_beat_logs_is_removed() -> None:
    error = SchedulingError("Cannot apply the task")
    error.__context__ = kombu.exceptions.OperationalError("Connection refused")
    record = create_record(error, "celery.beat")
    record.msg = "Message Error: %s\n%s"
    record.args = (error, traceback.format_stack())
    assert OutageFilter().filter(record)
    assert logging.Formatter().format(record) == "Message Error: Cannot apply the task"


@pytest.mark.parametrize(
    ("error", "logger"),
    [
        (wrap(psycopg.errors.DeadlockDetected()), "monitoring.beat"),
        (OperationalError("no such column"), "monitoring.beat"),
        (OSError("No space left on device"), "celery.app.trace"),
        (KeyError("a bug"), "celery.beat"),
    ],
)
def test_other_errors_keep_their_tracebacks(error: Exception, logger: str) -> None:
    log_filter = OutageFilter()
    for _ in range(2):
        record = create_record(error, logger)
        assert log_filter.filter(record)
        assert record.exc_info
