"""Log formatting for the console's processes: plain text, or JSON with ``MQ_LOG_FORMAT=json``."""

from __future__ import annotations

import logging
import sys
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

from brokers.embedded.engine import json_log
from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.safe_log import escape_field as escape_field
from brokers.system.environment import env
from brokers.system.trace_context import operation_id, request_id

MIN_OUTAGE_INTERVAL_S: Final = 10.0
MAX_OUTAGE_INTERVAL_S: Final = 300.0
_CONNECTION_SQLSTATES: Final = ("08", "57P")
"""The prefixes of PostgreSQL's error codes for a failed connection, and for a server that stops or starts."""
_BROKER_CLIENT_LOGGERS: Final = ("celery", "kombu", "amqp")


def process_name() -> str:
    """Return this process's name, from the supervisor or else from the command line."""
    script, *arguments = sys.argv or ["python"]
    if Path(script).name == "manage.py":
        command = next((argument for argument in arguments if not argument.startswith("-")), "")
    else:
        command = next((argument for argument in arguments if argument in ("worker", "beat")), "")
    return env.MQ_PROGRAM or command or Path(script).name


def log_context() -> dict[str, object]:
    """Return the IDs of the current request, operation and trace, omitting those that are not set."""
    from mqconsole.telemetry import tracing

    ids: dict[str, object] = {"request": request_id.get(), "operation": operation_id.get()}
    return {
        name: value for name, value in {**ids, **tracing.current_ids()}.items() if value not in ("", None)
    }


class JsonFormatter(json_log.JsonFormatter):
    """Format each record as one line of JSON."""

    def __init__(self) -> None:
        super().__init__(process_name(), log_context)


class PermissionDeniedFilter(logging.Filter):
    """Log a denied request without its traceback, because it is not a fault of the console."""

    def filter(self, record: logging.LogRecord) -> bool:
        if getattr(record, "status_code", None) == HTTPStatus.FORBIDDEN:
            record.exc_info = None
        return True


@dataclass(slots=True)
class _Outage:
    logged_at: float
    interval_s: float = MIN_OUTAGE_INTERVAL_S


class OutageFilter(logging.Filter):
    """Log an unreachable broker or database in one line, and repeat each such statement at growing intervals.

    This is a filter because Celery and Django log many of these records.
    """

    def __init__(self) -> None:
        super().__init__()
        self._outages: RecentDict[tuple[str, int, str], _Outage] = RecentDict()

    def filter(self, record: logging.LogRecord) -> bool:
        raised = record.exc_info[1] if record.exc_info else None
        arguments = record.args if isinstance(record.args, tuple) else ()
        errors = (item for item in (raised, *arguments) if isinstance(item, BaseException))
        error = next((item for item in errors if _is_outage(item, record.name)), None)
        if error is None:
            return True
        if not self._is_due(record, arguments):
            return False
        text = record.getMessage().partition("['  File ")[0]  # Celery beat appends its stack as a list.
        if not any(error is argument for argument in arguments):
            text = f"{text.rstrip('. ')}: {error}"
        record.msg = " ".join(text.split())
        record.args = None
        record.exc_info = None
        record.exc_text = None
        return True

    def _is_due(self, record: logging.LogRecord, arguments: tuple[object, ...]) -> bool:
        subject = ""
        # This project's arguments name a loop or an operation. Those of libraries differ in every attempt.
        if record.name.partition(".")[0] in ("brokers", "monitoring", "mqconsole"):
            subject = repr([item for item in arguments if isinstance(item, str | int)])
        key = record.pathname, record.lineno, subject
        outage = self._outages.get(key)
        if outage is None or not 0 <= record.created - outage.logged_at < 2 * MAX_OUTAGE_INTERVAL_S:
            self._outages[key] = _Outage(record.created)
            return True
        if record.created - outage.logged_at < outage.interval_s:
            return False
        outage.logged_at = record.created
        outage.interval_s = min(2 * outage.interval_s, MAX_OUTAGE_INTERVAL_S)
        return True


def _is_outage(error: BaseException, logger_name: str) -> bool:
    """Return whether ``error``, or an error that has caused it, is a failed connection to a server."""
    # The classes are matched by name, because importing their packages would slow down every command.
    names = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(error).__mro__}
    if ("psycopg", "OperationalError") in names:
        sqlstate = getattr(error, "sqlstate", None)
        return sqlstate is None or sqlstate.startswith(_CONNECTION_SQLSTATES)
    if names & {
        ("kombu", "OperationalError"),
        ("amqp", "RecoverableConnectionError"),
        ("amqp", "ConnectionForced"),
    }:
        return True
    if isinstance(error, OSError) and logger_name.partition(".")[0] in _BROKER_CLIENT_LOGGERS:
        # The errors of tasks have other causes, such as a full disk.
        return logger_name != "celery.app.trace"
    # Celery beat wraps an error without naming it as the cause.
    cause = error.__context__ if ("celery", "SchedulingError") in names else error.__cause__
    return cause is not None and _is_outage(cause, logger_name)
