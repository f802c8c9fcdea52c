"""Translates a ``CandidateFilter`` into byte patterns. See ``signs``.

Each condition has two kinds of signs. The first finds the term wherever a user can see it: a mistake there loses a
match. The second finds the masked values that have room for the term, whatever its letters and digits are: a
mistake there lets the time of a search depend on a masked value, but never its result.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import ceil
from typing import Final

from brokers.embedded.engine.control.candidate_filter import MAX_MASKED_NAMES, MAX_WORD_CHARS, CandidateFilter
from brokers.embedded.engine.core.messages.search import Term
from brokers.embedded.engine.core.messages.searchable_body import CONTROL_BYTES
from brokers.embedded.engine.management.reading.signs import (
    MAX_CONDITIONS,
    PLAIN_CHARACTER_CODE,
    STRING_CONTENT,
    Signs,
    any_of,
    escape,
    field_signs,
)
from brokers.text.sensitive_values import MIN_ENCODED_CHARS, TOKEN_MARKER

_ESCAPE: Final = b"(?:%|u00)"
"""Starts the code of a character. A text in which a value is masked is shown without URL and JSON escapes."""
_ESCAPED_WORD: Final = (rb"%(?:[014-7][0-9a-f]|3\d|2[de])", rb"u00(?:[014-7][0-9a-f]|3\d|2[5de])")
"""An escaped character of a word, "@", or one from which another escape can result.

