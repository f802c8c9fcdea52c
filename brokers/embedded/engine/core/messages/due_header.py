"""Reads the due time of a message from the header that its queue's ``x-due-header`` names."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from math import ceil
from typing import Final

from brokers.embedded.engine.core.amqp.properties import decode_selected_headers
from brokers.embedded.engine.core.amqp.table import Timestamp, short_string

MAX_DUE_MS: Final = 253_402_300_800_000
"""The end of the year 9999. A larger number is in another unit than milliseconds, and is invalid."""
MAX_TEXT_CHARS: Final = 64
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_VOID_TAG: Final = b"V"


def parse_due_time(value: object) -> int:
    """Convert a header's value to Unix milliseconds, rounded up. Return 0 if it is invalid.

    Valid values are an ISO 8601 text, an AMQP timestamp, and Unix milliseconds as a number or as digits. A text
    without an offset is in UTC, as it is for a Celery worker.
    """
    if isinstance(value, Timestamp):
        value = 1000 * value
    elif isinstance(value, str):
        value = _parse_text(value)
    if isinstance(value, bool) or not isinstance(value, int | float | Decimal):
        return 0
    return ceil(value) if 0 < value <= MAX_DUE_MS else 0


def _parse_text(text: str) -> int:
    if len(text) > MAX_TEXT_CHARS:
        return 0
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return 0
    if parsed.tzinfo is None:
        parsed = parsed.replace(tzinfo=UTC)
    return -((_EPOCH - parsed) // _MILLISECOND)


class DueHeader:
    """The header ``name``, which must be valid UTF-8."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._field = short_string(name)
        self._void_field = self._field + _VOID_TAG

    def may_occur_in(self, data: bytes) -> bool:
        """Return whether a message in ``data`` may have a value for the header, without parsing any.

        Celery sends a void ``eta`` with each immediate task.
        """
        return data.count(self._field) > data.count(self._void_field)

    def read(self, header: bytes) -> int:
        """Return the due time (Unix ms) in a valid content header, or 0."""
        if not self.may_occur_in(header):
            return 0
        return parse_due_time(decode_selected_headers(header, (self.name,)).get(self.name))
