"""Encode arbitrary virtual host and queue names for URLs, element IDs and the database."""

from __future__ import annotations

import re
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

_ESCAPED = re.compile(r"~([0-9A-F]{2})")
_UNSAFE = re.compile(r"[~/\\\udc80-\udcff]")
_TO_STORED = {0: "\u2400", 0x2400: "\ufdd0"} | {
    0xD800 + offset: chr(0xEF000 + offset) for offset in range(0x800)
}
_LITERAL_PREFIX = "\ufdd1"
_TO_STORED |= {code: _LITERAL_PREFIX + chr(code) for code in (0xFDD0, 0xFDD1, *range(0xEF000, 0xEF800))}
_FROM_STORED = {stored: chr(original) for original, stored in _TO_STORED.items()}
_STORED_ESCAPE = re.compile("\u2400|\ufdd1\ufdd1|\ufdd1?[\ufdd0\U000ef000-\U000ef7ff]")


class NameConverter:
    """A URL path converter for arbitrary names. "/" is written as ~2F, as in .../~2F/...

    Percent-encoding does not work because servers decode %2F before Django sees the path. The names "." and
    ".." are escaped too, because browsers resolve them as relative paths, and so are non-UTF-8 bytes.
    """

    regex = "[^/]+"

    def to_python(self, value: str) -> str:
        """Decode a path segment to a name."""
        return _ESCAPED.sub(lambda match: bytes.fromhex(match[1]).decode("utf-8", "surrogateescape"), value)

    def to_url(self, value: str) -> str:
        """Encode a name as a path segment. Django percent-encodes the remaining characters."""
        if value in (".", ".."):
            return value.replace(".", "~2E")
        return _UNSAFE.sub(lambda match: f"~{ord(match[0]) & 0xFF:02X}", value)


def replace_unprintable(text: str) -> str:
    """Replace control characters except newlines. A name that a client chose can contain terminal commands."""
    return "".join(char if char.isprintable() or char == "\n" else "?" for char in text)


def queue_name(vhost: str, name: str) -> str:
    """Return a queue's display name, prefixed with its virtual host unless that is "/"."""
    return name if vhost == "/" else f"{vhost}: {name}"


def dom_id(*names: str) -> str:
    """Return a safe element ID for ``names`` that is identical in every process."""
    digest = blake2b("\0".join(names).encode("utf-8", "surrogatepass"), digest_size=9).hexdigest()
    return f"x{digest}"


def escape_for_storage(name: str) -> str:
    """Escape ``name`` for storage. The result has no more characters than ``name`` has bytes.

    PostgreSQL rejects NUL, so it is replaced with U+2400 (the symbol for NUL). A literal U+2400 becomes a
    Unicode noncharacter, so that ``unescape_stored`` can distinguish the two. No database stores lone surrogates,
    which stand for bytes that are not UTF-8, so they become unassigned code points. If ``name`` itself contains
    such a replacement, that character gets a prefix.
    """
    return name.translate(_TO_STORED)


def unescape_stored(name: str) -> str:
    """Reverse ``escape_for_storage``."""
    return _STORED_ESCAPE.sub(lambda match: _FROM_STORED[match[0]], name)


def map_strings(value: Any, transform: Callable[[str], str]) -> Any:
    """Return a JSON-like value with ``transform`` applied to every string, including keys."""
    if isinstance(value, str):
        return transform(value)
    if isinstance(value, dict):
        return {map_strings(name, transform): map_strings(item, transform) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [map_strings(item, transform) for item in value]
    return value
