"""The identifiers by which a message can be looked up. See docs/design/messages.md#identifier-index."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cache
from typing import Final

from brokers.embedded.engine.control.celery_tasks import ID_HEADERS, read_task_ids
from brokers.embedded.engine.core.amqp.properties import HEADER, PROPERTIES, decode_selected_headers

ID_PROPERTIES: Final = ("message_id", "correlation_id")
ID_FIELDS: Final = (*ID_PROPERTIES, *ID_HEADERS)
MAX_IDS: Final = 10_000
MAX_ID_CHARS: Final = 255
_FLAGS: Final = slice(HEADER.size - 2, HEADER.size)
_TASK_HEADERS: Final = ("task", *ID_HEADERS.values())


def check_ids(ids: Collection[str], id_field: str) -> None:
    """Raise ``ValueError`` unless these are valid criteria of a ``MessageSelection``."""
    if id_field and id_field not in ID_FIELDS:
        raise ValueError(f"'id_field' must be one of {', '.join(ID_FIELDS)}")
    if id_field and not ids:  # An empty batch of IDs must not select all messages.
        raise ValueError("'id_field' needs at least one ID")
    if len(ids) > MAX_IDS:
        raise ValueError(f"a selection can have at most {MAX_IDS} IDs, not {len(ids)}")
    for value in ids:
        if not 0 < len(value) <= MAX_ID_CHARS:
            raise ValueError(f"an ID must have 1 to {MAX_ID_CHARS} characters, not {len(value)}")


def encode_id(value: str) -> bytes:
    """Return an identifier as a message stores it."""
    try:
        return value.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:  # JSON can escape a lone surrogate.
        return value.encode("utf-8", "surrogatepass")


@cache
def _list_leading_properties(flags: bytes) -> tuple[tuple[str, int], ...]:
    """Return the name and the width of each present property up to the last identifier."""
    present = [(name, width) for flag, name, width in PROPERTIES if flag & int.from_bytes(flags)]
    while present and present[-1][0] not in ID_PROPERTIES:
        present.pop()
    return tuple(present)


def read_id_properties(header: bytes) -> dict[str, bytes]:
    """Return the ``ID_PROPERTIES`` of a validated content header, without decoding its other properties."""
    values = {}
    offset = HEADER.size
    for name, width in _list_leading_properties(header[_FLAGS]):
        if width > 0:
            offset += width
        elif width < 0:
            offset += 4 + int.from_bytes(header[offset : offset + 4])
        else:
            start = offset + 1
            offset = start + header[offset]
            if name in ID_PROPERTIES:
                values[name] = header[start:offset]
    return values


def read_ids(header: bytes, body: bytes) -> dict[str, bytes]:
    """Return the identifiers of a message by their names in ``ID_FIELDS``."""
    task_ids = read_task_ids(decode_selected_headers(header, _TASK_HEADERS), body)
    return read_id_properties(header) | {name: encode_id(value) for name, value in task_ids.items()}


def list_ids(properties: Mapping[str, object], headers: Mapping[str, object]) -> list[str]:
    """Return the distinct identifiers in a decoded header that a selection accepts."""
    values = (*map(properties.get, ID_PROPERTIES), *read_task_ids(headers, b"").values())
    texts = (value for value in values if isinstance(value, str) and value.isprintable())
    return [text for text in dict.fromkeys(texts) if 0 < len(text) <= MAX_ID_CHARS]
