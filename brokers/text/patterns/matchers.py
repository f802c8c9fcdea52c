"""The parts of a compiled regular expression.

A matcher maps the set of text positions at which it may start to the set at which it may end. A set is an integer
in which bit ``n`` is the position before byte ``n``. All start positions advance together, so nothing backtracks.

Each constructor also states the maximum work of its matcher, in steps: a step is one call or one loop iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

SCAN_STEPS: Final = 8
"""The work of one pass over a name by a method of ``bytes`` or ``int``."""
_ALL_BYTES: Final = bytes(range(256))

Positions = int
Visited = dict[object, Any]
"""The positions at which each loop has already been entered during one match."""
ByteTable = bytes
"""A table for ``bytes.translate`` that maps the members of a set to "1" and other bytes to "0"."""


class Text(dict[object, Positions]):
    """The subject of one match, and a cache of the positions at which a byte set, literal or assertion matches."""

    __slots__ = ("_reverse", "data", "everywhere")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.everywhere = (2 << len(data)) - 1
        self._reverse: Text | None = None

    def __missing__(self, table: ByteTable) -> Positions:
        positions = self[table] = int(b"0" + self.data.translate(table)[::-1], 2)
        return positions

    def reverse(self) -> Text:
        if self._reverse is None:
            self._reverse = Text(self.data[::-1])
        return self._reverse

    def mirror(self, positions: Positions) -> Positions:
        """Convert between positions in this text and in its reverse."""
        return int(f"{positions:0{len(self.data) + 1}b}"[::-1], 2)


class Matcher(NamedTuple):
    advance: Callable[[Positions, Text, Visited], Positions]
    steps_per_call: int = 1
    steps_per_match: int = 0
    """The work per match, for results that are cached in the ``Text``."""
    steps_per_position: int = 0
    """The work per position in loops. It is bounded, because no loop visits a position twice."""
    table: ByteTable | None = None
    """The translation table of the byte set, or None if this matcher is more than a single byte set."""


def byte_table(members: bytes, *, is_negated: bool = False) -> ByteTable:
    others = _ALL_BYTES.translate(None, members)
    member_digit, other_digit = (b"0", b"1") if is_negated else (b"1", b"0")
    return bytes.maketrans(members + others, member_digit * len(members) + other_digit * len(others))


@cache
def _table_of(byte: int, ignore_case: bool) -> ByteTable:
    member = bytes([byte])
    return byte_table(member + member.swapcase() if ignore_case else member)


def byte_set(table: ByteTable) -> Matcher:
    return Matcher(lambda starts, text, visited: (starts & text[table]) << 1, 1, SCAN_STEPS, table=table)


def literal(data: bytes, *, ignore_case: bool) -> Matcher:
    def advance(starts: Positions, text: Text, visited: Visited) -> Positions:
        if starts == 1 and not ignore_case:
            return 1 << len(data) if text.data.startswith(data) else 0
        if (ends := text.get(key)) is None:
            ends = text.everywhere
            for byte in data:
                if not (ends := (ends & text[_table_of(byte, ignore_case)]) << 1):
                    break
            text[key] = ends
        return starts << len(data) & ends

    key = object()
    return Matcher(advance, 2, len(data))


def sequence(parts: Sequence[Matcher]) -> Matcher:
    def advance(positions: Positions, text: Text, visited: Visited) -> Positions:
        for part in parts:
            if not (positions := part.advance(positions, text, visited)):
                break
        return positions

    return _combine(advance, parts)


def alternation(parts: Sequence[Matcher]) -> Matcher:
    def advance(starts: Positions, text: Text, visited: Visited) -> Positions:
        ends = 0
        for part in parts:
            ends |= part.advance(starts, text, visited)
        return ends

    return _combine(advance, parts)


def _combine(advance: Callable[[Positions, Text, Visited], Positions], parts: Sequence[Matcher]) -> Matcher:
    if len(parts) == 1:
        return parts[0]
    return Matcher(
        advance,
        1 + sum(part.steps_per_call for part in parts),
        sum(part.steps_per_match for part in parts),
        sum(part.steps_per_position for part in parts),
    )


def repeat(body: Matcher, minimum: int, maximum: int | None) -> Matcher:
    """Match ``body`` between ``minimum`` and ``maximum`` times. None means no maximum."""
    if maximum is None:
        return sequence([repeat(body, minimum, minimum), _loop(body)]) if minimum else _loop(body)
    if body.table is not None:
        return _repeat_byte_set(body.table, minimum, maximum)

    def advance(positions: Positions, text: Text, visited: Visited) -> Positions:
        ends = 0 if minimum else positions
        for count in range(1, maximum + 1):
            # Each repetition is followed by something else, so its loops have their own visited positions.
            if not (positions := body.advance(positions, text, visited.setdefault((key, count), {}))):
                break
            if count >= minimum:
                ends |= positions
        return ends

    key = object()
    steps_per_call = 1 + maximum * (2 + body.steps_per_call)
    return Matcher(advance, steps_per_call, body.steps_per_match, maximum * body.steps_per_position)


def _repeat_byte_set(table: ByteTable, minimum: int, maximum: int) -> Matcher:
    def advance(positions: Positions, text: Text, visited: Visited) -> Positions:
        # ``runs`` has the positions that are followed by ``width`` members. Both counts are sums of such widths.
        runs = text[table]
        width = 1
        required = minimum
        optional = maximum - minimum
        while runs and (required or optional):
            if required & 1:
                positions = (positions & runs) << width
            # Each width is optional once or twice, so that the widths can add up to every smaller count too.
            for _ in range(optional and 2 - optional % 2):
                positions |= (positions & runs) << width
                optional -= 1
            runs &= runs >> width
            width = width * 2
            required = required // 2
            optional = optional // 2
        return 0 if required else positions

    return Matcher(advance, 1 + 4 * maximum.bit_length(), SCAN_STEPS)


def _loop(body: Matcher) -> Matcher:
    def skip_members(starts: Positions, text: Text, visited: Visited) -> Positions:
        # The carry of the addition runs from each start to the end of its run of members.
        members = text[body.table]
        return ((starts & members) + members) ^ members | starts

    def advance(starts: Positions, text: Text, visited: Visited) -> Positions:
        # Skip the positions that an earlier call returned: the rest of the expression has already tried them.
        earlier: Positions = visited.get(key, 0)
        reached = earlier
        while starts := starts & ~reached:
            reached |= starts
            starts = body.advance(starts, text, visited)
        visited[key] = reached
        return reached ^ earlier

    if body.table is not None:
        return Matcher(skip_members, 2, SCAN_STEPS)
    key = object()
    return Matcher(advance, 2, body.steps_per_match, 1 + body.steps_per_call + body.steps_per_position)


def anchor(find: Callable[[Text], Positions]) -> Matcher:
    """Match the empty string at the positions that ``find`` returns."""
    return Matcher(lambda starts, text, visited: starts & find(text), 2)


def assertion(body: Matcher, *, is_mirrored: bool, is_negated: bool = False) -> Matcher:
    """Match the empty string where ``body`` ends: in the text, or in its reverse if ``is_mirrored``."""

    def advance(starts: Positions, text: Text, visited: Visited) -> Positions:
        if (ends := text.get(key)) is None:
            ends = body.advance(text.everywhere, text.reverse() if is_mirrored else text, {})
            ends = text[key] = text.mirror(ends) if is_mirrored else ends
        return starts & (~ends if is_negated else ends)

    key = object()
    steps_per_match = 2 * SCAN_STEPS + body.steps_per_call + body.steps_per_match
    return Matcher(advance, 1, steps_per_match, body.steps_per_position)
