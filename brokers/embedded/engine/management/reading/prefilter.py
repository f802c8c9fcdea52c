"""Finds, in one pass over raw log bytes, the few messages that a search has to decode."""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import lru_cache
from typing import Final

import hyperscan

from brokers.embedded.engine.core.messages.searchable_body import COMPRESSION_HEADER, plain_declaration
from brokers.embedded.engine.management.reading.jobs import Prefilter
from brokers.text.content_encoding import COMPRESSION_MAGIC

MAX_LITERAL_BYTES: Final = 80
MAX_DECLARATIONS: Final = 32
MIN_BYTES_PER_HIT: Final = 256
"""With denser hits, examining every message is faster than reporting them."""
_HEADER_START: Final = rb"<\x00{6}.{4}"
"""Class 60, weight 0 and a body size below 4 GiB. The property flags follow."""
_FLAGS_WITHOUT_CONTENT_PROPERTIES: Final = frozenset(bytes([flags]) for flags in range(0x40))

_log = logging.getLogger(__name__)


class HyperscanPrefilter(Prefilter):
    """Reports the search terms, and all messages whose stored bytes may differ from their text.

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

    def find(self, hints: tuple[bytes, ...], payloads: list[bytes | memoryview]) -> list[int] | None:
        if not hints or (database := _compile(hints, self._plain_declarations)) is None:
            return None
        data = b"".join(payloads)
        offsets: list[int] = []

        def on_hit(_pattern: int, _start: int, end: int, _flags: int, _context: object) -> bool:
            offsets.append(end - 1)
            return len(offsets) > 1 + len(data) // MIN_BYTES_PER_HIT

        try:
            database.scan(data, match_event_handler=on_hit)
        except hyperscan.ScanTerminated:
            return None
        return offsets


@lru_cache(maxsize=16)
def _compile(hints: tuple[bytes, ...], plain_declarations: frozenset[bytes]) -> hyperscan.Database | None:
    terms = [_escape(hint[:MAX_LITERAL_BYTES]) for hint in hints]
    other_declaration = _HEADER_START + _match_none_of(plain_declarations | _FLAGS_WITHOUT_CONTENT_PROPERTIES)
    markers = [*COMPRESSION_MAGIC.pattern.split(b"|"), _escape(COMPRESSION_HEADER), other_declaration]
    flags = [hyperscan.HS_FLAG_CASELESS] * len(terms) + [hyperscan.HS_FLAG_DOTALL] * len(markers)
    try:
        database = hyperscan.Database()
        database.compile(expressions=terms + markers, ids=list(range(len(flags))), flags=flags)
    except hyperscan.error as error:  # For example, a virtual CPU without vector instructions.
        _log.warning("Hyperscan is not usable, so this search examines every message: %s", error)
        return None
    return database


def _match_none_of(literals: Collection[bytes]) -> bytes:
    """Return a pattern for data that starts with none of the nonempty ``literals``. Hyperscan has no lookahead."""
    first_bytes = sorted({literal[:1] for literal in literals})
    branches = [b"[^%s]" % _escape(b"".join(first_bytes))]
    for first in first_bytes:
        if first not in literals:
            rests = {literal[1:] for literal in literals if literal.startswith(first)}
            branches.append(_escape(first) + _match_none_of(rests))
    return b"(?:%s)" % b"|".join(branches)


def _escape(literal: bytes) -> bytes:
    return b"".join(b"\\x%02x" % byte for byte in literal)
