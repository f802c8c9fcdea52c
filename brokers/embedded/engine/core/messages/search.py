"""Message search by content, for example ``4711 customer=c-42* routing_key="order created"``.

All terms must match. A bare term is searched as whole words in the exchange, routing key, properties, headers
and body, so 4711 does not match 47110. ``name=value`` matches a property, a header or a JSON body field at
any depth. ``*`` is a wildcard. Matching ignores the case of ASCII letters. Bodies are decoded first (see
``searchable_body``).
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Final, NamedTuple

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.searchable_body import SearchGap, decode_body
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.text.json_input import load_json
from brokers.text.patterns.wildcards import matches_parts

MAX_QUERY_CHARS: Final = 1000
MAX_QUERY_PARTS: Final = 64
"""The terms of a query, plus their wildcards and the dots in field names. Each needs a pass over a message."""
MAX_NAMED_TERMS: Final = 20
"""Maximum number of ``name=value`` terms, because each one is checked against all fields of a message."""
MAX_JSON_BYTES: Final = 256 << 10
"""The largest body that is parsed as JSON. Named terms do not match fields in larger bodies."""

_TERM = re.compile(r'\s*(?:([\w.-]+)\s*=\s*)?("(?:[^"\\]|\\.)*"|[^\s"]+)')
PLAIN_TEXT: Final = re.compile(r"[a-z0-9 _.:@-]+")
"""Characters that have the same encoding in a header and in JSON."""
_OPTIONAL_ESCAPES: Final = (
    {"/": r"\/"},
    *({char: rf"\u{ord(char):04x}" for char in chars} for chars in ("<>&", "<>&'=", "<>&'+`\"", "")),
)
"""The default escapes, beyond the required ones, of the JSON encoders of PHP, Go, Gson, .NET and most others."""
_NUMBER = re.compile(r"[-+.\d]*(?:e[-+]?\d*)?")
_NON_FINITE = ("nan", "-inf")
_LITERALS = ("true", "false", "null", *_NON_FINITE)
"""Values other than numbers that a header stores in binary instead of as text."""
_NUMERIC_PROPERTIES = {"priority", "delivery_mode", "timestamp"}
"""Properties whose name and value do not appear as text in an encoded message."""
_WORD = re.compile("[a-z0-9]")
_ENDS_INSIDE_WORD = re.compile(rb"(?<!\\)[a-z0-9]\Z(?<!\\u[0-9a-f]{4})")
"""Matches text that ends in a letter or digit that is not part of a JSON escape such as a newline."""
_PROPERTIES = [field.name for field in fields(BasicProperties) if field.name != "headers"]


class SearchResult(NamedTuple):
    """The result for one message. If it did not match and could not be searched completely, ``gap`` says why."""

    is_match: bool
    gap: SearchGap | None = None


MATCH: Final = SearchResult(True)
NO_MATCH: Final = SearchResult(False)


@dataclass(frozen=True)
class Term:
    """One search term, in ASCII lowercase. A term without a ``name`` can match anywhere in a message."""

    name: str
    value: str

    @cached_property
    def longest_literal(self) -> bytes:
        """The longest part of the value that has neither wildcards nor characters that encoders escape."""
        return max(PLAIN_TEXT.findall(self.value), key=len, default="").encode()

    @cached_property
    def is_property(self) -> bool:
        """True if the name is also that of a property, or of a part of the route."""
        return self.name.replace("-", "_") in ("exchange", "routing_key", *_PROPERTIES)

    @cached_property
    def matches_anything(self) -> bool:
        return bool(self.value) and not self.value.strip("*")

    @cached_property
    def may_match_scalar(self) -> bool:
        """True if the value could match a number, a boolean or null."""
        return all(
            _NUMBER.fullmatch(part) or any(part in word for word in _LITERALS)
            for part in self.value.split("*")
        )

    @cached_property
    def may_match_float(self) -> bool:
        """True if the value could match the shortest notation of a JSON number with a fraction or an exponent."""
        parts = self.value.split("*")
        is_integer = self.value.removeprefix("-").isdigit()
        return not is_integer and all(
            _NUMBER.fullmatch(part) or any(part in word for word in _NON_FINITE) for part in parts
        )

    def may_match_field(self, header: bytes, text: bytes) -> bool:
        """Return False if a message clearly has no matching field. ``text`` is all of it, in lowercase."""
        if self.longest_literal in text or b"\\u00" in text or self.may_match_float:
            return True
        # A number in the content header is binary.
        return self.may_match_scalar and (
            self.name.replace("-", "_") in _NUMERIC_PROPERTIES
            or _to_bytes(self.name.rpartition(".")[2]) in header.lower()
        )

    @cached_property
    def _split_at_wildcards(self) -> list[bytes]:
        return _to_bytes(self.value).split(b"*")

    @cached_property
    def spellings(self) -> list[list[bytes]]:
        """The ways in which a message may spell the value, each split at the wildcards."""
        return [spelling.split(b"*") for spelling in _list_spellings(self.value)]

    def is_in(self, text: bytes, budget: WorkBudget, *, whole_words: bool = False) -> bool:
        """Return whether the term occurs in the lowercase ``text``, optionally only as whole words.

        Each occurrence inside a word costs one step of ``budget``. Raises ``WorkLimitExceeded``.
        """
        at_word_start, at_word_end = (
            whole_words and _WORD.match(self.value[offset:]) is not None for offset in (0, -1)
        )
        return any(
            _contains_in_order(parts, text, budget, at_word_start=at_word_start, at_word_end=at_word_end)
            for parts in self.spellings
        )

    def matches_value(self, value: object) -> bool:
        """Return whether a field's value matches the term."""
        if isinstance(value, list):
            return any(map(self.matches_value, value))
        if isinstance(value, dict):
            return self.matches_anything
        return matches_parts(
            self._split_at_wildcards, as_text(value).encode("utf-8", "surrogatepass").lower()
        )

    def matches_field(self, value: object) -> bool:
        """Return whether ``value`` contains a matching field at any depth."""
        return any(map(self.matches_value, find_fields(value, self.name)))


