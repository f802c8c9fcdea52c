"""Finds, in one pass over raw log bytes, the few messages that a search has to decode."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

import hyperscan

from brokers.embedded.engine.core.messages.searchable_body import (
    COMPRESSION_HEADER,
    CONTROL_BYTES,
    is_text_declaration,
    is_utf8,
    plain_declaration,
)
from brokers.embedded.engine.management.reading.jobs import Prefilter
from brokers.embedded.engine.management.reading.signs import (
    HEADER_START,
    MAX_LITERAL_BYTES,
    Signs,
    any_of,
    escape,
)
from brokers.text.content_encoding import COMPRESSION_MAGIC

MAX_DECLARATIONS: Final = 32
MIN_BYTES_PER_HIT: Final = 256
"""With denser hits, examining every message is faster than reporting them."""
_LITERAL: Final = re.compile(rb"(?:\\x..)+")
_CONTROL_BYTE: Final = (b"[%s]" % escape(CONTROL_BYTES),)
_FLAGS_WITHOUT_CONTENT_PROPERTIES: Final = frozenset(bytes([flags]) for flags in range(0x40))

_log = logging.getLogger(__name__)


class HyperscanPrefilter(Prefilter):
    """Reports the signs of a match, and all messages whose stored bytes may differ from their text.

    These are compressed bodies, and any content type or encoding that has not yet been seen to be plain.
    """

    def __init__(self) -> None:
        self._plain_declarations = frozenset[bytes]()

    def learn(self, header: bytes) -> None:
        declaration = plain_declaration(header)
        known = self._plain_declarations
        if (
            declaration not in known
            and 0 < len(declaration) <= MAX_LITERAL_BYTES
            and len(known) < MAX_DECLARATIONS
        ):
            self._plain_declarations |= {declaration}

    def find(self, signs: Signs, data: bytes | memoryview, *, needs_text: bool = False) -> list[int] | None:
        markers = _list_markers(self._plain_declarations, needs_text)
        # One pass is faster, but it takes ten times as long to compile unless the signs are literals.
        is_literal = all(map(_LITERAL.fullmatch, signs))
        databases = [_compile(signs, markers)] if is_literal else [_compile(signs, ()), _compile((), markers)]
        return _scan(databases, data, 1 + len(data) // MIN_BYTES_PER_HIT)

    def may_contain(self, signs: Signs, data: bytes) -> bool:
        return _scan([_compile(signs, ())], data, 0) is None

    def is_text(self, data: bytes) -> bool:
        return is_utf8(data) and not self.may_contain(_CONTROL_BYTE, data)


def _scan(
    databases: list[hyperscan.Database | None], data: bytes | memoryview, max_hits: int
) -> list[int] | None:
    """Return the offset of the last byte of each hit, or None if there may be more than ``max_hits``."""
    offsets: list[int] = []

    def on_hit(_pattern: int, _start: int, end: int, _flags: int, _context: object) -> bool:
        offsets.append(end - 1)
        return len(offsets) > max_hits

    for database in databases:
        if database is None:
            return None
        try:
            database.scan(data, match_event_handler=on_hit)  # type: ignore[type-var]  # It accepts any buffer.
        except hyperscan.ScanTerminated:
            return None
    return offsets


@lru_cache(maxsize=2)
def _list_markers(plain_declarations: frozenset[bytes], needs_text: bool) -> Signs:
    """Return the case-sensitive signs of a message whose stored bytes may differ from its text."""
    if needs_text:
        plain_declarations = frozenset(filter(is_text_declaration, plain_declarations))
    other_declaration = HEADER_START + _match_none_of(plain_declarations | _FLAGS_WITHOUT_CONTENT_PROPERTIES)
    return (*COMPRESSION_MAGIC.pattern.split(b"|"), escape(COMPRESSION_HEADER), other_declaration)


@lru_cache(maxsize=32)
def _compile(signs: Signs, markers: Signs) -> hyperscan.Database | None:
    flags = [hyperscan.HS_FLAG_DOTALL | hyperscan.HS_FLAG_CASELESS] * len(signs)
    flags += [hyperscan.HS_FLAG_DOTALL] * len(markers)
    try:
        database = hyperscan.Database()
        database.compile(expressions=[*signs, *markers], ids=list(range(len(flags))), flags=flags)
    except hyperscan.error as error:  # For example, a virtual CPU without vector instructions.
        _log.warning("Hyperscan is not usable, so this search examines every message: %s", error)
        return None
    return database


def _match_none_of(literals: Collection[bytes]) -> bytes:
    """Return a pattern for data that starts with none of the nonempty ``literals``. Hyperscan has no lookahead."""
    first_bytes = sorted({literal[:1] for literal in literals})
    branches = [b"[^%s]" % escape(b"".join(first_bytes))]
    for first in first_bytes:
        if first not in literals:
            rests = {literal[1:] for literal in literals if literal.startswith(first)}
            branches.append(escape(first) + _match_none_of(rests))
    return any_of(branches)
