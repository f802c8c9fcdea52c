"""Derives response schemas from the dataclasses of the cluster's status, so that no field is declared twice."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Collection, Mapping
from functools import cache, partial, reduce
from itertools import pairwise
from operator import or_
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from pydantic import Field, create_model
from pydantic.config import JsonDict

from mqconsole.api.base import ResponseSchema

_SCHEMAS: Final[dict[type, type[ResponseSchema]]] = {}
"""The schema of each dataclass. Declare it before the schemas that contain it."""


def with_fields_of[Schema: ResponseSchema](
    row_type: type, hidden: Collection[str] = ()
) -> Callable[[type[Schema]], type[Schema]]:
    """Add the fields of the dataclass ``row_type``, except the ``hidden`` ones, to the decorated schema.

    All of them are required, and their docstrings become their descriptions.
    """

    def derive(schema: type[Schema]) -> type[Schema]:
        annotations = get_type_hints(row_type)
        if unknown := set(hidden) - annotations.keys():
            raise TypeError(f"{row_type.__name__} has no fields {sorted(unknown)}; remove them from 'hidden'")
        fields: dict[str, Any] = {
            name: (_to_json_type(annotation), Field(json_schema_extra=partial(_describe, row_type, name)))
            for name, annotation in annotations.items()
            if name not in hidden
        }
        derived = create_model(
            schema.__name__, __base__=schema, __doc__=schema.__doc__, __module__=schema.__module__, **fields
        )
        _SCHEMAS[row_type] = derived
        return derived

    return derive


def _to_json_type(annotation: Any) -> Any:
    """Replace the immutable containers in ``annotation`` with those of JSON, and dataclasses with their schemas."""
    origin = get_origin(annotation)
    arguments = [_to_json_type(argument) for argument in get_args(annotation)]
    if origin in (Union, UnionType):
        return reduce(or_, arguments)
    if origin is tuple and arguments[-1] is ...:
        return list.__class_getitem__(arguments[0])
    if origin is Mapping:
        return dict.__class_getitem__(tuple(arguments))
    return Any if annotation is object else _SCHEMAS.get(annotation, annotation)


def _describe(row_type: type, name: str, json_schema: JsonDict) -> None:
    # This runs only for the OpenAPI document, so a process does not parse source code when it starts.
    for cls in row_type.__mro__[:-1]:
        if docstring := _read_field_docstrings(cls.__module__).get((cls.__name__, name)):
            json_schema["description"] = re.sub(r"\bNone\b", "null", docstring).replace("``", "`")
            return


@cache
def _read_field_docstrings(module: str) -> Mapping[tuple[str, str], str]:
    """Return the docstring of each field in ``module``, by the names of its class and of the field."""
    docstrings = {}
    for cls in ast.parse(inspect.getsource(sys.modules[module])).body:
        if not isinstance(cls, ast.ClassDef):
            continue
        for statements in pairwise(cls.body):
            match statements:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docstrings[cls.name, name] = inspect.cleandoc(text)
    return docstrings
