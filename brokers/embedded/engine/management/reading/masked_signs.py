"""Translates a ``CandidateFilter`` into byte patterns. See ``signs``.

Each condition has two kinds of signs. The first finds the term wherever a user can see it: a mistake there loses a
match. The second finds the masked values that have room for the term, whatever its letters and digits are: a
mistake there lets the time of a search depend on a masked value, but never its result.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from brokers.embedded.engine.control.candidate_filter import MAX_MASKED_NAMES, CandidateFilter
from brokers.embedded.engine.core.messages.search import Term
from brokers.embedded.engine.management.reading.signs import (
    MAX_CONDITIONS,
    PLAIN_CHARACTER_CODE,
    STRING_CONTENT,
    Signs,
    any_of,
    escape,
    field_signs,
)

MAX_WORD_CHARS: Final = 40
_ESCAPE: Final = b"(?:%|u00)"
"""Starts the code of a character. A text in which a value is masked is shown without URL and JSON escapes."""
_ESCAPED_WORD: Final = (rb"%(?:[014-7][0-9a-f]|3\d|2[de])", rb"u00(?:[014-7][0-9a-f]|3\d|2[5de])")
"""An escaped character of a word, "@", or one from which another escape can result.

With an exact list of codes, Hyperscan treats each as a literal, and takes more than twice as long.
"""
_EMAIL_CHARACTERS: Final = rb"[-\w./%+#'\\\x80-\xff]*"
_CARD_SEPARATOR: Final = rb"[\s._+-]{0,3}"
_CARD: Final = rb"\d{4}(?:%s\d){9}" % _CARD_SEPARATOR
_TOKEN_START: Final = rb"(?:bearer|basic) +|eyj|[sr]k_|sk-|gh[pousr]_|github_pat_|glpat-|xox[a-z]-|akia|aiza"
_ENCODED_RUN: Final = rb"[^a-z0-9+/][a-z0-9+/]{16}"
"""Base64 or hex, in which every rule applies too."""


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
    """Yield the signs of masked objects, arrays and tables. A pattern cannot find their ends."""
    if names := _field_names(candidates):
        yield any_of(names) + rb'"\s*:\s*[[{]'
    if names := _header_names(candidates):
        yield any_of(names) + rb"[af]\x00\x00"


def _masked_strings(candidates: CandidateFilter, term: Term) -> Iterator[bytes]:
    """Yield the sign of masked headers as long as the term's value, which would pass for a nameless property."""
    if term.is_property and (names := _header_names(candidates)):
        yield any_of(names) + rb"[sx]\x00.." + escape(bytes([len(term.value) % 256]))


def _masked_values(candidates: CandidateFilter, word: str) -> Iterator[bytes]:
    """Yield the signs of masked values that could contain ``word``, or any other word of its shape."""
    shape = b"".join(b"[a-z0-9]" if char.isalnum() else escape(char.encode()) for char in word)
    if names := _field_names(candidates):
        yield any_of(names) + rb'"\s*:\s*(?:"%s|[-+.\w]*)' % STRING_CONTENT + shape
        # In other notations, all text after the name is masked.
        yield any_of(names) + rb"""(?:[]\\'\s][]\\"'\s]*)?[:=>]"""
        yield b"[<:]" + any_of(names) + rb"\s"
    if names := _header_names(candidates):
        yield any_of(names) + rb"[sx]\x00...[^\x00-\x08]*" + shape
    if "email" in candidates.masked_patterns:
        yield shape + _EMAIL_CHARACTERS + b"@"
        yield b"@" + _EMAIL_CHARACTERS + shape
    if "token" in candidates.masked_patterns:
        yield rb"[^a-z0-9](?:%s)[-\w.~+/=#]*" % _TOKEN_START + shape
        yield b"private key"
    if "card" in candidates.masked_patterns:
        yield from _card_numbers(word)
    if word.isalnum() and (candidates.masked_patterns or candidates.masked_fields):
        yield _ENCODED_RUN


def _card_numbers(word: str) -> Iterator[bytes]:
    """Yield the signs of a card number that overlaps a run of digits in ``word``, next to the same letters."""
    for run in re.finditer(r"[._-]*\d[\d._-]*", word):
        if before := word[: run.start()]:
            yield _with_any_digits(before) + _CARD_SEPARATOR + _CARD
        elif after := word[run.end() :]:
            yield _CARD + rb"[\d\s._+-]*" + _with_any_digits(after)
        else:
            yield _CARD


def _with_any_digits(text: str) -> bytes:
    return b"".join(rb"\d" if char.isdigit() else escape(char.encode()) for char in text)
