"""Celery's revocations, as far as a queue that holds scheduled tasks must know them. See decision 0170.

A *revocation key* is a 64-bit hash of a task ID, or of a stamp's name and value. A broadcast on Celery's control
exchange has some keys, and it revokes each task that has one of them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import msgspec

from brokers.embedded.engine.core.amqp.properties import decode_properties, decode_selected_headers
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.messages.plain_pickle import read_plain_pickle

CELERY_DUE_HEADER: Final = "eta"
CONTROL_EXCHANGE_SUFFIX: Final = ".pidbox"
REVOCATION_TTL_MS: Final = 3 * 3600 * 1000
"""A revocation also applies to the tasks that arrive within this time (Celery's ``REVOKE_EXPIRES``)."""
MAX_REVOCATIONS: Final = 50_000
"""The number of keys that a queue remembers (Celery's ``REVOKES_MAX``)."""
STAMP_KEY_FLAG: Final = 1 << 63
_EXPIRY_TIME: Final = "2000-01-01T00:00:00+00:00"
_EXPIRED: Final = {"expires": encode_field("expires", _EXPIRY_TIME)}


def _hash(*parts: object) -> int:
    digest = blake2b(repr(parts).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") & ~STAMP_KEY_FLAG


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]


def _list_id_keys(task_ids: object) -> Iterator[int]:
    return (_hash(task_id) for task_id in _as_list(task_ids) if isinstance(task_id, str))


def _list_stamp_keys(stamps: object) -> Iterator[int]:
    if isinstance(stamps, list):  # The command line sends "name=value".
        stamps = dict(item.split("=")[:2] for item in stamps if isinstance(item, str) and "=" in item)
    for name, values in stamps.items() if isinstance(stamps, dict) else ():
        for value in _as_list(values):
            if isinstance(value, str):
                yield _hash(name, value) | STAMP_KEY_FLAG
            elif isinstance(value, int | float):
                yield _hash(name, value + 0) | STAMP_KEY_FLAG  # Drops the subclass that AMQP's decoder adds.


def read_task_keys(header: bytes) -> list[int]:
    """Return the revocation keys in a valid content header, with that of the ID first. Only tasks have any."""
    headers = decode_selected_headers(header, ("task", "id", "stamps"))
    task_id = headers.get("id")
    if not (isinstance(headers.get("task"), str) and isinstance(task_id, str)):
        return []
    return [*_list_id_keys(task_id), *_list_stamp_keys(headers.get("stamps"))]


def may_be_revocation(body: bytes) -> bool:
    """Return whether a broadcast may name one of the commands that ``read_revoked_keys`` knows."""
    return b"revoke" in body or b"terminate" in body


def read_revoked_keys(header: bytes, body: bytes) -> Iterator[int]:
    """Return the keys that a broadcast revokes, which are none for other commands.

    Raises:
        ValueError: The body is malformed, or its serializer is not JSON, MessagePack or pickle.
    """
    match _decode_body(decode_properties(header).content_type, body):
        case {"method": "revoke" | "terminate", "arguments": {"task_id": task_ids}}:
            return _list_id_keys(task_ids)
        case {"method": "revoke_by_stamped_headers", "arguments": {"headers": stamps}}:
            return _list_stamp_keys(stamps)
    return iter(())


def _decode_body(content_type: str | None, body: bytes) -> object:
    try:
        if content_type == "application/json":
            return json.loads(body)
        if content_type == "application/x-msgpack":
            return msgspec.msgpack.decode(body)
    except (RecursionError, msgspec.DecodeError) as error:
        raise ValueError("its body is malformed") from error
    if content_type == "application/x-python-serialize":
        return read_plain_pickle(body)
    raise ValueError("its serializer is not json, msgpack or pickle")


def is_marked_revoked(header: bytes) -> bool:
    """Return whether a valid content header is a result of ``mark_revoked``, as in a restored or moved copy."""
    if _EXPIRED["expires"] not in header:
        return False
    return decode_selected_headers(header, ("expires",)).get("expires") == _EXPIRY_TIME


def mark_revoked(header: bytes) -> bytes:
    """Return a task's content header with an expiry time in the past.

    Any worker discards such a task on receipt, and records it as revoked in the result backend and in its chord,
    even if the worker has never seen the revocation.
    """
    return rewrite_header(header, _EXPIRED)
