"""Model fields for text that may contain queue names, which can include any character.

See ``naming.escape_for_storage`` for the escaping, and ``translatable`` for stored text that is translated when
displayed.
"""

from __future__ import annotations

from typing import Any

from django.db import models
from django.db.models.functions import Concat, Left, StrIndex
from django.db.models.lookups import IContains

from brokers.text import translatable
from brokers.text.client_data import redact_client_data
from brokers.text.naming import escape_for_storage, map_strings, unescape_stored


def _as_builtin_field(deconstructed: Any) -> Any:
    """Deconstruct as the built-in Django field: the column is the same, so migrations ignore it."""
    name, path, args, kwargs = deconstructed
    builtin_names = {
        "NameField": "CharField",
        "TranslatableTextField": "TextField",
        "EscapedJSONField": "JSONField",
        "RedactedTextField": "TextField",
        "RedactedJSONField": "JSONField",
    }
    return name, f"django.db.models.{builtin_names[path.rpartition('.')[2]]}", args, kwargs


class _EscapedTextMixin(models.Field):
    """Escapes NUL characters and lone surrogates when saving and restores them when loading."""

    def get_prep_value(self, value: Any) -> Any:
        return map_strings(super().get_prep_value(value), escape_for_storage)

    def from_db_value(self, value: Any, expression: object, connection: object) -> Any:
        return map_strings(value, unescape_stored)

    def deconstruct(self) -> Any:
        return _as_builtin_field(super().deconstruct())


class NameField(_EscapedTextMixin, models.CharField):
    """A ``CharField`` for text with AMQP names, which may contain NUL characters and bytes that are not UTF-8."""


class TranslatableTextField(_EscapedTextMixin, models.TextField):
    """Translatable text that may contain names."""

    def get_prep_value(self, value: Any) -> Any:
        return super().get_prep_value(map_strings(value, translatable.serialize))

    def from_db_value(self, value: Any, expression: object, connection: object) -> Any:
        """Return the text in English, with the message ID and arguments that are needed to translate it."""
        return map_strings(super().from_db_value(value, expression, connection), _load_text)


def _load_text(stored: str) -> str:
    """Deserialize a text, and remove the client data that release 1.0.0 stored in it."""
    text = translatable.deserialize(stored)
    if (redacted := redact_client_data(text)) == text:
        return text
    if isinstance(text, translatable.Text):
        return translatable.Text(redacted, map_strings(text.source, redact_client_data))
    return redacted


class RedactedTextField(models.TextField):
    """Text that can quote errors. Loading it removes the client data that release 1.0.0 stored in them."""

    def from_db_value(self, value: Any, expression: object, connection: object) -> Any:
        return map_strings(value, redact_client_data)

    def deconstruct(self) -> Any:
        return _as_builtin_field(super().deconstruct())


class RedactedJSONField(models.JSONField):
    """JSON whose strings are loaded like a ``RedactedTextField``."""

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return map_strings(super().from_db_value(value, expression, connection), redact_client_data)

    def deconstruct(self) -> Any:
        return _as_builtin_field(super().deconstruct())


@TranslatableTextField.register_lookup
class _TextContains(IContains):
    """An ``icontains`` lookup that searches the English text, but not the message ID stored after it."""

    def __init__(self, lhs: Any, rhs: Any) -> None:
        mark = models.Value(translatable.SOURCE_SEPARATOR)
        super().__init__(Left(lhs, StrIndex(Concat(lhs, mark), mark) - 1), rhs)


class EscapedJSONField(models.JSONField):
    """JSON that may contain names and translatable text."""

    def get_prep_value(self, value: Any) -> Any:
        return map_strings(
            super().get_prep_value(value), lambda text: escape_for_storage(translatable.serialize(text))
        )

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Return the stored value, with translatable text in English."""
        loaded = super().from_db_value(value, expression, connection)
        return map_strings(loaded, lambda text: translatable.deserialize(unescape_stored(text)))

    def deconstruct(self) -> Any:
        return _as_builtin_field(super().deconstruct())
