"""Decodes the JSON of RabbitMQ's management API into the structs of ``responses``.

RabbitMQ's JSON has no schema. Erlang encodes an empty object as ``[]``, and a value that is not available as
``""``, ``"unknown"``, ``"undefined"`` or ``"infinity"``. These rules apply to every field:

- ``[]`` in place of an object is an empty object.
- Any other value of a wrong type makes an optional field None, or gives it its default if it cannot be None.
- A required field that is missing or has a wrong type is an error. It is never a reason to skip an item of a list,
  which would look as if the item had been deleted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo

from brokers.text.json_input import check_json_depth, load_json

MAX_JSON_DEPTH: Final = 64
"""RabbitMQ lets a policymaker store values that are too deep for Python's recursion limit."""
_JSON_TOKEN: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[][{}]', re.DOTALL)
_INVALID_FIELD: Final = re.compile(r" - at `\$\.([^.\[`]+)[^`]*`$")
"""Matches the first field name in the path with which a ``ValidationError`` ends."""


class Response(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A JSON object in a response. Fields that it does not declare are ignored."""


class Columns(Response, frozen=True):
    """A response for which the client requests only the declared fields, with the parameter ``columns``."""


class Mismatch(ValueError):
    """A value does not have its declared type.

    ``field`` is the path of the required field, such as ``queue.name``, or empty for the whole value. It consists
    of declared names, so it reveals nothing about the response.
    """

    def __init__(self, field: str = "") -> None:
        super().__init__(field)
        self.field = field


def decode[T](body: bytes, kind: type[T]) -> T:
    """Decode JSON as ``kind``. Raises ``ValueError``, such as ``Mismatch``, or ``RecursionError``."""
    check_json_depth(body)
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError:
        return convert(msgspec.json.decode(body), kind)


def convert[T](value: object, kind: type[T]) -> T:
    """Convert parsed JSON to ``kind``. Raises ``Mismatch``."""
    converted: T = _convert(value, kind)
    return converted


def _convert(value: object, kind: Any) -> Any:
    origin = get_origin(kind) or kind
    if isinstance(kind, type) and issubclass(kind, Response):
        return _convert_struct(value, kind)
    if origin is UnionType:
        for member in get_args(kind):
            with suppress(Mismatch):  # The next member may match.
                return _convert(value, member)
        raise Mismatch
    if origin in (list, tuple) and isinstance(value, list) and get_args(kind):
        item_kind = get_args(kind)[0]
        return origin(_convert(item, item_kind) for item in value)
    try:
        return msgspec.convert({} if origin is dict and value == [] else value, kind)
    except msgspec.ValidationError:
        raise Mismatch from None  # The original error can quote the value.


def _convert_struct(value: object, kind: type[Response]) -> Response:
    if not isinstance(value, dict) and value != []:
        raise Mismatch
    row = dict(value) if isinstance(value, dict) else {}
    fields = _get_fields(kind)
    # Few fields are invalid, so letting msgspec find them is much faster than checking each field here.
    for _attempt in range(len(fields) + 1):
        try:
            return msgspec.convert(row, kind)
        except msgspec.ValidationError as error:
            match = _INVALID_FIELD.search(str(error))
        if match is None:
            break
        _repair_field(row, fields[match[1]])
    raise Mismatch(next((name for name, field in fields.items() if field.required and name not in row), ""))


def _repair_field(row: dict[str, object], field: FieldInfo) -> None:
    name = field.encode_name
    if isinstance(row[name], dict | list):
        try:
            row[name] = _convert(row[name], field.type)
        except Mismatch as error:
            _discard_field(row, field, error.field)
    else:
        _discard_field(row, field)


def _discard_field(row: dict[str, object], field: FieldInfo, nested_field: str = "") -> None:
    name = field.encode_name
    if field.required:
        raise Mismatch(f"{name}.{nested_field}" if nested_field else name)
    if NoneType in get_args(field.type):
        row[name] = None
    else:
        del row[name]


@cache
def _get_fields(kind: type[Response]) -> dict[str, FieldInfo]:
    return {field.encode_name: field for field in msgspec.structs.fields(kind)}


def select_columns(kind: object) -> dict[str, str]:
    """Return the query that selects the fields of ``kind``, or of its items. It is empty except for ``Columns``."""
    struct = _find_struct(kind)
    if struct is None or not issubclass(struct, Columns):
        return {}
    return {"columns": ",".join(_list_columns(struct))}


def _list_columns(kind: type[Response]) -> Iterator[str]:
    for name, field in _get_fields(kind).items():
        if (nested := _find_struct(field.type)) is None:
            yield name
        else:
            yield from (f"{name}.{column}" for column in _list_columns(nested))


def _find_struct(kind: object) -> type[Response] | None:
    """Return the struct in a type such as ``list[Queue]`` or ``Rate | None``."""
    if isinstance(kind, type) and issubclass(kind, Response):
        return kind
    return next(filter(None, map(_find_struct, get_args(kind))), None)


def prune_json(text: bytes) -> bytes:
    """Replace the arrays and objects below ``MAX_JSON_DEPTH`` with null."""
    pruned = bytearray()
    depth = kept_from = 0
    for token in _JSON_TOKEN.finditer(text):
        if token[0] in b"[{":
            depth += 1
            if depth == MAX_JSON_DEPTH + 1:
                pruned += text[kept_from : token.start()] + b"null"
                kept_from = len(text)
        elif token[0] in b"]}":
            depth -= 1
            if depth == MAX_JSON_DEPTH:
                kept_from = token.end()
    return bytes(pruned) + text[kept_from:]


def sanitize_json(text: bytes) -> bytes:
    """Prune JSON, and replace the characters that are not valid UTF-8. Raises ``ValueError``."""
    document = load_json(prune_json(text).decode(errors="replace"), parse_constant=lambda _name: None)
    return json.dumps(document, ensure_ascii=False).encode(errors="replace")
