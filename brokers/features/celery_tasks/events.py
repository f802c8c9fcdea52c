"""Decodes Celery's task and worker events, which any client of the virtual host can forge."""

from __future__ import annotations

import re
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct

from brokers.text.json_input import load_json
from brokers.text.naming import replace_unprintable

EVENT_EXCHANGE: Final = "celeryev"
ROUTING_KEYS: Final = (
    "worker.*",
    *(
        f"task.{name}"
        for name in ("multi", "received", "started", "succeeded", "failed", "retried", "revoked", "cancelled")
    ),
    "task.rejected",
)
"""``task.sent`` is left out, because it tells less than the message, and would slow down publishers."""
MAX_MESSAGE_BYTES: Final = 1 << 20
MAX_EVENTS_PER_MESSAGE: Final = 1 << 14
MAX_SHORT_STRING_BYTES: Final = 255
MAX_NAME_CHARS: Final = 200
MAX_EXCEPTION_CHARS: Final = 1100
MAX_TRACEBACK_CHARS: Final = 16_000
TRUNCATION_MARK: Final = "…"

_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_EXCEPTION_TYPE: Final = re.compile(r"<?([A-Za-z_][\w.]{0,99})[(:]")
_POOL_WRAPPER: Final = "ExceptionWithTraceback("
"""The prefork pool reports its own errors, such as a killed process, in this wrapper."""
_LAST_TRACEBACK_LINE: Final = re.compile(r"(?:\w+\.)*(\w+): (.*)")

Seconds = Annotated[float, Meta(ge=0, le=1e11)]
Number = Annotated[int, Meta(ge=0, le=1 << 62)]


class Event(Struct, frozen=True, kw_only=True):
    """The fields that the console uses. Texts are as the sender wrote them: pass them through ``clean_text``."""

    type: str
    hostname: Annotated[str, Meta(min_length=1)]
    pid: Number = 0
    timestamp: Seconds | None = None
    """Unix time by the worker's clock."""

    clock: Number | None = None
    """The worker's logical clock, which orders its events."""

    uuid: str = ""
    name: str | None = None
    args: object = None
    kwargs: object = None
    retries: Number | None = None
    eta: str | None = None
    runtime: Seconds | None = None
    exception: str | None = None
    traceback: str | None = None
    expired: bool = False
    terminated: bool = False
    requeue: bool = True

    freq: Seconds | None = None
    """The interval of a worker's heartbeats."""
    active: Number | None = None
    processed: Number | None = None
    """The number of tasks that the worker's process has started."""
    sw_ver: str | None = None


class DecodedEvents(NamedTuple):
    events: list[Event]
    invalid_count: int


def decode_events(content_type: str | None, body: bytes) -> DecodedEvents:
    """Decode a JSON message with one event or a list of events. Other content is never deserialized."""
    if content_type != "application/json" or len(body) > MAX_MESSAGE_BYTES:
        return DecodedEvents([], 1)
    try:
        content = load_json(body)  # Unlike msgspec, this accepts the lone surrogates that Celery can send.
    except ValueError, RecursionError:
        return DecodedEvents([], 1)
    items = content if isinstance(content, list) else [content]
    events = [event for item in items[:MAX_EVENTS_PER_MESSAGE] if (event := _convert(item)) is not None]
    return DecodedEvents(events, len(items) - len(events))


def _convert(item: object) -> Event | None:
    try:
        event = msgspec.convert(item, Event)
    except msgspec.ValidationError, UnicodeEncodeError:
        return None
    is_task_event = event.type.startswith("task-") and is_short_string(event.uuid)
    return event if is_task_event or event.type.startswith("worker-") else None


def is_short_string(text: str) -> bool:
    """Return whether a nonempty text fits in an AMQP short string as UTF-8, as a task's ID must."""
    return 0 < len(text.encode(errors="replace")) <= MAX_SHORT_STRING_BYTES and not _SURROGATE.search(text)


def clean_name(text: str | None) -> str:
    return clean_text(text, MAX_NAME_CHARS).replace("\n", " ")


def clean_text(text: str | None, max_chars: int) -> str:
    """Return the start of ``text``, with printable characters and line breaks only."""
    if not text:
        return ""
    if len(text) > max_chars:
        text = text[: max_chars - 1] + TRUNCATION_MARK
    # Masking rules recognize values that contain white space, so it must stay white space.
    return text if text.isprintable() else replace_unprintable(re.sub(r"[^\S\n]", " ", text))


def read_traceback(event: Event) -> str:
    """Return the last lines of the traceback. Only whole lines are cut, so that masking rules still match."""
    text = event.traceback or ""
    if len(text) > MAX_TRACEBACK_CHARS and (rest := text[2 - MAX_TRACEBACK_CHARS :].partition("\n")[2]):
        text = f"{TRUNCATION_MARK}\n{rest}"
    return clean_text(text, MAX_TRACEBACK_CHARS)


def read_exception(event: Event) -> str:
    """Return the exception as ``Type(arguments)`` or ``Type: message``."""
    text = event.exception or ""
    if text.startswith(_POOL_WRAPPER):
        last_line = (event.traceback or "").rstrip().rpartition("\n")[2][:MAX_EXCEPTION_CHARS]
        if match := _LAST_TRACEBACK_LINE.fullmatch(last_line):
            text = match[2] if match[2].startswith(f"{match[1]}(") else f"{match[1]}: {match[2]}"
    return clean_text(text, MAX_EXCEPTION_CHARS)


def read_exception_type(exception: str) -> str:
    return match[1] if (match := _EXCEPTION_TYPE.match(exception)) else ""
