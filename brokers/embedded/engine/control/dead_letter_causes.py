"""Classifies dead letters by cause, so that messages that failed for the same reason form one group."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Literal, NamedTuple

from brokers.embedded.engine.control.celery_tasks import task_name
from brokers.embedded.engine.control.error_headers import ORIGIN_HEADERS, recorded_failure
from brokers.embedded.engine.control.message_rows import Bucket, DeadLetterGroup, DeadLetterSummary
from brokers.embedded.engine.core.amqp.properties import HEADERS, decode_properties, property_offset
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import decode_table, value_end
from brokers.embedded.engine.core.messages.dead_lettering import ENCODED_X_DEATH, death_fields_span
from brokers.text.content_encoding import ContentEncoding, DecompressionError
from brokers.text.json_input import load_json

EXCEPTION_HEADERS = (
    "x-exception-message",  # Spring
    "x-exception",
    "x-exception-stacktrace",
    "exception",
    "exception-message",
    "x-error",
    "error",
    "error-message",
)
"""Headers in which applications record the exception, the most informative first. See also ``error_headers``."""
FAILED = "failed"
"""The reason of a message that a framework, not the broker, moved to an error queue."""
TASK_SHAPE = "Celery task"
MAX_PARSED_BODY_BYTES = 64 * 1024
"""Larger bodies are not parsed to determine their format (see ``body_shape``)."""
MAX_TASK_PREFIX_BYTES = 4096
MAX_CACHED_TABLE_BYTES = 4096
MAX_TEXT_LENGTH = 200
MAX_SHAPE_KEYS = 8
MAX_SHAPE_KEY_CHARS = 40

_VARIABLE_PARTS = re.compile(
    r"[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}|\b[0-9a-fA-F]{12,}\b|\d+"
)


class LastDeath(NamedTuple):
    """Why and in which queue a message last died, and how it was routed there. ``queue`` is empty if unknown."""

    reason: str
    queue: str
    exchange: str
    routing_key: str


OriginKey = Literal["queue", "routing_key"]
"""The field of ``LastDeath`` that decides where a redrive sends a message."""


class Cause(NamedTuple):
    """The attributes that the dead letters of one group share. Numbers and IDs in texts are replaced by ``#``."""

    reason: str
    queue: str
    routing_key: str
    exception: str
    shape: str
    task: str = ""
    """The name of the Celery task, including its digits."""

    @property
    def identity(self) -> str:
        """A hash of the cause that is stable across nodes and processes."""
        return _hash_cause(self)


@lru_cache(maxsize=1024)
def _hash_cause(cause: Cause) -> str:
    # Stored operations select by this hash, so it must stay the same for causes without a task.
    text = json.dumps(cause if cause.task else cause[:-1], ensure_ascii=True).encode()
    return blake2b(text, digest_size=8).hexdigest()


def cause_of(route: bytes, header: bytes, body: bytes) -> Cause:
    """Return the cause of a dead letter. The reason is empty if no death is recorded."""
    return classify(route, header, body)[0]


def classify(route: bytes, header: bytes, body: bytes) -> tuple[Cause, str]:
    """Return the cause of a dead letter, and its exception text with the numbers and IDs."""
    table = b""
    if (start := property_offset(header, HEADERS)) is not None:
        table = header[start : start + 4 + int.from_bytes(header[start : start + 4])]
    parse = _classify_table if len(table) <= MAX_CACHED_TABLE_BYTES else _classify_table.__wrapped__
    cause, exception = parse(route, table)
    return _add_shape(cause, body), exception


@lru_cache(maxsize=256)
def _classify_table(route: bytes, table: bytes) -> tuple[Cause, str]:
    return _classify_headers(decode_table(table, 0, len(table))[0] if table else {}, split_route(route)[1])


def cause_from_headers(headers: Mapping[str, object], key: str, body: bytes) -> Cause:
    """Like ``cause_of``, for a message with decoded ``headers`` and the routing key ``key``."""
    return _add_shape(_classify_headers(headers, key)[0], body)


