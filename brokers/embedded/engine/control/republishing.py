"""Headers and edits applied to redriven and replayed messages, by nodes and by the RabbitMQ adapter."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from brokers.embedded.engine.control.dead_letter_causes import (
    FAILED,
    MAX_CACHED_TABLE_BYTES,
    LastDeath,
    cause_of,
    last_death,
)
from brokers.embedded.engine.control.error_headers import ORIGIN_HEADERS, TASK_FAILURE_HEADER
from brokers.embedded.engine.control.message_codec import message_to_json, parse_payload, parse_properties
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.protocol import bad_params, conflict, validate
from brokers.embedded.engine.core.amqp.properties import (
    HEADERS,
    BasicProperties,
    decode_properties,
    encode_header,
    property_offset,
)
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.amqp.table_edit import encode_edited_table
from brokers.embedded.engine.core.messages.dead_lettering import (
    death_fields_span,
    encode_long_field,
    mark_republished,
    replace_last_fields,
    rewrite_header,
)
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADERS
from brokers.embedded.engine.core.routing.router import BCC, CC

MAX_EDITABLE_BYTES = 4 << 20
"""Maximum size of a body that can be edited, because the original is stored in full."""
REDRIVEN_FROM_HEADER = "x-redriven-from"
REDRIVEN_POSITION_HEADER = "x-redriven-position"
REDRIVE_ID_HEADER = "x-redrive-id"
DUPLICATE_HEADER = "x-redrive-duplicate"
"""The headers of a redriven message: its dead-letter queue, its position there, the ID of the redrive operation,
and a flag that it may have been redriven before.
"""
ROUTING_HEADERS = frozenset({CC, BCC, "x-death", *ORIGIN_HEADERS})
"""Brokers route by CC and BCC when a message is published or dead-lettered. A redrive routes by the others."""
DEATH_HEADER_PREFIXES = ("x-death", "x-first-death-", "x-last-death-")
"""Headers that record the dead-lettering history. They cannot be edited."""
_EMPTY_TABLE = bytes(4)
_HEADER_START = encode_header(BasicProperties(headers={}), 0).removesuffix(_EMPTY_TABLE)
"""A content header that has only a table of headers, up to that table."""


class RedriveMarker:
    """Rewrites the headers of one batch of dead letters from ``queue``. ``run`` is the ID of the operation."""

    def __init__(self, queue: str, run: str, *, drop: frozenset[str] = frozenset()) -> None:
        self._marks = {
            REDRIVEN_FROM_HEADER: encode_field(REDRIVEN_FROM_HEADER, queue),
            REDRIVEN_POSITION_HEADER: b"",
            REDRIVE_ID_HEADER: encode_field(REDRIVE_ID_HEADER, run),
        }
        self._drop = DEDUPLICATION_HEADERS | {DUPLICATE_HEADER, TASK_FAILURE_HEADER} | drop
        self._replaced = re.compile(
            b"|".join(re.escape(name.encode()) for name in (*self._marks, *self._drop))
        )
        self._before_position = (
            self._marks[REDRIVEN_FROM_HEADER] + encode_long_field(REDRIVEN_POSITION_HEADER, 0)[:-8]
        )

    def mark(self, header: bytes, position: int) -> tuple[LastDeath | None, bytes]:
        """Return a message's origin, and its content header with the redrive headers and without ``drop``."""
        start, end = death_fields_span(header)
        read = _read_deaths if end - start <= MAX_CACHED_TABLE_BYTES else _read_deaths.__wrapped__
        origin, fields = read(header[start:end])
        if origin is None or origin.reason == FAILED:  # The origin depends on other headers.
            origin = last_death(decode_properties(header).headers or {})
        if fields and self._replaced.search(header) is None:  # The usual case needs no parsing.
            marks = self._before_position + position.to_bytes(8, "big") + self._marks[REDRIVE_ID_HEADER]
            return origin, replace_last_fields(header, start, end, fields + marks)
        self._marks[REDRIVEN_POSITION_HEADER] = encode_long_field(REDRIVEN_POSITION_HEADER, position)
        return origin, rewrite_header(header[:start] + fields + header[end:], self._marks, self._drop)


@lru_cache(maxsize=1024)
def _read_deaths(fields: bytes) -> tuple[LastDeath | None, bytes]:
    """Return the origin and the republished form of death headers, which messages that failed together share."""
    header = _HEADER_START + len(fields).to_bytes(4) + fields
    origin = last_death(decode_properties(header).headers or {})
    return origin, mark_republished(header)[len(header) - len(fields) :]


def mark_duplicate(header: bytes) -> bytes:
    """Flag a redriven message that an interrupted attempt may have published already."""
    return rewrite_header(header, {DUPLICATE_HEADER: encode_field(DUPLICATE_HEADER, True)})


def readdress_to_queue(header: bytes, queue: str) -> tuple[bytes, bytes]:
    """Return the route and the header of a message as if it had been published to ``queue`` alone.

    Otherwise ``queue`` would dead-letter it with routing keys that were meant for another exchange.
    """
    return join_route("", queue), rewrite_header(header, {}, frozenset({CC, BCC}))


def original_as_json(route: bytes, header: bytes, body: bytes) -> Message:
    """Return the whole unedited message as JSON. Raise ControlError ``conflict`` if it is too large."""
    if len(body) > MAX_EDITABLE_BYTES:
        raise conflict(
            f"a body of {len(body)} bytes is too large to edit; the limit is {MAX_EDITABLE_BYTES} bytes"
        )
    row = message_to_json(route, header, body, MAX_EDITABLE_BYTES)
    return {**row, "group": cause_of(route, header, body).identity}


def apply_edit(edit: Mapping[str, Any], header: bytes, body: bytes) -> tuple[bytes, bytes]:
    """Return the header and body after an operator's edit. Without ``payload``, the body is unchanged.

    The death headers are preserved, and all headers keep their wire types. Raise ControlError ``bad-params``
    if the edit is invalid.
    """
    if edit.get("payload") is not None:
        body = parse_payload(
            validate(edit["payload"], str, "payload"), edit.get("payload_encoding", "string")
        )
    properties = parse_properties(validate(edit.get("properties", {}), dict[str, object], "properties"))
    headers = decode_properties(header).headers or {}
    deaths = {name: value for name, value in headers.items() if name.startswith(DEATH_HEADER_PREFIXES)}
    edited_headers = {
        n: v for n, v in (properties.headers or {}).items() if not n.startswith(DEATH_HEADER_PREFIXES)
    }
    try:
        start = property_offset(header, HEADERS)
        fields = encode_edited_table(
            {**edited_headers, **deaths}, _EMPTY_TABLE if start is None else header[start:]
        )
        template = encode_header(replace(properties, headers={}), len(body))
    except ValueError as error:
        raise bad_params(str(error)) from error
    start = property_offset(template, HEADERS) or 0
    return template[:start] + fields + template[start + len(_EMPTY_TABLE) :], body


REPLAYED_FROM = "x-replayed-from"
