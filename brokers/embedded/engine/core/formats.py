"""Declares which cluster format introduced a type or a field, and refuses values that a cluster cannot use yet.

A type that is stored or sent to another process has the class attribute ``SINCE_FORMAT``, or else is as old as the
field that holds it. A field that a later format adds has a default, and is annotated as
``Annotated[int, Since(17)]``. Older nodes understand a value as long as each such field has its default.

tests/data/schema.txt describes all of these types. See docs/internals/formats.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from functools import cache
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT


class Since(NamedTuple):
    """Marks a field that ``format`` added, or only the ``values`` that it added to an enum or a ``Literal``."""

    format: int
    values: tuple[object, ...] = ()


class FormatTooOld(Exception):
    """A value needs a newer format than its readers have."""

    def __init__(self, subject: str, required: int, cluster_format: int) -> None:
        super().__init__(
            f"{subject} needs cluster format {required}, but the cluster uses format {cluster_format}. "
            "Upgrade all nodes, and then try again"
        )


class DeclaredField(NamedTuple):
    name: str
    annotation: Any
    default: object
    """``msgspec.NODEFAULT`` if the field is required."""
    since_format: int
    """0 if the field is as old as its type."""


@cache
def get_fields(cls: type) -> tuple[DeclaredField, ...]:
    """Return the fields of a ``Struct``, a dataclass or a ``NamedTuple`` in order. Other types have none."""
    defaults: dict[str, object]
    if issubclass(cls, msgspec.Struct):
        defaults = {
            field.name: field.default
            if field.default_factory is msgspec.NODEFAULT
            else field.default_factory()
            for field in msgspec.structs.fields(cls)
        }
    elif dataclasses.is_dataclass(cls):
        defaults = {field.name: _get_default(field) for field in dataclasses.fields(cls)}
    elif issubclass(cls, tuple) and (names := getattr(cls, "_fields", None)):
        defaults = {name: vars(cls)["_field_defaults"].get(name, msgspec.NODEFAULT) for name in names}
    else:
        return ()
    annotations = get_type_hints(cls, include_extras=True)
    return tuple(
        DeclaredField(name, annotations[name], default, get_since_format(annotations[name]))
        for name, default in defaults.items()
    )


def _get_default(field: dataclasses.Field[object]) -> object:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return msgspec.NODEFAULT if field.default is dataclasses.MISSING else field.default


def get_since_format(annotation: object) -> int:
    markers = getattr(annotation, "__metadata__", ())
    return next((marker.format for marker in markers if isinstance(marker, Since) and not marker.values), 0)


@cache
def _find_markers(annotation: object) -> tuple[Since, ...]:
    if isinstance(annotation, Since):
        return (annotation,)
    return tuple(marker for argument in get_args(annotation) for marker in _find_markers(argument))


@cache
def _is_plain(annotation: Any) -> bool:
    """Return whether ``annotation`` permits only values that every format has, such as numbers and JSON."""
    if arguments := get_args(annotation):
        origin = get_origin(annotation)
        if origin is Annotated:
            return _is_plain(arguments[0])
        return not (isinstance(origin, type) and get_fields(origin)) and all(map(_is_plain, arguments))
    return annotation in (Any, bool, bytes, float, int, str, type(None), ...)


def get_required_format(value: object, annotation: object = None) -> int:
    """Return the oldest format that can represent ``value`` and everything in it, or 0 if every format can."""
    required: int = getattr(type(value), "SINCE_FORMAT", 0)
    cls: type = type(value)
    if fields := get_fields(cls):
        for field in fields:
            if (item := getattr(value, field.name)) != field.default:
                nested = 0 if _is_plain(field.annotation) else get_required_format(item, field.annotation)
                required = max(required, field.since_format, nested)
    elif isinstance(value, Collection) and not isinstance(value, str | bytes | bytearray | memoryview):
        items = value.items() if isinstance(value, Mapping) else value
        required = max([required, *(get_required_format(item, annotation) for item in items)])
    else:
        required = max(
            [required, *(since.format for since in _find_markers(annotation) if value in since.values)]
        )
    return required


def check_format(value: object, cluster_format: int) -> None:
    """Raise ``FormatTooOld`` if readers with ``cluster_format`` cannot use ``value``.

    The value is inspected only during an upgrade, while the cluster's format is older than this release's.
    """
    if cluster_format < NEWEST_FORMAT and (required := get_required_format(value)) > cluster_format:
        raise FormatTooOld(type(value).__name__, required, cluster_format)
