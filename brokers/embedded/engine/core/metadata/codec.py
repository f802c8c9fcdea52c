"""Encodes the declared types of the metadata group as JSON.

msgspec validates the decoded values, but cannot write them: its JSON has no lone surrogates, which stand for the
bytes of a name that is not UTF-8, and it loses the types of AMQP table values. Those have the ``$`` forms of
``table_values``. A field that has its default is omitted, so an older release can read a value until a newer
field is used. The defaults are therefore part of the format.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache, reduce
from operator import or_
from types import UnionType
from typing import Any, Final, get_args, get_origin

import msgspec

from brokers.embedded.engine.core.formats import get_fields
from brokers.embedded.engine.core.messages import table_values

_PLAIN_TYPES: Final = frozenset({str, int, bool, type(None)})
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def get_union(base: type) -> Any:
    """Return the tagged union of the classes that derive from ``base`` and have no subclasses themselves."""
    return reduce(or_, map(get_union, base.__subclasses__())) if base.__subclasses__() else base


def encode(value: object) -> bytes:
    """Serialize a value without validating it. Raise ``TypeError`` if a part of it has no encoding."""
    return _ENCODER.encode(to_json(value)).encode("ascii")


def _is_json(annotation: object) -> bool:
    """Return whether ``annotation`` permits only values that need no conversion, such as a tuple of integers."""
    if get_origin(annotation) in (tuple, Sequence, UnionType):
        return all(map(_is_json, get_args(annotation)))
    return annotation is ... or annotation in _PLAIN_TYPES


@cache
def _get_layout(cls: type) -> tuple[dict[str, object], dict[str, object], set[str], bool]:
    """Return the tag of a type, the defaults of its fields, those to convert, and whether it is an array."""
    config = getattr(cls, "__struct_config__", None)
    tag = {config.tag_field: config.tag} if config and config.tag else {}
    defaults = {field.name: field.default for field in get_fields(cls)}
    nested = {field.name for field in get_fields(cls) if not _is_json(field.annotation)}
    return tag, defaults, nested, config.array_like if config else issubclass(cls, tuple)


def to_json(value: Any) -> Any:
    cls: type = type(value)
    if cls in _PLAIN_TYPES:
        return value
    tag, defaults, nested, is_array = _get_layout(cls)
    if defaults and is_array:
        names = [*defaults]
        while names and getattr(value, names[-1]) == defaults[names[-1]]:
            names.pop()
        items = [to_json(getattr(value, name)) if name in nested else getattr(value, name) for name in names]
        return [*tag.values(), *items]
    if defaults:
        fields = tag.copy()
        for name, default in defaults.items():
            if (item := getattr(value, name)) != default:
                fields[name] = to_json(item) if name in nested else item
        return fields
    if isinstance(value, (list, tuple)):
        return [*map(to_json, value)]
    if not isinstance(value, (dict, Mapping)):
        return value if isinstance(value, str) else table_values.to_json(value)
    table = {str(key): to_json(item) for key, item in value.items()}
    return {"$table": table.popitem()} if _is_escaped(table) else table


def _is_escaped(table: dict[str, Any]) -> bool:
    return len(table) == 1 and next(iter(table)).startswith("$")


def _unescape(table: dict[str, Any]) -> object:
    if len(table) != 1 or not _is_escaped(table):
        return table
    return dict([table["$table"]]) if "$table" in table else table_values.from_json(table)


def parse(data: bytes) -> Any:
    """Return the untyped content of the output of ``encode``. Raise ``ValueError`` if it is malformed."""
    try:
        # Without a depth limit, because every replica must apply what an earlier release has accepted.
        return json.loads(data, object_hook=_unescape)  # noqa: TID251
    except (TypeError, ArithmeticError) as error:
        raise ValueError(f"malformed table value: {error!r}") from error


def decode[Value](data: bytes, cls: type[Value]) -> Value:
    """Deserialize and validate a value. Raise ``ValueError`` if it is malformed or has an unknown field."""
    content = parse(data)
    value = msgspec.convert(content, cls)
    _reject_unknown_fields(content, value)
    return value


def _reject_unknown_fields(content: Any, value: Any) -> None:
    """Reject the unknown fields that msgspec has skipped. It has no option for that in a dataclass."""
    if content is value:
        return
    cls: type = type(value)
    tag, defaults, nested, is_array = _get_layout(cls)
    if defaults:
        names = [*tag, *defaults]
        if is_array:
            content = dict(zip([*names, f"number {len(names)}"], content, strict=False))
        if unknown := content.keys() - names:
            raise ValueError(f"{cls.__name__} has no field {min(unknown)}")
        for name in content.keys() & nested:
            _reject_unknown_fields(content[name], getattr(value, name))
    elif isinstance(value, dict):
        _reject_unknown_fields([*content.values()], [*value.values()])
    elif isinstance(value, list | tuple):
        for pair in zip(content, value, strict=True):
            _reject_unknown_fields(*pair)
