"""Regular expressions in the syntax of PCRE, without the constructs that need backtracking.

As in RabbitMQ, an expression matches the bytes of a name's UTF-8 encoding. No result depends on Unicode tables,
the Python version or elapsed time. All replicas must agree on a match, so the accepted syntax and the step counts
belong to the cluster format.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

from brokers.text.patterns import matchers
from brokers.text.patterns.matchers import ByteTable, Matcher, Positions, Text

MAX_PATTERN_BYTES: Final = 16_384
MAX_TOKENS: Final = 4096
"""Maximum tokens in a pattern, which limits the time to compile it. A run of literal text is one token."""
MAX_NESTING: Final = 32
MAX_REPEAT: Final = 65_535
MAX_NAME_BYTES: Final = 255
MAX_STEPS: Final = 25_000
"""The work that an expression may need for a name of ``MAX_NAME_BYTES``."""
MAX_CACHED_CHARS: Final = 1 << 17

_ALL_BYTES: Final = frozenset(range(256))
_POSIX_CLASSES: Final = {
    name: frozenset(members.encode())
    for name, members in {
        "alnum": string.ascii_letters + string.digits,
        "alpha": string.ascii_letters,
        "blank": " \t",
        "digit": string.digits,
        "lower": string.ascii_lowercase,
        "punct": string.punctuation,
        "space": string.whitespace,
        "upper": string.ascii_uppercase,
        "word": string.ascii_letters + string.digits + "_",
        "xdigit": string.hexdigits,
    }.items()
}
_CLASS_ESCAPES: Final = {r"\d": "digit", r"\s": "space", r"\w": "word"}
_CONTROL_ESCAPES: Final = {r"\a": 7, r"\t": 9, r"\n": 10, r"\f": 12, r"\r": 13, r"\e": 27}
_QUANTIFIERS: Final = {"*": (0, None), "+": (1, None), "?": (0, 1)}
_WORD: Final = matchers.byte_table(bytes(_POSIX_CLASSES["word"]))
_NEWLINE: Final = matchers.byte_table(b"\n")
_ANCHORS: Final[Mapping[str, Callable[[Text], Positions]]] = {
    r"\A": lambda text: 1,
    r"\z": lambda text: 1 << len(text.data),
    r"\Z": lambda text: 3 << len(text.data) - 1 if text.data.endswith(b"\n") else 1 << len(text.data),
    r"\b": lambda text: text[_WORD] ^ text[_WORD] << 1,
    r"\B": lambda text: ~(text[_WORD] ^ text[_WORD] << 1),
    # In multiline mode.
    "^": lambda text: 1 | text[_NEWLINE] << 1 & text.everywhere >> 1,
    "$": lambda text: text[_NEWLINE] | 1 << len(text.data),
}

# The repeats are possessive and the parser stops at the first invalid token, so tokenizing takes linear time.
_ESCAPE: Final = r"\\x[0-9a-fA-F]{2}|\\."
_POSIX_CLASS: Final = r"\[(?::\^?\w*+:|=\w*+=|\.\w*+\.)\]"
_MEMBER: Final = rf"{_POSIX_CLASS}|{_ESCAPE}|[^\\]"
_RANGE: Final = re.compile(rf"({_MEMBER})(?:-({_MEMBER}))?", re.DOTALL | re.ASCII)
_TOKEN: Final = re.compile(
    rf"""(?P<quantifier> (?: [*+?] | \{{ (?=,?\d) (?P<minimum>\d*+) (?:,(?P<maximum>\d*+))? \}} ) \?? )
    | (?P<flags> \(\? (?P<enabled>[ims]*+) (?:-(?P<disabled>[ims]++))? [:)] )
    | (?P<lookaround> \(\?<?[=!] )
    | (?P<group> \( (?: \?P?<\w++> | (?!\?) ) )
    | (?P<anchor> [$^] | \\[AzZbB] )
    | (?P<literal> (?: (?: [^\\.|()\[{{*+?^$] | \\\W ) (?![*+?{{]) )+ )
    | (?P<set> (?!{_POSIX_CLASS}) \[ \^?+ \]?+ (?> (?: (?!\]) (?:{_MEMBER}) )* ) \] | {_ESCAPE} | [^\\|()\[] )
    | (?P<end> [|)] | \Z )""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_QUOTED_CHARACTER: Final = re.compile(r"\\(.)", re.DOTALL)


class PatternError(ValueError):
    """A regular expression is malformed, unsupported or too complex."""


class Regex:
    """A compiled expression. Its size, and the time to compile it, are proportional to the pattern's length.

    Raises:
        PatternError: Also if a match could need more than ``MAX_STEPS``. An accepted expression never gives up.
    """

    def __init__(self, pattern: str) -> None:
        source = _encode(pattern)
        if len(source) > MAX_PATTERN_BYTES:
            raise PatternError(f"the pattern has {len(source)} bytes; use at most {MAX_PATTERN_BYTES}")
        self._matcher = matcher = _Parser(source.decode("latin-1")).parse_group()
        # Counting the length makes a limit on the steps of several expressions a limit on their memory too.
        self._fixed_steps = matchers.SCAN_STEPS + max(
            len(source), matcher.steps_per_call + matcher.steps_per_match
        )
        if self.max_steps() > MAX_STEPS:
            raise PatternError(f"it can need more than {MAX_STEPS} steps; repeat fewer or smaller groups")

    def max_steps(self, name_bytes: int = MAX_NAME_BYTES) -> int:
        """Return the maximum work of ``search`` for a name of the given size."""
        return self._fixed_steps + self._matcher.steps_per_position * (name_bytes + 1)

    def search(self, name: str) -> bool:
        """Return whether the expression matches anywhere in ``name``."""
        text = Text(_encode(name))
        return bool(self._matcher.advance(text.everywhere, text, {}))


class _RegexCache(dict[str, Regex]):
    """Compiled expressions, limited by the total length of their patterns."""

    _chars = 0

    def __missing__(self, pattern: str) -> Regex:
        try:
            regex = Regex(pattern)
        except PatternError:
            regex = MATCH_NOTHING
        self._chars += len(pattern)
        if self._chars > MAX_CACHED_CHARS:
            self.clear()
            self._chars = len(pattern)
        self[pattern] = regex
        return regex


_cache: Final = _RegexCache()


def compile_stored(pattern: str) -> Regex:
    """Return a stored expression from a cache. As in RabbitMQ, an invalid one matches nothing."""
    return _cache[pattern]


def _encode(text: str) -> bytes:
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        # JSON can contain surrogates that stand for no byte.
        return text.encode("utf-8", "surrogatepass")


class _Parser:
    """Parses a pattern in which each character stands for one byte."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._offset = 0
        self._token_count = 0

    def parse_group(
        self, depth: int = 0, flags: frozenset[str] = frozenset(), is_reversed: bool = False
    ) -> Matcher:
        """Parse up to the end of the current group. A lookahead ``is_reversed``: it matches the reversed text."""
        if depth > MAX_NESTING:
            raise PatternError(f"the groups are nested too deeply; use at most {MAX_NESTING} levels")
        branches: list[Matcher] = []
        parts: list[Matcher] = []
        can_repeat = False
        while token := _TOKEN.match(self._source, self._offset):
            self._offset = token.end()
            text = token[0]
            kind = token.lastgroup
            self._token_count += 1
            if self._token_count > MAX_TOKENS:
                raise PatternError(f"too many operators and literals; use fewer than {MAX_TOKENS}")
            if kind == "end":
                branches.append(matchers.sequence(parts[::-1] if is_reversed else parts))
                parts = []
                can_repeat = False
                if text == "|":
                    continue
                if (text == ")") != (depth > 0):
                    raise PatternError(f"unbalanced parenthesis at position {token.start()}")
                return matchers.alternation(branches)
            if kind == "quantifier":
                if not can_repeat:
                    raise PatternError(f"nothing to repeat at position {token.start()}")
                parts[-1] = matchers.repeat(parts[-1], *_parse_counts(token))
                can_repeat = False
            elif kind == "flags" and text.endswith(")"):
                flags = _apply_flags(flags, token)
                can_repeat = False
            else:
                parts.append(self._parse_item(token, depth, flags, is_reversed))
                can_repeat = kind != "anchor"
        excerpt = self._source[self._offset : self._offset + 8]
        raise PatternError(f"incomplete or unsupported syntax {excerpt!a} at position {self._offset}")

    def _parse_item(
        self, token: re.Match[str], depth: int, flags: frozenset[str], is_reversed: bool
    ) -> Matcher:
        text = token[0]
        match token.lastgroup:
            case "group" | "flags":
                return self.parse_group(depth + 1, _apply_flags(flags, token), is_reversed)
            case "lookaround":
                is_ahead = "<" not in text
                body = self.parse_group(depth + 1, flags, is_ahead)
                return matchers.assertion(body, is_mirrored=is_ahead != is_reversed, is_negated="!" in text)
            case "anchor":
                name = text if "m" in flags else {"^": r"\A", "$": r"\Z"}.get(text, text)
                anchor = matchers.anchor(_ANCHORS[name])
                return matchers.assertion(anchor, is_mirrored=True) if is_reversed else anchor
            case "literal":
                data = "".join(_QUOTED_CHARACTER.split(text)).encode("latin-1")
                return matchers.literal(data[::-1] if is_reversed else data, ignore_case="i" in flags)
            case _:
                return matchers.byte_set(_parse_set(text, flags))


def _apply_flags(flags: frozenset[str], token: re.Match[str]) -> frozenset[str]:
    return flags.union(token["enabled"] or "").difference(token["disabled"] or "")


def _parse_counts(token: re.Match[str]) -> tuple[int, int | None]:
    if token["minimum"] is None:
        return _QUANTIFIERS[token[0][0]]
    minimum = token["minimum"]
    maximum = minimum if token["maximum"] is None else token["maximum"]
    # Releases of PCRE disagree about a missing minimum.
    is_well_formed = minimum and max(len(minimum), len(maximum)) <= len(str(MAX_REPEAT))
    if not is_well_formed or not int(minimum) <= int(maximum or minimum) <= MAX_REPEAT:
        raise PatternError(f"invalid repeat at position {token.start()}; use {{min,max}} up to {MAX_REPEAT}")
    return int(minimum), int(maximum) if maximum else None


@lru_cache(maxsize=256)
def _parse_set(text: str, flags: frozenset[str]) -> ByteTable:
    """Parse a token that matches one byte: a dot, a character, an escape or a class in brackets."""
    if text == ".":
        return matchers.byte_table(b"" if "s" in flags else b"\n", is_negated=True)
    members: set[int] = set()
    listed = text[1:-1].removeprefix("^") if text.startswith("[") else text
    for first, last in dict.fromkeys(_RANGE.findall(listed)):
        low, high = _parse_member(first), _parse_member(last or first)
        if not last:
            members |= low
        elif len(low) == len(high) == 1 and min(low) <= min(high):
            members.update(range(min(low), min(high) + 1))
        else:
            raise PatternError(f"invalid range {first}-{last}; write a hyphen as \\-")
    if "i" in flags:
        members.update(bytes(members).swapcase())
    return matchers.byte_table(bytes(members), is_negated=text.startswith("[^"))


def _parse_member(text: str) -> frozenset[int]:
    if name := _CLASS_ESCAPES.get(text.lower()):
        return _POSIX_CLASSES[name] if text.islower() else _ALL_BYTES - _POSIX_CLASSES[name]
    if text.startswith("[:") and text.endswith(":]") and text[2:-2] in _POSIX_CLASSES:
        return _POSIX_CLASSES[text[2:-2]]
    if text in _CONTROL_ESCAPES:
        return frozenset([_CONTROL_ESCAPES[text]])
    if text.startswith(r"\x") and text[2:]:
        return frozenset(bytes.fromhex(text[2:]))
    if len(text) == 1 or (text.startswith("\\") and ord(text[1]) not in _POSIX_CLASSES["alnum"]):
        return frozenset([ord(text[-1])])
    raise PatternError(f"{text[:20]} is not supported")


MATCH_NOTHING: Final = Regex("(?!)")
"""The result of ``compile_stored`` for an invalid pattern."""
