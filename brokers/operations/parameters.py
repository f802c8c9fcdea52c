"""What values the parameters of operations take, as JSON Schema.

One that has a ``default`` may be left out, or be null.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any, Final

Schema = Mapping[str, Any]

TEXT: Final[Schema] = {"type": "string", "maxLength": 255}
LONG_TEXT: Final[Schema] = {"type": "string"}
INTEGER: Final[Schema] = {"type": "integer"}
NUMBER: Final[Schema] = {"type": "integer", "minimum": 0}
TRUTH: Final[Schema] = {"type": "boolean"}
OBJECT: Final[Schema] = {"type": "object"}
TEXTS: Final[Schema] = {"type": "array", "maxItems": 1000, "items": TEXT}
NUMBERS: Final[Schema] = {"type": "array", "maxItems": 1000, "items": NUMBER}
KEY: Final[Schema] = {"type": "array", "minItems": 2, "maxItems": 2, "items": {"type": "string"}}
KEYS: Final[Schema] = {"type": "array", "maxItems": 1000, "items": KEY}
"""Queues: pairs of virtual host and name."""


def takes(**parameters: Schema) -> Mapping[str, Schema]:
    """What an operation takes: the schemas of its parameters by their names."""
    return parameters


def optional(schema: Schema, default: object = None) -> Schema:
    """``schema`` for what may be left out."""
    return {**schema, "type": [schema["type"], "null"], "default": default}


def schema_of(parameters: Mapping[str, Schema]) -> dict[str, Any]:
    """The schema of an object with these properties and no others."""
    needed = [name for name, schema in parameters.items() if "default" not in schema]
    required = {"required": needed} if needed else {}
    return {"type": "object", "properties": dict(parameters), "additionalProperties": False, **required}


def read(parameters: Mapping[str, Schema], given: object) -> dict[str, Any]:
    """What a program gave, with what it left out. Raises ``ValueError`` that says what is wrong with it."""
    # Few programs need it, and it makes the start of all of them longer.
    from jsonschema import Draft4Validator
    from jsonschema.exceptions import best_match

    # In the schemas of draft 4, 5.0 is no integer: Python's 5.0 isn't one either.
    error = best_match(Draft4Validator(schema_of(parameters)).iter_errors(given))
    if error is not None:
        raise ValueError(f"{error.json_path.replace('$', 'params', 1)}: {error.message:.200}")
    left_out = {name: schema["default"] for name, schema in parameters.items() if "default" in schema}
    return {**deepcopy(left_out), **given}  # type: ignore[dict-item]  # the schema says that it is an object
