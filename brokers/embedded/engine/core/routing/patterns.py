"""Regular expression matching with bounded cost, for policies and permissions on client-chosen names.

Python's matcher backtracks, so an expression such as ``^(a+)+$`` can take exponential time. Such expressions
are instead matched like an NFA, by tracking the set of reachable text positions. Both methods charge their
work to a ``WorkBudget``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, lru_cache
from re import _compiler, _constants, _parser  # type: ignore[attr-defined]
from typing import Any, Final

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.routing.budget import WorkBudget

PATTERN_ERRORS: Final = (re.error, OverflowError, RecursionError)
"""The exceptions that compiling a regular expression can raise."""
MAX_NAME_CHARS: Final = 256
"""The approximate maximum length of a name."""
MAX_BACKTRACK_PATHS: Final = MAX_NAME_CHARS**2
"""Expressions with more backtracking paths than this use the NFA matcher."""
PATHS_PER_STEP: Final = 32
"""Paths that Python's matcher tries in the time of one ``WorkBudget`` step."""
MAX_PATTERN_CHARS: Final = 16_384
MAX_RANGE_CHARS: Final = 1 << 19
"""The total size of an expression's character ranges. Python's compiler visits each of their characters."""

Positions = set[int]
Matcher = Callable[[str, WorkBudget], bool]
Step = Callable[[str, Positions, WorkBudget], Positions]
"""Maps the start positions of a subexpression in a text to its possible end positions."""

_REPEATS = (_constants.MAX_REPEAT, _constants.MIN_REPEAT)
_CHARACTERS = (_constants.LITERAL, _constants.NOT_LITERAL, _constants.ANY, _constants.IN, _constants.AT)
_ASSERTIONS = (_constants.ASSERT, _constants.ASSERT_NOT)


def check_pattern(pattern: str) -> None:
    """Raise ``AmqpError`` 406 if ``pattern`` is invalid or slow to compile. Call this before storing a pattern."""
    if len(pattern) > MAX_PATTERN_CHARS:
        raise errors.precondition_failed(
            f"the regular expression has {len(pattern)} characters; use at most {MAX_PATTERN_CHARS}"
        )
    try:
        if _count_range_chars(_parser.parse(pattern)) > MAX_RANGE_CHARS:
            raise re.error(
                f"its ranges contain more than {MAX_RANGE_CHARS} characters; use fewer wide ranges"
            )
        _compile(pattern)
    except PATTERN_ERRORS as error:
        raise errors.precondition_failed(f"invalid regular expression '{pattern}': {error}") from error


def matches(pattern: str, name: str, budget: WorkBudget | None = None) -> bool:
    """Return whether ``name`` matches. As in RabbitMQ, an empty expression matches only the empty name, and a
    malformed one matches nothing.

    Raises ``WorkLimitExceeded`` when ``budget`` is used up. Without ``budget`` the match gets a budget of its own,
    and a name that exceeds it does not match: a permission is denied, and a policy does not apply.
    """
    matcher = _cached_matcher(pattern)
    if budget is not None:
        return matcher(name, budget)
    try:
        return matcher(name, WorkBudget())
    except errors.WorkLimitExceeded:
        return False


@lru_cache(maxsize=4096)
def _cached_matcher(pattern: str) -> Matcher:
    try:
        return _compile(pattern or "^$")
    except PATTERN_ERRORS:
        return lambda name, budget: False


