"""Prepare messages for templates: decoded bodies and hex dumps. All message content is untrusted."""

from __future__ import annotations

import base64
import html
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

from django.conf import settings
from django.utils import timezone
from django.utils.html import conditional_escape, escape
from django.utils.safestring import SafeString

from brokers.adapters.interfaces.messages import (
    CeleryTask,
    Failure,
    Message,
    MessageSearch,
    body_of,
    find_fields,
    parse_task,
    recorded_failure,
)
from brokers.framework.ui.trace_links import TraceLink, trace_link
from brokers.models import MessageSchema
from brokers.text.bodies.bounded_json import format_json, json_default
from brokers.text.bodies.json_text import highlight_json
from brokers.text.bodies.message_body import DecodedBody
from brokers.text.json_input import load_json

_YEAR_9999_TIMESTAMP: Final = 253_370_764_800
"""The start of the last year that a datetime supports. Some clients send milliseconds and exceed it."""
MESSAGES_PER_PAGE: Final = 50
MAX_LISTED_BODY_BYTES: Final = 1024
MAX_SHOWN_BODY_BYTES: Final = 64 * 1024
MAX_HEX_DUMP_BYTES: Final = 4 * 1024
MAX_PREVIEW_CHARS: Final = 300
MATCH_CONTEXT_CHARS: Final = 40
"""The length of the text that a preview shows before a match that would otherwise be out of view."""


@dataclass(frozen=True, slots=True)
class MessageDetails:
    """A message ready for ``messages/_message.html``."""

    row: Message
    body: DecodedBody
    hex: str
    properties: Mapping[str, Any]
    headers: Mapping[str, Any]
    deaths: str

    @property
    def task(self) -> CeleryTask | None:
        """The Celery task that the message contains."""
        return _task(self.row, self.body)

    @property
    def failure(self) -> Failure | None:
        """The failure that a framework recorded in the headers."""
        return recorded_failure(self.row["headers"])

    @property
    def trace(self) -> TraceLink | None:
        """The distributed trace to which the message belongs."""
        return trace_link(self.row["headers"], settings.MQ_TRACE_URL)

    @property
    def formatted_body(self) -> str:
        """The text of the body; for JSON, escaped HTML with syntax highlighting."""
        text = self.body.text or ""
        return highlight_json(text) if self.body.is_json else text


def message_details(rows: Sequence[Message], queue: str) -> list[MessageDetails]:
    """Prepare control API messages from ``queue`` for display."""
    return [
        MessageDetails(
            row,
            decoded,
            hex_dump(body_of(row)[:MAX_HEX_DUMP_BYTES]),
            {name: _display_property(name, value) for name, value in row["properties"].items()},
            {name: value for name, value in row["headers"].items() if name != "x-death"},
            format_json(decode_table_value(row["headers"]["x-death"])) if "x-death" in row["headers"] else "",
        )
        for row, decoded in zip(rows, MessageSchema.decode(rows, queue), strict=True)
    ]


class ListedMessage(Message, total=False):
    brief: str
    """A one-line preview of the body."""
    task: CeleryTask | None
    cells: list[object]
    """The values of the columns that the user has added."""


def with_previews(
    rows: Sequence[Message], queue: str, search: str = "", columns: Sequence[str] = ()
) -> list[ListedMessage]:
    """Add a body preview around the match of ``search``, the Celery task and ``columns`` to each message."""
    return [
        {
            **row,
            "brief": _body_preview(row, decoded, search),
            "task": _task(row, decoded),
            "cells": _column_values(row, decoded, columns) if columns else [],
        }
        for row, decoded in zip(rows, MessageSchema.decode(rows, queue), strict=True)
    ]


def _column_values(row: Message, decoded: DecodedBody, columns: Sequence[str]) -> list[object]:
    """Look up each name as a search does. A missing field is a dash, or "?" if the body was not read completely."""
    missing = "?" if row["truncated"] or not decoded.is_complete else "\N{EN DASH}"
    try:
        body = load_json(decoded.text or "", parse_int=str, parse_float=str) if decoded.is_json else None
    except ValueError, RecursionError:
        body = None
        missing = "?"
    route = {"exchange": row["exchange"], "routing_key": row["routing_key"]}
    sources = route, row["properties"], row["headers"], body
    return [
        next(
            (value for source in sources for value in find_fields(source, name.encode().lower().decode())),
            missing,
        )
        for name in columns
    ]


