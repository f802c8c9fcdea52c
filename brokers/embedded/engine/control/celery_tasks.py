"""Recognizes the task messages of Celery's message protocols 1 and 2.

Protocol 2 describes a task in the headers, and protocol 1 in the body. Both are untrusted. Only JSON is parsed
here: a pickled body is never loaded, because that would run the publisher's code.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from brokers.embedded.engine.safe_log import escape_field
from brokers.text.json_input import load_json

MAX_NAME_CHARS: Final = 200
MAX_ARGUMENT_CHARS: Final = 2000
MAX_MEMBERS: Final = 32
"""Maximum number of top-level JSON fields that are read from a body. Protocol 1 defines 15."""
MAX_PROTOCOL_1_BYTES: Final = 64 << 10
"""The start of a body in which the IDs of a task are looked for."""
ID_HEADERS: Final = {"task_id": "id", "parent_id": "parent_id", "root_id": "root_id"}
"""The header, or in protocol 1 the JSON field, that has each ID of a task."""

_MEMBER_NAME: Final = re.compile(r'\s*[{,]\s*"(\w{1,40})"\s*:\s*')
_DECODER: Final = json.JSONDecoder()


@dataclass(frozen=True, slots=True)
class CeleryTask:
    """One call of a task. Texts are bounded and printable. An absent or malformed value is None or empty."""

    protocol: int
    name: str
    id: str
    args: str | None
    kwargs: str | None
    eta: datetime | None
    """The earliest time of execution. Without a time zone, it is in the publisher's local time."""
    expires: datetime | None
    retries: int | None
    parent_id: str
    origin: str
    """The process that published the task."""

    @property
    def arguments(self) -> str:
        """The non-empty positional and keyword arguments on one line."""
        return " ".join(text for text in (self.args, self.kwargs) if text and text not in ("()", "[]", "{}"))


def task_name(headers: Mapping[str, object], body: bytes) -> str:
    """Return the name of the task in a message with an uncompressed ``body``, or "" if it is not a task."""
    if _is_task(headers):
        return _escape_text(headers["task"])
    members = _protocol_1_members(body.decode(errors="replace")) if b'"task"' in body else {}
    return _escape_text(members.get("task"))


def read_task_ids(headers: Mapping[str, object], body: bytes) -> dict[str, str]:
    """Return the unescaped IDs of the task in a message, by their names in ``ID_HEADERS``.

    Each one occurs literally in the stored message, so a search may skip the messages without its bytes.
    """
    if _is_task(headers):
        return _select_ids(headers)
    if b'"task"' not in body:
        return {}
    text = body[:MAX_PROTOCOL_1_BYTES].decode(errors="surrogateescape")
    return {name: value for name, value in _select_ids(_protocol_1_members(text)).items() if value in text}


def _select_ids(fields: Mapping[str, object]) -> dict[str, str]:
    return {name: value for name, key in ID_HEADERS.items() if isinstance(value := fields.get(key), str)}


def parse_task(headers: Mapping[str, object], body: str) -> CeleryTask | None:
    """Return the task in a message, or None. ``body`` is its decoded text, which may be truncated."""
    if _is_task(headers):
        # A publisher overrides these two headers to hide sensitive arguments, so they take precedence.
        args, kwargs = (
            _escape_text(headers.get(name), MAX_ARGUMENT_CHARS) or None for name in ("argsrepr", "kwargsrepr")
        )
        if args is None and kwargs is None:
            args, kwargs = _protocol_2_arguments(body)
        return _build_task(2, headers, args, kwargs)
    if members := _protocol_1_members(body):
        return _build_task(1, members, _as_json(members.get("args")), _as_json(members.get("kwargs")))
    return None


def _is_task(fields: Mapping[str, object]) -> bool:
    return all(isinstance(value := fields.get(name), str) and value for name in ("task", "id"))


def _build_task(
    protocol: int, fields: Mapping[str, object], args: str | None, kwargs: str | None
) -> CeleryTask:
    retries = fields.get("retries")
    return CeleryTask(
        protocol,
        _escape_text(fields["task"]),
        _escape_text(fields["id"]),
        args,
        kwargs,
        _parse_time(fields.get("eta")),
        _parse_time(fields.get("expires")),
        retries if type(retries) is int and 0 <= retries < 1 << 32 else None,
        _escape_text(fields.get("parent_id")),
        _escape_text(fields.get("origin")),
    )


def _protocol_1_members(body: str) -> dict[str, object]:
    """Return the top-level JSON fields of a protocol 1 body, or an empty dict for any other body.

    The fields are parsed one by one, because message lists and dead-letter grouping pass a truncated body.
    """
    members: dict[str, object] = {}
    offset = 0
    for _ in range(MAX_MEMBERS):
        if (name := _MEMBER_NAME.match(body, offset)) is None:
            break
        try:
            members[name[1]], offset = _DECODER.raw_decode(body, name.end())
        except ValueError, RecursionError:
            members[name[1]] = None
            break
    # Many other messages have a "task" and an "id".
    return members if _is_task(members) and members.keys() & {"args", "kwargs"} else {}


def _protocol_2_arguments(body: str) -> tuple[str | None, str | None]:
    try:
        content = load_json(body)
    except ValueError, RecursionError:
        return None, None
    match content:
        case [list(args), dict(kwargs), *_]:
            return _as_json(args), _as_json(kwargs)
    return None, None


def _as_json(value: object) -> str | None:
    if not isinstance(value, list | dict):
        return None
    try:
        return _escape_text(json.dumps(value, ensure_ascii=False), MAX_ARGUMENT_CHARS)
    except RecursionError:
        return None


def _escape_text(value: object, max_chars: int = MAX_NAME_CHARS) -> str:
    return escape_field(value, max_chars) if isinstance(value, str) else ""


def _parse_time(value: object) -> datetime | None:
    if not isinstance(value, str):
        return None
    try:
        parsed = datetime.fromisoformat(value)
    except ValueError:
        return None
    # Time zone conversion can overflow outside this range.
    return parsed if 1970 < parsed.year < 9000 else None