@dataclass(frozen=True)
class MessageSearch:
    """A parsed search query. A query without terms matches every message."""

    terms: tuple[Term, ...] = ()

    @classmethod
    def parse(cls, text: str) -> MessageSearch:
        """Parse a query entered by a user. Raise ``ValueError`` if it is malformed or too long."""
        if len(text) > MAX_QUERY_CHARS:
            raise ValueError(f"a search query may have at most {MAX_QUERY_CHARS} characters, not {len(text)}")
        text = text.encode("utf-8", "replace").lower().decode().rstrip()
        terms = []
        offset = 0
        while offset < len(text):
            match = _TERM.match(text, offset)
            if match is None:
                raise ValueError(f"a quotation mark is missing after {text[offset:].strip():.60}")
            name, value = match.groups()
            if value.startswith('"'):
                value = re.sub(r"\\(.)", r"\1", value[1:-1])
            if value.strip("*") or name:
                terms.append(Term(name or "", value))
            offset = match.end()
        if (named_count := sum(bool(term.name) for term in terms)) > MAX_NAMED_TERMS:
            raise ValueError(f"a search query may have at most {MAX_NAMED_TERMS} fields, not {named_count}")
        search = cls(tuple(terms))
        if search.part_count > MAX_QUERY_PARTS:
            raise ValueError(
                f"a search query may have at most {MAX_QUERY_PARTS} terms, wildcards and nested fields, "
                f"not {search.part_count}"
            )
        return search

    def __bool__(self) -> bool:
        return bool(self.terms)

    @cached_property
    def part_count(self) -> int:
        """The number of passes over a message that the search can need (see ``MAX_QUERY_PARTS``)."""
        return sum(
            (1 + term.value.count("*") + term.name.count("."))
            * (1 if term.name else (len(term.spellings) + 1) // 2)  # The limit allows for two spellings.
            for term in self.terms
        )

    def matches(self, route: bytes, header: bytes, body: bytes) -> bool:
        """Return whether a message matches. Use ``examine`` for results that are shown to a user."""
        return self.examine(route, header, body).is_match

    def examine(self, route: bytes, header: bytes, body: bytes) -> SearchResult:
        """Search one message. This can decompress megabytes: do not call it on an event loop for such bodies."""
        if not self.terms:
            return MATCH
        decoded = decode_body(header, body)
        try:
            result = self._examine_decoded(route, header, decoded.data)
        except WorkLimitExceeded:
            return SearchResult(False, SearchGap.TOO_MANY_OCCURRENCES)
        return result if result.is_match or decoded.gap is None else SearchResult(False, decoded.gap)

    def _examine_decoded(self, route: bytes, header: bytes, body: bytes) -> SearchResult:
        text = b"\0".join((route, header, body)).lower()
        named = [term for term in self.terms if term.name]
        if not all(term.may_match_field(header, text) for term in named):
            return NO_MATCH
        bare = [term for term in self.terms if not term.name]
        budget = WorkBudget()
        if not all(term.is_in(text, budget) for term in bare):
            return NO_MATCH
        if not _match_whole_words(bare, route, header, body, budget):
            return NO_MATCH
        if not named:
            return MATCH
        properties = decode_properties(header)
        message_fields = dict(zip(("exchange", "routing_key"), split_route(route), strict=True))
        message_fields |= {
            name: value for name in _PROPERTIES if (value := getattr(properties, name)) is not None
        }
        return _examine_fields(named, message_fields, properties.headers, body)

    def examine_values(
        self, message_fields: Mapping[str, object], headers: object, body: bytes
    ) -> SearchResult:
        """Search a decoded message. ``message_fields`` are its exchange, routing key and properties, by name."""
        text = b"\0".join((*_iter_strings([headers, *message_fields.values()]), body)).lower()
        bare = [term for term in self.terms if not term.name]
        budget = WorkBudget()
        if not all(term.is_in(text, budget) for term in bare):
            return NO_MATCH
        result = _examine_fields([term for term in self.terms if term.name], message_fields, headers, body)
        try:
            if result == NO_MATCH or not all(term.is_in(text, budget, whole_words=True) for term in bare):
                return NO_MATCH
        except WorkLimitExceeded:
            return SearchResult(False, SearchGap.TOO_MANY_OCCURRENCES)
        return result


def _examine_fields(
    terms: list[Term], message_fields: Mapping[str, object], headers: object, body: bytes
) -> SearchResult:
    dashed = {name.replace("_", "-"): value for name, value in message_fields.items()}
    unmatched = [term for term in terms if not term.matches_field([message_fields, dashed, headers])]
    return _examine_json(unmatched, body) if unmatched else MATCH


def _contains_in_order(
    parts: list[bytes],
    text: bytes,
    budget: WorkBudget,
    *,
    at_word_start: bool = False,
    at_word_end: bool = False,
) -> bool:
    """Return whether ``text`` contains all ``parts`` in order, optionally at word boundaries.

    Unlike a regular expression, this takes one pass and never backtracks.
    """
    offset = 0
    last = len(parts) - 1
    for number, part in enumerate(parts):
        offset = text.find(part, offset)
        while offset >= 0 and (
            (at_word_start and number == 0 and _ENDS_INSIDE_WORD.search(text, max(0, offset - 6), offset))
            or (
                at_word_end and number == last and text[offset + len(part) : offset + len(part) + 1].isalnum()
            )
        ):
            budget.spend(1)
            offset = text.find(part, offset + 1)
        if offset < 0:
            return False
        offset += len(part)
    return True


def _match_whole_words(
    terms: list[Term], route: bytes, header: bytes, body: bytes, budget: WorkBudget
) -> bool:
    """Return whether all ``terms`` occur in the message as whole words.

    Binary header bytes can look like letters, so the header must be decoded. That is slow, and is done only
    for terms that are not found elsewhere.
    """
    if not terms:
        return True
    names = [_to_bytes(name) for name in split_route(route)]
    text = b"\0".join((*names, body)).lower()
    unmatched = [term for term in terms if not term.is_in(text, budget, whole_words=True)]
    if not unmatched:
        return True
    raw = header.lower()
    if any("*" not in term.value and not term.is_in(raw, budget) for term in unmatched):
        return False
    properties = decode_properties(header)
    header_texts = _iter_strings([properties.headers, *(getattr(properties, name) for name in _PROPERTIES)])
    text = b"\0".join((*names, *header_texts, body)).lower()
    return all(term.is_in(text, budget, whole_words=True) for term in unmatched)


def _iter_strings(value: object) -> Iterator[bytes]:
    """Yield all keys and string values in ``value``."""
    stack = [value]
    while stack:
        value = stack.pop()
        if isinstance(value, dict):
            stack += [*value, *value.values()]
        elif isinstance(value, list):
            stack += value
        elif isinstance(value, str):
            yield _to_bytes(value)
        elif isinstance(value, bytes | bytearray):
            yield bytes(value)


def _examine_json(terms: list[Term], body: bytes) -> SearchResult:
    if body.removeprefix(codecs.BOM_UTF8).lstrip()[:1] not in (b"{", b"["):
        return NO_MATCH
    if len(body) > MAX_JSON_BYTES:
        return SearchResult(False, SearchGap.FIELDS_TOO_LARGE)
    try:
        content = load_json(
            body.decode("utf-8-sig", "surrogatepass"),
            parse_int=str,
            parse_float=_number_notations,
            object_pairs_hook=_merge_duplicates,
        )
        return SearchResult(all(term.matches_field(content) for term in terms))
    except RecursionError:
        return SearchResult(False, SearchGap.FIELDS_TOO_LARGE)
    except ValueError:
        return NO_MATCH


def _number_notations(number: str) -> list[str]:
    """Return a number as written and in its shortest form, so that both 19.90 and 19.9 find 19.90."""
    return [number, repr(float(number))]


def _merge_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Keep every value of a duplicate key. A term matches a list if it matches any item."""
    members = dict(pairs)
    if len(members) == len(pairs):
        return members
    merged: dict[str, list[object]] = {}
    for key, value in pairs:
        merged.setdefault(key, []).append(value)
    return dict(merged)


def find_fields(value: object, name: str) -> Iterator[object]:
    """Yield the value of every field called ``name`` at any depth, treating dots as path separators.

    Bodies are untrusted and may be deeply nested, so this is iterative and visits each value once.
    """
    stack: list[tuple[object, frozenset[str]]] = [(value, frozenset((name,)))]
    while stack:
        value, names = stack.pop()
        if isinstance(value, list):
            stack += [(inner, names) for inner in value if inner and isinstance(inner, list | dict)]
        elif isinstance(value, dict):
            for key, inner in value.items():
                lower_key = _lower(key)
                if lower_key in names:
                    yield inner
                if inner and isinstance(inner, list | dict):
                    subpaths = {
                        path[len(lower_key) + 1 :] for path in names if path.startswith(f"{lower_key}.")
                    }
                    stack.append((inner, frozenset((name, *subpaths))))


def _lower(text: str) -> str:
    """Lowercase only the ASCII letters."""
    return (
        text.lower()
        if text.isascii()
        else text.encode("utf-8", "surrogatepass").lower().decode("utf-8", "surrogatepass")
    )


def _to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _list_spellings(text: str) -> tuple[bytes, ...]:
    """Return ``text`` as it is, and as common encoders write it in a JSON string."""
    escaped = (
        "".join(escapes.get(char) or encode(char)[1:-1] for char in text)
        for encode in (json.encoder.encode_basestring, json.encoder.encode_basestring_ascii)
        for escapes in _OPTIONAL_ESCAPES
    )
    return tuple(map(_to_bytes, dict.fromkeys((text,) if PLAIN_TEXT.fullmatch(text) else (text, *escaped))))


def as_text(value: object) -> str:
    """Return a field value as text for searches and filters. Booleans and None use their JSON spelling."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if value is None:
        return "null"
    if isinstance(value, int):
        return int.__repr__(value)  # the repr of a Timestamp is not a plain number
    if isinstance(value, bytes | bytearray):
        return bytes(value).decode("utf-8", "replace")
    return str(value)