@lru_cache(maxsize=64)
def _match_pattern(search: str) -> re.Pattern[str]:
    """Return a pattern for the literal parts of a query. It has no wildcards, so that it cannot backtrack."""
    try:
        terms = MessageSearch.parse(search).terms
    except ValueError:  # The list reports an invalid query.
        terms = ()
    alternatives = []
    for term in terms:
        start, end = (
            boundary if term.value[edge].isascii() and term.value[edge].isalnum() else ""
            for edge, boundary in ((slice(1), r"(?<![a-z0-9])"), (slice(-1, None), r"(?![a-z0-9])"))
        )
        alternatives.append(start + "|".join(map(re.escape, filter(None, term.value.split("*")))) + end)
    return re.compile(f"({'|'.join(filter(None, alternatives)) or '(?!)'})", re.IGNORECASE | re.ASCII)


def mark_matches(text: str, search: str) -> SafeString:
    """Return ``text``, which may be safe HTML, as HTML with the terms of the query ``search`` highlighted."""
    if not search:
        return conditional_escape(text)
    parts = re.split(r"(<[^>]*>)", conditional_escape(text))
    for index in range(0, len(parts), 2):
        pieces = map(escape, _match_pattern(search).split(html.unescape(parts[index])))
        parts[index] = "".join(f"<mark>{piece}</mark>" if n % 2 else piece for n, piece in enumerate(pieces))
    return SafeString("".join(parts))


def _task(row: Message, decoded: DecodedBody) -> CeleryTask | None:
    return parse_task(row["headers"], decoded.raw or decoded.text or "")


def _display_property(name: str, value: object) -> object:
    """Mark a numeric timestamp, as RabbitMQ's API returns it, for display as a time."""
    return {"$time": value} if name == "timestamp" and isinstance(value, int) else value


def _body_preview(row: Message, decoded: DecodedBody, search: str) -> str:
    text = body_of(row)[:MAX_PREVIEW_CHARS].hex(" ") if decoded.text is None else decoded.text
    if search and (match := _match_pattern(search).search(text)) and match.start() > 2 * MATCH_CONTEXT_CHARS:
        text = "…" + text[match.start() - MATCH_CONTEXT_CHARS :]
    line = " ".join(text[: 4 * MAX_PREVIEW_CHARS].split())
    return line if len(line) <= MAX_PREVIEW_CHARS and not row["truncated"] else line[:MAX_PREVIEW_CHARS] + "…"


def hex_dump(data: bytes) -> str:
    """Format ``data`` as lines of 16 bytes: offset, hex values and printable characters."""
    lines = []
    for offset in range(0, len(data), 16):
        part = data[offset : offset + 16]
        printable = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in part)
        lines.append(f"{offset:08x}  {part.hex(' '):<47}  {printable}")
    return "\n".join(lines)


def decode_table_value(value: object) -> object:
    """Convert an AMQP table value to readable JSON, unwrapping tagged values like ``{"$time": 0}``.

    Only the control API uses these tags. From RabbitMQ, a value that looks like one is untrusted publisher
    data and may be malformed.
    """
    if isinstance(value, list):
        return [decode_table_value(item) for item in value]
    if not isinstance(value, dict):
        return value
    match value:
        case {"$time": int(seconds)} if 0 <= seconds < _YEAR_9999_TIMESTAMP:
            return f"{timezone.localtime(datetime.fromtimestamp(seconds, UTC)):%Y-%m-%d %H:%M:%S %Z}"
        case {"$time": inner} | {"$decimal": inner} | {"$float": inner}:
            return inner
        case {"$bytes": str(inner)}:
            try:
                return json_default(base64.b64decode(inner))
            except ValueError:
                return inner
        case {"$table": dict(inner)}:
            value = inner
    return {name: decode_table_value(item) for name, item in value.items()}
