"""Size-limited JSON formatting for untrusted values, which may be arbitrarily large or deep."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import datetime
from typing import Final

MAX_CHARS: Final = 256 * 1024


def format_json(
    value: object, max_chars: int = MAX_CHARS, default: Callable[[object], str] | None = None
) -> str:
    """Return ``value`` as indented JSON, truncated after about ``max_chars`` characters.

    Encoding is lazy and stops at the limit. ``default`` replaces ``json_default`` for values that JSON cannot
    represent.

    Raises ``RecursionError`` if the value is nested too deeply.
    """
    pieces: list[str] = []
    encoder = json.JSONEncoder(indent=2, ensure_ascii=False, default=default or json_default)
    for piece in encoder.iterencode(value):
        pieces.append(piece)
        max_chars -= len(piece)
        if max_chars < 0:
            pieces.append("…")
            break
    # JSON can contain lone surrogates, but a UTF-8 response cannot.
    return "".join(pieces).encode("utf-8", "backslashreplace").decode()


def json_default(value: object) -> str:
    """Convert a non-JSON value to a string. Bytes are decoded as UTF-8 if possible, else as hex."""
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return f"0x{value.hex()}"
    return value.isoformat(" ") if isinstance(value, datetime) else str(value)