def _classify_headers(headers: Mapping[str, object], key: str) -> tuple[Cause, str]:
    death = last_death(headers)
    details = cause_details(headers, key)
    cause = Cause(
        death.reason if death is not None else "",
        death.queue if death is not None else "",
        _mask_variable_parts(details["routing_key"]),
        _mask_variable_parts(details["exception"]),
        "",
        task_name(headers, b""),
    )
    return cause, details["exception"][:MAX_TEXT_LENGTH]


def _add_shape(cause: Cause, body: bytes) -> Cause:
    task = cause.task or task_name({}, _decompressed_prefix(body))
    return Cause(*cause[:4], TASK_SHAPE if task else body_shape(body), task)


def _decompressed_prefix(body: bytes) -> bytes:
    """Return the start of the decompressed body, which is enough to read a Celery task's name and ID."""
    try:
        return (
            ContentEncoding()
            .for_body(body)
            .decompress(body, MAX_TASK_PREFIX_BYTES)
            .data[:MAX_TASK_PREFIX_BYTES]
        )
    except DecompressionError:
        return b""


def cause_details(headers: Mapping[str, object], key: str) -> dict[str, str]:
    """Return the message's routing key and exception text, without replacing numbers and IDs."""
    death = last_death(headers)
    return {
        "routing_key": _sanitize(death.routing_key if death is not None else key),
        "exception": _sanitize(_find_exception_text(headers)),
    }


def last_death(headers: Mapping[str, object]) -> LastDeath | None:
    """Return the latest ``x-death`` entry, or else the failure that a framework recorded, or None."""
    death = _latest_x_death(headers)
    if death is None and (failure := recorded_failure(headers)) is not None:
        return LastDeath(FAILED, failure.queue, failure.exchange, failure.routing_key)
    return death


def find_last_death(header: bytes) -> LastDeath | None:
    """Return ``last_death`` for a content header, if it names an origin. Equal deaths are decoded only once."""
    if ENCODED_X_DEATH in header:
        start, end = death_fields_span(header)
        field = header[start : value_end(header, start + len(ENCODED_X_DEATH))] if start < end else b""
        decode = _decode_x_death if len(field) <= MAX_CACHED_TABLE_BYTES else _decode_x_death.__wrapped__
        if (death := decode(field)) is not None:
            return death
    if any(name.encode() in header for name in ORIGIN_HEADERS):
        return last_death(decode_properties(header).headers or {})
    return None


@lru_cache(maxsize=1024)
def _decode_x_death(field: bytes) -> LastDeath | None:
    table = len(field).to_bytes(4) + field
    return _latest_x_death(decode_table(table, 0, len(table))[0])


def _latest_x_death(headers: Mapping[str, object]) -> LastDeath | None:
    deaths = headers.get("x-death")
    latest = deaths[0] if isinstance(deaths, list) and deaths else None
    if not isinstance(latest, dict):
        return None
    queue = latest.get("queue")
    exchange = latest.get("exchange")
    keys = latest.get("routing-keys")
    if not isinstance(queue, str):
        return None
    key = keys[0] if isinstance(keys, list) and keys else ""
    return LastDeath(
        str(latest.get("reason", "")),
        queue,
        exchange if isinstance(exchange, str) else "",
        key if isinstance(key, str) else "",
    )


def body_shape(body: bytes) -> str:
    """Describe the format of a body: the keys of a JSON object, or a type such as text or binary."""
    if not body:
        return "empty"
    try:
        body, is_complete = ContentEncoding().for_body(body).decompress(body, MAX_PARSED_BODY_BYTES)
    except DecompressionError:
        return "binary"
    if len(body) > MAX_PARSED_BODY_BYTES or not is_complete:
        return "large"
    start = body.lstrip()[:1]
    if start in (b"{", b"["):
        try:
            return _json_shape(load_json(body))
        except ValueError, RecursionError:
            return "text, looks like JSON and is not"
    try:
        body.decode()
    except UnicodeDecodeError:
        return "binary"
    return "XML" if start == b"<" else "text"


