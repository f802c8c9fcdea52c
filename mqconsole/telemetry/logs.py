"""Log formatting for the console's processes: plain text, or JSON with ``MQ_LOG_FORMAT=json``."""

from __future__ import annotations

import logging
import sys
from http import HTTPStatus
from pathlib import Path

from brokers.embedded.engine import json_log
from brokers.embedded.engine.safe_log import escape_field as escape_field
from brokers.system.environment import env
from brokers.system.trace_context import operation_id, request_id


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
