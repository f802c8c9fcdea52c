"""The criteria with which a node narrows a masked search. See docs/design/messages.md#masking."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

MAX_MASKED_NAMES: Final = 64
MAX_WORD_CHARS: Final = 40


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateFilter:
    """Selects a superset of the messages that match a search after masking. The console masks and searches them.

    A message whose masked values could contain a word or a field is selected whether they do or not, so that the
    time of a search does not confirm a guess. So is a message whose body is not entirely readable as text.
    """

    fields: tuple[tuple[str, str], ...] = ()
    """The lowercase names and exact values of fields that a match has. No rule masks these names or values."""
    words: tuple[str, ...] = ()
    """Lowercase texts that a match contains, of up to ``MAX_WORD_CHARS``. No rule masks them entirely."""
    masked_fields: tuple[str, ...] = ()
    """The last names of the masked paths, without "_" and "-"."""
    masked_headers: tuple[str, ...] = ()
    """The names of the masked headers, with wildcards. "-" also stands for "_"."""
    masked_patterns: tuple[str, ...] = ()
    """The names of the built-in patterns that apply."""
    max_body_bytes: int = 0
    """The console searches only this much of a body."""
