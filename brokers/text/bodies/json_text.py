"""Formats and highlights JSON token by token.

Parsing JSON into Python values changes numbers and escapes, and drops duplicate keys. These functions only
change the white space between tokens.
"""

from __future__ import annotations

import re
from decimal import Decimal
from html import escape
from typing import Final

from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from brokers.text.json_input import load_json

MAX_HIGHLIGHTED_CHARS: Final = 32 * 1024
"""Size limit for highlighting JSON. Markup multiplies its size, and one page can show 100 message bodies."""
_INDENT: Final = "  "
# The closing quote is optional so that a truncated text is still scanned in linear time.
_STRING: Final = r'"(?:[^"\\]++|\\.)*+"?'
JSON_TOKEN: Final = re.compile(rf"{_STRING}|\{{\s*\}}|\[\s*\]|[][{{}}:,]|[^][{{}}:,\s]+")
_HIGHLIGHTED_TOKEN: Final = re.compile(
    rf"(?P<key>{_STRING}(?=:))|(?P<string>{_STRING})|(?P<number>-?\d[-+.\deE]*)|(?P<literal>true|false|null)"
    r"|[][{}:,\s]+|."
)


def is_json(text: str) -> bool:
    """Return whether ``text`` is a JSON object or array."""
    if not text.lstrip().startswith(("{", "[")):
        return False
    try:
        load_json(text, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        return False
    return True


def indent_json(text: str, max_chars: int) -> tuple[str, bool]:
    """Indent valid JSON. Return at most ``max_chars`` of the result, and whether it is complete."""
    pieces: list[str] = []
    depth = length = 0
    for match in JSON_TOKEN.finditer(text):
        piece = match[0]
        if piece in ("{", "["):
            depth += 1
            piece += "\n" + _INDENT * depth
        elif piece in ("}", "]"):
            depth -= 1
            piece = "\n" + _INDENT * depth + piece
        elif piece == ",":
            piece += "\n" + _INDENT * depth
        elif piece == ":":
            piece += " "
        elif piece[0] in "{[":
            piece = piece[0] + piece[-1]
        pieces.append(piece)
        length += len(piece)
        if length > max_chars:
            return "".join(pieces)[:max_chars], False
    return "".join(pieces), True


def highlight_json(text: str) -> SafeString:
    """Return indented JSON as escaped HTML, with tokens in spans of the classes ``json-key``, ``json-string``,
    ``json-number`` and ``json-literal``."""
    highlighted = _HIGHLIGHTED_TOKEN.sub(_markup, text[:MAX_HIGHLIGHTED_CHARS])
    return SafeString(highlighted + escape(text[MAX_HIGHLIGHTED_CHARS:]))


def _markup(match: re.Match[str]) -> str:
    text = escape(match[0])
    return f'<span class="json-{match.lastgroup}">{text}</span>' if match.lastgroup else text


class InexactNumber(ValueError):
    """A number has more digits than an AMQP double can hold."""


def exact_float(number: str) -> float:
    """Parse a float for ``json.loads(parse_float=...)``. Raise ``InexactNumber`` if it would be rounded."""
    value = float(number)
    try:
        is_exact = Decimal(repr(value)) == Decimal(number)
    except ArithmeticError:  # the exponent is out of range
        is_exact = False
    if not is_exact:
        raise InexactNumber(
            _(
                "The number %(number).60s would be rounded to %(value)r. Put it in quotes to send it as a string."
            )
            % {"number": number, "value": value}
        )
    return value