With an exact list of codes, Hyperscan treats each as a literal, and takes more than twice as long.
"""
_EMAIL_CHARACTERS: Final = rb"[-\w./%+#'\\\x80-\xff]*"
_CARD: Final = rb"\d{4}(?:[\s._+-]{0,3}\d){9}"
_DIGIT_GROUPS: Final = rb"[\d\s._+-]*"
"""These are masked together with an adjacent card number."""
_SHORTENED_CARD: Final = rb"\d(?:\.\.\.|\xe2\x80\xa6)"
_UPPERCASE: Final = b"(?-i:[A-Z])"
_ENCODED_CHARACTER: Final = rb"[-\w+/\\]"
"""A character of base64 or hex, in which every rule applies too. JSON may escape the slash."""


def list_conditions(candidates: CandidateFilter) -> list[Signs]:
    """Return conditions that every candidate with a body of plain text meets."""
    is_known = set(candidates.masked_patterns) <= {"card", "email", "token"}
    if not is_known or len(candidates.masked_fields) + len(candidates.masked_headers) > MAX_MASKED_NAMES:
        return []
    containers = tuple(_masked_containers(candidates))
    terms = [Term(name, value) for name, value in candidates.fields[:MAX_CONDITIONS]]
    conditions = [
        (*field_signs(term), *_unescaped_field(term.name), *_masked_strings(candidates, term), *containers)
        for term in terms
    ]
    words = [word[:MAX_WORD_CHARS] for word in candidates.words[:MAX_CONDITIONS] if word]
    conditions += [
        (escape(word.encode()), *_ESCAPED_WORD, *_masked_values(candidates, word), *containers)
        for word in words
    ]
    return conditions[:MAX_CONDITIONS]


def _unescaped_field(name: str) -> Iterator[bytes]:
    """Yield the signs of a body that is JSON only after its escapes have been decoded."""
    key = name.rpartition(".")[2].encode()
    yield from _ESCAPED_WORD
    yield _ESCAPE + b"22" + escape(key[:MAX_WORD_CHARS])
    yield (
        escape(key[-MAX_WORD_CHARS:]) + rb'["\s:[]*' + _ESCAPE + any_of([PLAIN_CHARACTER_CODE, b"22", b"5b"])
    )


def _field_names(candidates: CandidateFilter) -> list[bytes]:
    return [
        b"[-_]?".join(escape(char.encode()) for char in name[-MAX_WORD_CHARS:])
        for name in candidates.masked_fields
    ]


def _header_names(candidates: CandidateFilter) -> list[bytes]:
    """Return patterns for the ends of the names that are masked in a table."""
    special = {"*": rb"[^\x00]*", "?": b".", "-": b"[-_]"}
    return _field_names(candidates) + [
        b"".join(special.get(char) or escape(char.encode()) for char in name[-MAX_WORD_CHARS:])
        for name in candidates.masked_headers
    ]


def _masked_containers(candidates: CandidateFilter) -> Iterator[bytes]:
    """Yield the signs of masked objects, arrays, tables and bytes. A pattern cannot find their ends."""
    if names := _field_names(candidates):
        yield any_of(names) + rb'"\s*:\s*[[{]'
    if names := _header_names(candidates):
        yield any_of(names) + rb"[afx]\x00\x00"


def _masked_strings(candidates: CandidateFilter, term: Term) -> Iterator[bytes]:
    """Yield the signs of masked values that would pass for a property, which has a length but no name."""
    if not term.is_property:
        return
    length = len(term.value) % 256
    if names := _header_names(candidates):
        yield any_of(names) + rb"[sx]\x00.." + escape(bytes([length]))
    if length not in CONTROL_BYTES:  # The length can be a character of a text.
        yield from _masked_values(candidates, (chr(length) + term.value)[:MAX_WORD_CHARS])


def _masked_values(candidates: CandidateFilter, word: str) -> Iterator[bytes]:
    """Yield the signs of masked values that could overlap ``word``, or any other word of its shape."""
    shape = _shape_of(word)
    if names := _field_names(candidates):
        # A value in invalid JSON need not have double quotes.
        yield any_of(names) + rb'"\s*:\s*(?:"%s|[^\s",}][^,}\x00]*)?' % STRING_CONTENT + shape
        # In other notations, all text after the name is masked.
        yield any_of(names) + rb"""(?:[]\\'\s][]\\"'\s]*)?[:=>]"""
        yield b"[<:]" + any_of(names) + rb"\s"
    if names := _header_names(candidates):
        yield any_of(names) + rb"s\x00..(?:.[^\x00-\x08]*)?" + shape
    if "email" in candidates.masked_patterns:
        yield shape + _EMAIL_CHARACTERS + b"@"
        yield b"@" + _EMAIL_CHARACTERS + shape
    if "token" in candidates.masked_patterns:
        yield b"(?-i:%s)" % TOKEN_MARKER.encode()
    if "card" in candidates.masked_patterns:
        yield from _card_numbers(word)
    if candidates.masked_patterns or candidates.masked_fields:
        yield from _encoded_values(word)


def _shape_of(word: str) -> bytes:
    return b"".join(b"[a-z0-9]" if char.isalnum() else escape(char.encode()) for char in word)


def _encoded_values(word: str) -> Iterator[bytes]:
    """Yield the signs of base64 or hex that extends beyond ``word``. The console sends no whole encoded value."""
    shape = _shape_of(word)
    margin = _ENCODED_CHARACTER * max(1, ceil((MIN_ENCODED_CHARS - len(word)) / 2))
    if len(word) < MIN_ENCODED_CHARS and "-" in word and "." not in word:
        # Every UUID has room for a short ID. Unlike the base64 of a text, it usually has no uppercase letter.
        yield _UPPERCASE + _ENCODED_CHARACTER + b"*" + shape
        yield shape + _ENCODED_CHARACTER + b"*" + _UPPERCASE + rb"[^\x00]"  # Not the type tag of a header.
        shape = any_of(
            _shape_of(word[:index]) + _UPPERCASE + _shape_of(word[index + 1 :]) for index in range(len(word))
        )
    yield margin + shape
    yield shape + margin


def _card_numbers(word: str) -> Iterator[bytes]:
    """Yield the signs of a card number that overlaps a run of digits in ``word``, next to the same letters."""
    for run in re.finditer(r"[._-]*\d[\d._-]*", word):
        yield _SHORTENED_CARD
        if before := word[: run.start()]:
            yield _with_any_digits(before) + _DIGIT_GROUPS + _CARD
        elif after := word[run.end() :]:
            yield _CARD + _DIGIT_GROUPS + _with_any_digits(after)
        else:
            yield _CARD


def _with_any_digits(text: str) -> bytes:
    return b"".join(rb"\d" if char.isdigit() else escape(char.encode()) for char in text)
