"""Wildcard patterns for roles, alert rules, notification routes, token scopes and searches.

Each part between two stars matches at its first occurrence, so nothing backtracks. A pattern that exceeds a limit
matches nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import AnyStr, Final

EVERYTHING: Final = "*"
MAX_PATTERN_CHARS: Final = 2000
MAX_SEARCH_PARTS: Final = 32
"""The words of a search plus its wildcards. Each is compared with every row."""


def matches_parts[AnyStr: (bytes, str)](parts: Sequence[AnyStr], text: AnyStr) -> bool:
    """Return whether ``text`` consists of the literal ``parts``, with any text between them."""
    if len(parts) == 1:
        return text == parts[0]
    first, last = parts[0], parts[-1]
    position = len(first)
    end = len(text) - len(last)
    if position > end or not text.startswith(first) or not text.endswith(last):
        return False
    for part in parts[1:-1]:
        position = text.find(part, position, end)
        if position < 0:
            return False
        position += len(part)
    return True


def parse_search(search: str) -> list[list[str]] | None:
    """Split each word of ``search`` at its stars. Return None if the search exceeds a limit."""
    if len(search) > MAX_PATTERN_CHARS:
        return None
    words = [word.split("*") for word in search.split()]
    return words if sum(map(len, words)) <= MAX_SEARCH_PARTS else None


def search_matcher(search: str) -> Callable[[Iterable[object]], bool]:
    """Return a case-insensitive predicate that tests a collection of strings against ``search``.

    Every word must be a substring of one of the strings. A word with the wildcard ``*`` must match a whole
    string.
    """
    words = parse_search(search.casefold())

    def matches(texts: Iterable[object]) -> bool:
        folded = [text.casefold() for text in texts if isinstance(text, str)]
        return words is not None and all(
            any(parts[0] in text if len(parts) == 1 else matches_parts(parts, text) for text in folded)
            for parts in words
        )

    return matches


def matches_wildcard(pattern: str, name: str) -> bool:
    """Return whether ``name`` matches one pattern with the wildcards ``*`` and ``?``."""
    return len(pattern) <= MAX_PATTERN_CHARS and _compile(pattern, is_list=False).fullmatch(name) is not None


def matcher(pattern: str, excluded: str = "") -> Callable[[str], bool]:
    """Return a predicate for names that match ``pattern`` but not ``excluded``.

    Both are comma-separated lists of patterns with ``*`` and ``?``. An empty list matches nothing.
    """
    if pattern == EVERYTHING and not excluded:
        return lambda name: True
    if max(len(pattern), len(excluded)) > MAX_PATTERN_CHARS:
        return lambda name: False
    included_regex = _compile(pattern, is_list=True)
    excluded_regex = _compile(excluded, is_list=True)
    return lambda name: included_regex.fullmatch(name) is not None and not excluded_regex.fullmatch(name)


@lru_cache(maxsize=1024)
def _compile(pattern: str, *, is_list: bool) -> re.Pattern[str]:
    items = [*filter(None, map(str.strip, pattern.split(",")))] if is_list else [pattern]
    return re.compile("|".join(map(_translate, items)) if items else "(?!)", re.DOTALL)


def _translate(pattern: str) -> str:
    first, *others = (".".join(map(re.escape, part.split("?"))) for part in pattern.split("*"))
    if not others:
        return first
    *middle, last = others
    return first + "".join(f"(?>.*?{part})" for part in middle if part) + f".*{last}"


def literal_names(pattern: str) -> tuple[str, ...]:
    """Return the parts of ``pattern`` that contain no wildcards."""
    parts = (part.strip() for part in pattern.split(","))
    return tuple(part for part in parts if part and not {"*", "?"} & set(part))
