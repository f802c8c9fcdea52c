"""JSON logging with one object per line, so that client-supplied names cannot forge log records."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Mapping

from brokers.embedded.engine.safe_log import LineFormatter, escape, shorten, shorten_traceback
from brokers.system.environment import env

_STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON.

    The fields are ``time`` (UTC), ``level``, ``logger``, ``program``, ``process``, ``message``, ``exception``
    (if any), the result of ``context()``, and the scalar values passed in ``extra``.
    """

    def __init__(self, program: str, context: Callable[[], Mapping[str, object]] = dict) -> None:
        super().__init__()
        self._program = program
        self._context = context

    def format(self, record: logging.LogRecord) -> str:
        fields: dict[str, object] = {
            "time": format_timestamp(record.created),
            "level": record.levelname,
            "logger": record.name,
            "program": self._program,
            "process": record.process,
            "message": shorten(record.getMessage()),
            **self._context(),
        }
        if record.exc_info:
            fields["exception"] = "\n".join(shorten_traceback(self.formatException(record.exc_info)))
        if record.stack_info:
            fields["stack"] = self.formatStack(record.stack_info)
        for name, value in vars(record).items():
            if name not in _STANDARD_ATTRIBUTES and isinstance(value, str | int | float | bool):
                fields.setdefault(name, value)
        return escape(json.dumps(fields, ensure_ascii=False, default=str), json.dumps)


def create_formatter(program: str) -> logging.Formatter:
    """Return the formatter that ``MQ_LOG_FORMAT`` selects for a process of the broker. Raises ``ConfigError``."""
    if env.MQ_LOG_FORMAT == "json":
        return JsonFormatter(program)
    return LineFormatter(f"%(asctime)s {program} %(levelname)s %(name)s: %(message)s")


def format_timestamp(seconds: float) -> str:
    """Format Unix seconds as ISO 8601 in UTC, with milliseconds."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{int(seconds * 1000) % 1000:03d}Z"