def _compile(pattern: str) -> Matcher:
    compiled = re.compile(pattern)
    parsed = _parser.parse(pattern)
    if _count_paths(parsed, MAX_NAME_CHARS) > MAX_BACKTRACK_PATHS:
        return compile_nfa(parsed)
    is_anchored = (
        parsed.data[:1] == [(_constants.AT, _constants.AT_BEGINNING)] and not compiled.flags & re.MULTILINE
    )

    @cache
    def paths_within(length_bits: int) -> int:
        return _count_paths(parsed, min(1 << length_bits, MAX_NAME_CHARS))

    def search(name: str, budget: WorkBudget) -> bool:
        # MAX_BACKTRACK_PATHS bounds one search, so it is safe to charge afterward, when the start positions
        # tried are known.
        match = compiled.search(name)
        starts = 1 if is_anchored else 1 + (len(name) if match is None else match.start())
        budget.spend(3 + starts * paths_within(len(name).bit_length()) // PATHS_PER_STEP)
        return match is not None

    return search


def _count_range_chars(parsed: Any) -> int:
    """Return the total size of the character ranges. The compiler stops at the end of the 16-bit characters."""
    if not isinstance(parsed, _parser.SubPattern | list | tuple):
        return 0
    if len(parsed) == 2 and parsed[0] is _constants.RANGE:
        low, high = parsed[1]
        return len(range(low, min(high, 0xFFFF) + 1))
    return sum(map(_count_range_chars, parsed))


def _count_paths(parsed: Any, length: int) -> int:
    """Return the number of backtracking paths for a text of ``length`` characters (capped)."""
    paths = 1
    for kind, value in parsed:
        if kind in _REPEATS or kind is _constants.POSSESSIVE_REPEAT:
            low, high, item = value
            item_paths = _count_paths(item, length)
            paths *= (
                min(high, length) - min(low, length) + 1
                if item_paths == 1
                else item_paths ** min(high, length) + 1
            )
        elif kind is _constants.BRANCH:
            paths *= sum(_count_paths(branch, length) for branch in value[1])
        elif kind in _ASSERTIONS or kind is _constants.SUBPATTERN:
            paths *= _count_paths(value[-1], length)
        elif kind is _constants.ATOMIC_GROUP:
            paths *= _count_paths(value, length)
        paths = min(paths, MAX_BACKTRACK_PATHS + 1)
    return paths


def compile_nfa(parsed: Any) -> Matcher:
    """Build a matcher that does not backtrack. Raise ``re.error`` for unsupported constructs."""
    step = _compile_sequence(parsed, lambda part: part)
    return lambda name, budget: bool(step(name, set(range(len(name) + 1)), budget))


def _compile_sequence(parsed: Any, apply_flags: Callable[[Any], Any]) -> Step:
    """Compile a sequence. ``apply_flags`` wraps a subexpression in the inline flags that apply to it."""
    steps = [_compile_step(parsed.state, kind, value, apply_flags) for kind, value in parsed]

    def advance(text: str, positions: Positions, budget: WorkBudget) -> Positions:
        budget.spend(1 + len(positions) // 8)
        for step in steps:
            if not positions:
                break
            budget.spend(2 + len(positions))
            positions = step(text, positions, budget)
        return positions

    return advance


def _compile_step(state: Any, kind: Any, value: Any, apply_flags: Callable[[Any], Any]) -> Step:
    if kind in _CHARACTERS:
        compiled = _compiler.compile(apply_flags(_parser.SubPattern(state, [(kind, value)])))
        return lambda text, positions, budget: {
            match.end() for position in positions if (match := compiled.match(text, position))
        }
    if kind is _constants.SUBPATTERN:
        _, added, removed, part = value

        def inner(part: Any) -> Any:
            return apply_flags(_parser.SubPattern(state, [(kind, (None, added, removed, part))]))

        return _compile_sequence(part, inner if added or removed else apply_flags)
    if kind is _constants.BRANCH:
        branches = [_compile_sequence(part, apply_flags) for part in value[1]]
        return lambda text, positions, budget: set().union(
            *(branch(text, positions, budget) for branch in branches)
        )
    if kind in _REPEATS:
        return _compile_repeat(value[0], value[1], _compile_sequence(value[2], apply_flags))
    if kind in _ASSERTIONS:
        direction, part = value
        lookbehind = part.getwidth()[0] if direction < 0 else 0
        return _compile_assertion(kind is _constants.ASSERT, lookbehind, _compile_sequence(part, apply_flags))
    raise re.error(f"{str(kind).lower()} is not supported in an expression that can backtrack excessively")


def _compile_repeat(low: int, high: int, item: Step) -> Step:
    def advance(text: str, positions: Positions, budget: WorkBudget) -> Positions:
        for _ in range(low):
            previous, positions = positions, item(text, positions, budget)
            if positions == previous:
                break
        reached, frontier, count = set(positions), positions, low
        while frontier and count < high:
            frontier = item(text, frontier, budget) - reached
            reached |= frontier
            count += 1
        return reached

    return advance


def _compile_assertion(is_positive: bool, lookbehind: int, part: Step) -> Step:
    """Compile a lookahead, or a lookbehind of ``lookbehind`` characters."""

    def holds(text: str, position: int, budget: WorkBudget) -> bool:
        if lookbehind > position:
            return False
        ends = part(text, {position - lookbehind}, budget)
        return position in ends if lookbehind else bool(ends)

    return lambda text, positions, budget: {
        position for position in positions if holds(text, position, budget) is is_positive
    }
