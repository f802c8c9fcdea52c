"""The base classes of the operations' result and cursor models (docs/design/operations.md#one-definition).

Field names are keys of ``Operation.result`` and ``Operation.cursor``, and the API returns a result as it is stored.
Other releases read and write the same rows, so a field cannot be renamed, and a new field needs a default.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Annotated, Any, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field, GetCoreSchemaHandler, ValidationError
from pydantic_core import CoreSchema, core_schema

logger = logging.getLogger(__name__)

# Pydantic ignores the field options in an alias that a ``type`` statement defines.
T = TypeVar("T")

OmitIfNone = Annotated[T | None, Field(exclude_if=lambda value: value is None)]
"""An optional field whose key is absent from the JSON, instead of null. Its default must be None."""
OmitIfEmpty = Annotated[T, Field(exclude_if=lambda value: not value)]
"""A field whose key is absent from the JSON while it is empty, zero or false. Its default must be that value."""


class StoredModel(BaseModel):
    """Data that is stored as JSON with an operation. Use it directly for the parts of a result or a cursor.

    Fields hold JSON types, tuples, dataclasses and other stored models. For a key that cannot be a field's name,
    such as ``from``, set both ``validation_alias`` and ``serialization_alias``.
    """

    model_config = ConfigDict(
        validate_by_name=True, serialize_by_alias=True, hide_input_in_errors=True, defer_build=True
    )

    @classmethod
    def __get_pydantic_core_schema__(
        cls, source: type[BaseModel], handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        schema = handler(source)
        _preserve_strings(schema, cls, handler, visited=set())
        return schema

    @classmethod
    def load(cls, stored: Mapping[str, Any]) -> Self:
        """Build the model from its JSON. Raises ``ValidationError``.

        Unknown keys are ignored, because another release may have stored them.
        """
        return cls.model_validate(stored)

    @classmethod
    def load_or_none(cls, stored: Mapping[str, Any]) -> Self | None:
        """Return None if ``stored`` is empty or does not match, so that a page can still show its operation."""
        if not stored:
            return None
        try:
            return cls.load(stored)
        except ValidationError as error:
            logger.debug("stored data is not a %s: %s", cls.__name__, error)
            return None

    def as_json(self) -> dict[str, Any]:
        """Return a copy of the data in its stored form."""
        # Pydantic's JSON mode would corrupt lone surrogates, and drop the source of translatable text.
        return self.model_dump()


def _preserve_strings(schema: Any, model: type, handler: GetCoreSchemaHandler, visited: set[int]) -> None:
    """Make every ``str`` in the core schema of ``model`` accept a string without copying it.

    Pydantic converts a subclass to ``str``, so a ``translatable.Text`` would lose its translations. It also
    rejects such a text if it quotes an AMQP name that is not valid UTF-8.
    """
    if not isinstance(schema, dict | list | tuple) or id(schema) in visited:
        return
    visited.add(id(schema))
    children = schema
    if isinstance(schema, dict):
        if schema == {"type": "str"}:
            schema.update(core_schema.is_instance_schema(str))
            return
        if schema.get("type") == "model" and schema["cls"] is not model:
            return  # The schema belongs to the other model.
        children = list(schema.values())
        if schema.get("type") == "definition-ref":
            children = [handler.resolve_ref_schema(schema)]
    for child in children:
        _preserve_strings(child, model, handler, visited)


class Result(StoredModel):
    """The result of an operation. A failed verification stores its findings under the key ``problems``."""


class Cursor(StoredModel):
    """The state from which a background operation resumes.

    Every field has a default, and the defaults describe a run that has not started. A run may change its cursor
    in place, because the worker saves each step before the next one starts.
    """
