"""Keeps text from the network from forging, garbling or flooding the log."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

MAX_LINE_CHARS: Final = 4000
MAX_TRACEBACK_CHARS: Final = 32_000
MAX_RECORDS_PER_WINDOW: Final = 50
WINDOW_S: Final = 10.0

_NOT_PLAIN_ASCII: Final = re.compile(r"[^ -~]")


def escape(text: str, replace: Callable[[str], str] = ascii) -> str:
    """Escape control characters, line separators, bidirectional overrides and surrogates.

    ``replace`` returns a character's escape sequence in quotes, as ``ascii`` and ``json.dumps`` do.
    """
    return _NOT_PLAIN_ASCII.sub(
        lambda match: match[0] if match[0].isprintable() else replace(match[0])[1:-1], text
    )


def shorten(text: str, max_chars: int = MAX_LINE_CHARS) -> str:
    """Cut the middle out of a long text: the cause of an error is usually at its end."""
    if len(text) <= max_chars:
        return text
    half = max_chars // 2
    return f"{text[:half]}[{len(text) - 2 * half} characters omitted]{text[-half:]}"


def escape_field(text: str, max_chars: int = MAX_LINE_CHARS) -> str:
    """Escape ``text`` and cut off its end, so that the result has at most ``max_chars`` characters."""
    escaped = escape(text[: max_chars + 1])
    return escaped if len(escaped) <= max_chars else f"{escaped[: max_chars - 1]}…"


def shorten_traceback(text: str) -> list[str]:
    """Return the lines of a formatted traceback, each line and their total being bounded."""
    return shorten("\n".join(map(shorten, text.split("\n"))), MAX_TRACEBACK_CHARS).split("\n")


class LineFormatter(logging.Formatter):
    """Formats a record as one escaped line of bounded length, followed by an indented traceback."""

    def format(self, record: logging.LogRecord) -> str:
        # Another handler's formatter may have cached the traceback unescaped.
        record.exc_text = None
        return super().format(record)

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = escape(shorten(record.message))
        return super().formatMessage(record)

    def formatException(self, ei: logging._SysExcInfoType) -> str:
        # An exception's text may contain line breaks. The indentation keeps them from starting a record.
        return "\n".join(f"  {escape(line)}" for line in shorten_traceback(super().formatException(ei)))


@dataclass(slots=True)
class _Window:
    start: float
    count: int = 0


class RateLimit(logging.Filter):
    """A log filter that passes ``MAX_RECORDS_PER_WINDOW`` records per statement, and reports the number dropped."""

    def __init__(self) -> None:
        super().__init__()
        self._windows: dict[tuple[str, int], _Window] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        key = record.pathname, record.lineno
        window = self._windows.setdefault(key, _Window(record.created))
        note = ""
        if not 0 <= record.created - window.start < WINDOW_S:
            if window.count > MAX_RECORDS_PER_WINDOW:
                note = f" ({window.count - MAX_RECORDS_PER_WINDOW} similar messages were suppressed)"
            window.start = record.created
            window.count = 0
        window.count += 1
        if window.count == MAX_RECORDS_PER_WINDOW:
            note = f" (similar messages are suppressed for up to {WINDOW_S:g} s)"
        if note:
            record.msg = record.getMessage() + note
            record.args = None
        return window.count <= MAX_RECORDS_PER_WINDOW


unauthenticated_log: Final = logging.getLogger("brokers.embedded.engine.unauthenticated")
"""The logger for every event that a client can cause without credentials."""
unauthenticated_log.addFilter(RateLimit())