def _json_shape(value: object) -> str:
    if isinstance(value, dict):
        keys = sorted(value)
        names = ", ".join(_mask_variable_parts(key)[:MAX_SHAPE_KEY_CHARS] for key in keys[:MAX_SHAPE_KEYS])
        more = ", …" if len(keys) > MAX_SHAPE_KEYS else ""
        return f"JSON {{{names}{more}}}"
    if isinstance(value, list):
        return f"JSON [{_json_shape(value[0])}]" if value and isinstance(value[0], dict) else "JSON array"
    return "JSON"


def _find_exception_text(headers: Mapping[str, object]) -> str:
    if (failure := recorded_failure(headers)) is not None and failure.summary:
        return failure.summary
    for name in EXCEPTION_HEADERS:
        value = headers.get(name)
        if isinstance(value, str) and value.strip():
            return value.strip().splitlines()[0]
    return ""


def _sanitize(text: str) -> str:
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")[: 2 * MAX_TEXT_LENGTH]


def _mask_variable_parts(text: str) -> str:
    return _mask_short_text(text[: 8 * MAX_TEXT_LENGTH])


@lru_cache(maxsize=1024)
def _mask_short_text(text: str) -> str:
    return _VARIABLE_PARTS.sub("#", _sanitize(text))[:MAX_TEXT_LENGTH]


MAX_GROUPS = 200
"""Maximum number of dead-letter groups (one per cause) in a result. The largest groups are returned."""
HISTOGRAM_BUCKETS = 48
"""Number of buckets in the histogram of dead-letter arrival times."""


def update_exceptions(exceptions: dict[Cause, str], cause: Cause, headers: Mapping[str, object]) -> None:
    """Update the exception text to show for ``cause``, which is exact until two of its messages differ."""
    text = _sanitize(_find_exception_text(headers))[:MAX_TEXT_LENGTH]
    if exceptions.setdefault(cause, text) != text:
        exceptions[cause] = cause.exception


def group_by_cause(
    labels: Mapping[int, tuple[Cause, int]], exceptions: Mapping[Cause, str], messages: int, end: int
) -> DeadLetterSummary:
    """Group dead letters by cause, largest group first, and add a histogram of arrival times.

    ``labels`` maps each message's queue position to its cause and its arrival time in ms (0 if unknown).
    """
    counts: Counter[Cause] = Counter()
    first: dict[Cause, tuple[int, int]] = {}
    newest: dict[Cause, int] = {}
    for position, (cause, stamp) in labels.items():
        counts[cause] += 1
        if cause not in first or stamp < first[cause][1]:
            first[cause] = (position, stamp)
        newest[cause] = max(newest.get(cause, 0), stamp)
    groups = tuple(
        DeadLetterGroup(
            id=cause.identity,
            **cause._replace(exception=exceptions[cause])._asdict(),
            count=count,
            position=first[cause][0],
            oldest=first[cause][1] / 1000 or None,
            newest=newest[cause] / 1000 or None,
        )
        for cause, count in counts.most_common(MAX_GROUPS)
    )
    over_time = tuple(_histogram([stamp for _, stamp in labels.values() if stamp]))
    return DeadLetterSummary(groups, len(counts), len(labels), messages, end, over_time)


def _histogram(stamps: list[int]) -> Iterator[Bucket]:
    if not stamps:
        return
    oldest = min(stamps)
    newest = max(stamps)
    width = max(1000.0, (newest - oldest + 1) / HISTOGRAM_BUCKETS)
    counts = Counter(int((stamp - oldest) / width) for stamp in stamps)
    for bucket in range(max(counts) + 1):
        at = (oldest + bucket * width) / 1000
        yield Bucket(at=at, seconds=width / 1000, count=counts[bucket])
