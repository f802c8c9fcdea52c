"""Strings that can be stored and later displayed in any language.

Operation messages are written by a worker and read by users in different languages. Wherever text may be
stored, use these functions in place of Django's functions of the same names::

    from brokers.text.translatable import gettext as _
    operation.error = _("%s is not running") % node

The fields in ``name_fields`` store the English text together with its source (message ID and arguments), and
templates render it in the user's language. Logs, exports and the API see a plain ``str``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from typing import Any, Final

from django.apps import apps
from django.utils import translation
from django.utils.functional import lazy
from django.utils.html import escape
from django.utils.safestring import SafeString

from brokers.text import naming
from brokers.text.json_input import load_json

SOURCE_SEPARATOR: Final = "\ufdd1"
"""Separates stored English text from its message ID and arguments. Ordinary text never has this noncharacter."""
_PLACEHOLDER: Final = re.compile(r"%\((\w+)\)")


class Text(str):
    """A translated string that remembers its source (message ID and arguments) for other languages.

    Its value is in the language active at creation, or in English if loaded from the database. The source
    survives ``%``, ``format``, ``+``, ``str`` and use as an exception message. Other operations (f-strings,
    slices) return a plain ``str``.
    """

    source: Any
    """A JSON value: a message ``{"text"}`` with optional ``many`` and ``number`` (plural), ``with`` (``%``
    arguments) or ``fields`` (``format`` arguments); a list of sources to concatenate; or an untranslated
    literal.
    """

    def __new__(cls, text: str, source: Any = None) -> Text:
        instance = super().__new__(cls, text)
        instance.source = text if source is None else source
        return instance

    def __str__(self) -> str:
        return self

    def __html__(self) -> SafeString:
        """Render in the user's language. Templates call this method."""
        return escape(_render(self.source))

    def __mod__(self, values: Any) -> str:
        text = super().__mod__(values)
        return (
            Text(text, {**self.source, "with": _argument_sources(self.source, values)})
            if self._is_unformatted
            else text
        )

    def format(self, *args: Any, **fields: Any) -> str:
        text = super().format(*args, **fields)
        if args or not self._is_unformatted:
            return text
        return Text(
            text, {**self.source, "fields": {name: _source_of(value) for name, value in fields.items()}}
        )

    def __add__(self, other: str) -> str:
        return join_texts("", (self, other))

    def __radd__(self, other: str) -> str:
        return join_texts("", (other, self))

    @property
    def _is_unformatted(self) -> bool:
        """True if this is a message whose placeholders have not been filled in."""
        return isinstance(self.source, dict) and not {"with", "fields"} & self.source.keys()


def gettext(message: str) -> str:
    """Translate like Django's ``gettext``, but return a ``Text``."""
    return _from_source({"text": message})


def gettext_noop(message: str) -> str:
    """Return an English ``Text``, for use at import time, when no language is active."""
    return Text(message, {"text": message})


def ngettext(singular: str, plural: str, number: int) -> str:
    """Translate like Django's ``ngettext``, but return a ``Text``."""
    return _from_source({"text": singular, "many": plural, "number": number})


def format_plural(singular: str, plural: str, count: int, **values: object) -> str:
    """Translate like ``ngettext``, and fill in ``values`` and ``%(count)s``, which gets thousands separators."""
    return ngettext(singular, plural, count) % {"count": f"{count:,}", **values}


gettext_lazy = lazy(gettext, str)
"""Like Django's ``gettext_lazy``. ``str()`` converts the result to a ``Text``."""


def join_texts(separator: str, texts: Iterable[str]) -> str:
    """Join like ``separator.join``, but keep the parts translatable."""
    parts: list[Any] = []
    for text in texts:
        parts += [separator, _source_of(text)] if parts and separator else [_source_of(text)]
    return _from_source(parts)


def starts_with_message(text: str, message: str) -> bool:
    """Return whether the first part of ``text`` has the message ID ``message``, whatever its arguments."""
    source = _source_of(text)
    while isinstance(source, list) and source:
        source = source[0]
    return isinstance(source, dict) and source["text"] == message


def find_number(text: str, singular: str) -> int | None:
    """Return the number of the part of ``text`` whose plural message has the ID ``singular``, or None."""
    sources = [_source_of(text)]
    while sources:
        source = sources.pop()
        if isinstance(source, list):
            sources += source
        elif isinstance(source, dict) and source["text"] == singular:
            return int(source["number"])
    return None


def serialize(text: str) -> str:
    """Return the stored form of ``text``: English, ``SOURCE_SEPARATOR``, and the source as JSON."""
    if isinstance(text, Text):
        with translation.override("en") if apps.ready else nullcontext():
            english = _render(text.source)
        return (
            english
            + SOURCE_SEPARATOR
            + json.dumps(naming.map_strings(text.source, naming.escape_for_storage), separators=(",", ":"))
        )
    return text + SOURCE_SEPARATOR if SOURCE_SEPARATOR in text else text


def deserialize(text: str) -> str:
    """Reverse ``serialize``. The result is in English."""
    english, mark, source = text.rpartition(SOURCE_SEPARATOR)
    if not mark:
        return text
    return Text(english, naming.map_strings(load_json(source), naming.unescape_stored)) if source else english


def _from_source(source: Any) -> Text:
    return Text(_render(source), source)


def _render(source: Any) -> str:
    """Translate a stored message ID into the active language and fill in its arguments."""
    if isinstance(source, list):
        return "".join(map(_render, source))
    if not isinstance(source, dict):
        return str(source)
    text = _translated(source["text"], source.get("many"), source.get("number", 1))
    if "fields" in source:
        return text.format(**_render_mapping(source["fields"]))
    if "with" not in source:
        return text
    values = source["with"]
    return text % (_render_mapping(values) if isinstance(values, dict) else tuple(map(_render_value, values)))


def _translated(message: str, plural: str | None, number: int) -> str:
    if not apps.ready:  # the adapters can be used without Django, and then there are no catalogs
        return message if plural is None or number == 1 else plural
    return translation.gettext(message) if plural is None else translation.ngettext(message, plural, number)


def _render_mapping(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _render_value(value) for name, value in values.items()}


def _render_value(source: Any) -> Any:
    return source if isinstance(source, int | float) else _render(source)


def _argument_sources(message: Mapping[str, Any], values: Any) -> Any:
    """Return a message's format arguments in storable, translatable form. Unused mapping keys are omitted."""
    if isinstance(values, Mapping):
        names = _PLACEHOLDER.findall(message["text"] + message.get("many", ""))
        return {name: _source_of(values[name]) for name in names}
    return [_source_of(value) for value in (values if isinstance(values, tuple) else (values,))]


def _source_of(value: Any) -> Any:
    if isinstance(value, int | float):
        return value
    text = str(value)
    return text.source if isinstance(text, Text) else text
