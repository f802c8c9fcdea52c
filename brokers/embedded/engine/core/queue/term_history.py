"""Identifies the history of a queue's messages, so that a site or a reader can tell where its own diverged.

Positions are equal on both sites, but are used again after a forced promotion or a rollback. As in Raft's Log
Matching Property (section 5.3), two queues that share the first batch of a term share all messages before it. Term
numbers are used again too, so the batch identifies the term.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

MAX_TERM_STARTS: Final = 128
"""A queue remembers this many terms. If two histories diverged earlier, all messages count as different."""
MAX_CURSOR_TERMS: Final = 4
_NUMBER: Final = "[0-9a-f]{1,16}"
_CURSOR: Final = re.compile(rf"(?:(?:{_NUMBER}\.){{3}}){{0,{MAX_CURSOR_TERMS}}}{_NUMBER}")


class TermStart(NamedTuple):
    """The position, the sender ID and the timestamp of the first batch that was published in a term."""

    position: int
    origin: int
    stamp: int


class TermHistory(NamedTuple):
    """The latest terms in which a queue received messages, and the position of its next message."""

    starts: Sequence[TermStart]
    end: int

    def shared_end(self, other: TermHistory) -> int:
        """Return the position below which both queues are known to have had the same messages."""
        own_ends = self._term_ends()
        other_ends = other._term_ends()
        return max(
            (min(own_ends[start], other_ends[start]) for start in own_ends.keys() & other_ends), default=0
        )

    def cursor_prefix(self, position: int) -> str:
        """Return the start of the cursors for the term of the message at ``position``. Append the end in hex."""
        starts = [start for start in self.starts if start.position <= position][-MAX_CURSOR_TERMS:]
        return "".join(f"{number:x}." for start in starts for number in start)

    def to_cursor(self) -> str:
        """Return a *cursor*: a text that identifies the messages before ``end``, for storage outside the log."""
        return f"{self.cursor_prefix(self.end)}{self.end:x}"

    @classmethod
    def from_cursor(cls, cursor: object) -> TermHistory:
        """Parse the result of ``to_cursor``. Raise ``ValueError`` for any other value."""
        if not (isinstance(cursor, str) and _CURSOR.fullmatch(cursor)):
            raise ValueError(f"{cursor!r:.80} is not a cursor that this broker has issued")
        *numbers, end = (int(number, 16) for number in cursor.split("."))
        return cls([TermStart(*numbers[at : at + 3]) for at in range(0, len(numbers), 3)], end)

    def continues(self, earlier: TermHistory) -> bool:
        """Return whether this history includes all messages of ``earlier``, which may list only its last term."""
        return not earlier.starts or self.shared_end(earlier) >= earlier.end

    def _term_ends(self) -> dict[TermStart, int]:
        return dict(
            zip(self.starts, [*(start.position for start in self.starts[1:]), self.end], strict=False)
        )
