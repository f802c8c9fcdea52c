"""How the console's programs write their logs: lines for people, or JSON (``MQ_LOG_FORMAT=json``)."""

from __future__ import annotations

import copy
import json
import logging
import os
import sys
from pathlib import Path
from typing import Any, Final

from brokers.engine import json_log
from brokers.shared.trace_context import operation_id, request_id

MAX_MESSAGE_CHARS: Final = 8000
MAX_TRACEBACK_CHARS: Final = 32_000


def escape(text: str, max_chars: int = MAX_MESSAGE_CHARS) -> str:
    """Shorten ``text`` and escape unprintable characters, which could forge lines or control a terminal."""
    shown = text[:max_chars]
    if not shown.isprintable():
        shown = "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in shown)
    is_complete = len(text) <= max_chars and len(shown) <= max_chars
    return shown if is_complete else f"{shown[: max_chars - 1]}…"


def _shorten(text: str, max_chars: int) -> str:
    """Cut out the middle: a traceback has its most useful lines at both ends."""
    half = max_chars // 2 - 1
    return text if len(text) <= max_chars else f"{text[:half]}…{text[-half:]}"


def program() -> str:
    """What this program is called: as its supervisor says, else by its command line."""
    name = os.environ.get("MQ_PROGRAM", "")
    script, *words = sys.argv or ["python"]
    if Path(script).name == "manage.py":
        command = next((word for word in words if not word.startswith("-")), "")
    else:
        command = next((word for word in words if word in ("worker", "beat")), "")
    return name or command or Path(script).name


def context() -> dict[str, object]:
    """Request, operation and trace that are under way, those that there are."""
    from mqconsole.telemetry import tracing

    found: dict[str, object] = {"request": request_id.get(), "operation": operation_id.get()}
    return {name: value for name, value in {**found, **tracing.ids()}.items() if value not in ("", None)}


class _BoundedFormatter(logging.Formatter):
    """Shorten the message and the traceback of every record, whichever library wrote it."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a copy, because other handlers receive the same record."""
        shortened = copy.copy(record)
        shortened.msg, shortened.args = _shorten(record.getMessage(), MAX_MESSAGE_CHARS), None
        if record.exc_info:
            shortened.exc_text = None  # cached by another handler's formatter
        return super().format(shortened)

    def formatException(self, ei: Any) -> str:
        return _shorten(super().formatException(ei), MAX_TRACEBACK_CHARS)


class JsonFormatter(_BoundedFormatter, json_log.JsonFormatter):
    """One object a line."""

    def __init__(self) -> None:
        super().__init__(program(), context)

    def format(self, record: logging.LogRecord) -> str:
        """Also escape the unprintable characters that JSON allows, such as U+009B and U+2028."""
        line = super().format(record)
        return (
            line
            if line.isprintable()
            else "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in line)
        )


class LineFormatter(_BoundedFormatter):
    """One line of text for each record, with unprintable characters escaped."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        """The line without an exception's traceback."""
        record.message = escape(record.message)
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:
        """Indent every line, so that a line break in an exception's message cannot start a log record."""
        return "\n".join(f"  {escape(line)}" for line in super().formatException(ei).split("\n"))
