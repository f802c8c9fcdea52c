"""Decides which parts of a masked user's query may narrow the search. See docs/design/messages.md#masking."""

from __future__ import annotations

import re
from typing import Final

from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES
from brokers.embedded.engine.control.candidate_filter import MAX_WORD_CHARS, CandidateFilter
from brokers.embedded.engine.core.amqp.properties import PROPERTIES
from brokers.embedded.engine.core.messages.search import PLAIN_TEXT, MessageSearch, Term
from brokers.text.bodies.masking import MASK, Mask

MAX_FIELD_CHARS: Final = 80
"""A node compares only this much of a value, and the beginning of a visible value can be that of a masked one."""
_WORD: Final = re.compile(r"[a-z0-9_.-]+")
"""Text that JSON does not escape, and that cannot overlap the placeholder."""


def create_candidate_filter(search: MessageSearch, mask: Mask) -> CandidateFilter | None:
    """Return a filter for all messages that match after masking, or None if each one must be examined.

    The result depends only on the query and the rules. A term that aims at a masked value is left out.
    """
    # Properties are stored without their names, so a node cannot tell whether a text is in a masked one.
    has_masked_property = any(mask.hides_header(name) for _, name, _ in PROPERTIES)
    fields = []
    words = []
    for term in sorted(search.terms, key=lambda term: len(term.value), reverse=True):
        if _has_masked_name(term, mask) or mask.apply_to_text(term.value) != term.value:
            continue
        if term.is_property and has_masked_property:
            continue
        if term.name == "timestamp":  # Its stored form can equal any eight bytes of a masked value.
            continue
        if (
            term.name.isascii()
            and term.name
            and PLAIN_TEXT.fullmatch(term.value)
            and len(term.value) <= MAX_FIELD_CHARS
        ):
            if not any(map(mask.may_hide_in_any_case, (term.name[-MAX_FIELD_CHARS:], term.value))):
                fields.append((term.name, term.value))
        elif not has_masked_property and not (term.name and term.may_match_scalar):
            parts = [word[:MAX_WORD_CHARS] for word in _WORD.findall(term.value)]
            visible = [word for word in parts if word not in MASK and not mask.may_hide_in_any_case(word)]
            words += sorted(visible, key=len)[-1:]
    if not fields and not words:
        return None
    return CandidateFilter(
        fields=tuple(fields),
        words=tuple(words),
        masked_fields=mask.field_names,
        masked_headers=mask.header_names,
        masked_patterns=mask.pattern_names,
        max_body_bytes=DEFAULT_PREVIEW_BYTES,
    )


def _has_masked_name(term: Term, mask: Mask) -> bool:
    """Return whether a rule may apply to the term's field. Any of the dots can be part of a name."""
    names = term.name.split(".") if term.name else []
    if any(re.sub("[-_]", "", name) in mask.field_names for name in names):
        return True
    return any(
        mask.hides_header(".".join(names[start:end]))
        for end in range(1, len(names) + 1)
        for start in range(end)
    )
