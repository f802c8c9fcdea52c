"""Replaces sensitive values in text, JSON and AMQP tables. See docs/design/messages.md#masking.

All input is untrusted, so masking takes linear time: no pattern backtracks into a run of characters, or fails
again from each position within one. In case of doubt, too much is masked.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from typing import Any, Final
from urllib.parse import unquote

from brokers.text.bodies.json_text import JSON_TOKEN
from brokers.text.content_encoding import detect_compression
from brokers.text.json_input import load_json
from brokers.text.patterns.wildcards import matcher
from brokers.text.sensitive_values import KEY_PREFIX, MIN_ENCODED_CHARS, TOKEN_MARKER

MASK: Final = "[masked]"
MAX_PATH_CHARS: Final = 255
_MAX_ROUTING_KEY_CHARS: Final = 255
_SWAP_SEPARATORS: Final = str.maketrans("/.", "./")
MIN_CARD_DIGITS = 13
MAX_CARD_DIGITS = 19
_MAX_PARTIAL_TOKEN_CHARS: Final = len(r"\ud83d\ude00")

_USER_PROPERTIES: Final = "x-mqtt-user-properties"
"""The header with MQTT's user properties as a flat list of names and values, if a table cannot hold them."""
_SYNONYMS: Final = (
    ("correlation-id", "x-correlation-id", "correlation-data"),
    ("reply-to", "x-reply-to-topic", "response-topic"),
    ("message-id", "amqp-message-id"),
    ("expiration", "original-expiration", "x-mqtt-expires-at", "message-expiry-interval"),
    ("cc", "bcc", "x-original-cc", "routing-keys"),
)
"""The names that one field has in AMQP, MQTT and STOMP, and in the copies of dead-lettering and federation."""
_NAMES_OF_FIELD: Final = {name: names for names in _SYNONYMS for name in names}
_AMQP_1_0_PREFIX: Final = "x-amqp-1.0-"
"""RabbitMQ 3 stores the properties of an AMQP 1.0 message in such headers, in an encoding that is not read here."""

# UUIDs, trace IDs and digests are matched first and left unchanged: a few in 1,000 contain a valid card number.
_DIGIT_GROUPS: Final = re.compile(
    r"\b(?i:[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12})\b"
    r"|\b(?=(?:\d*+[a-f]){3})(?:[\da-f]{32}|[\da-f]{40}|[\da-f]{64})\b"
    r"|(\d{4,}+(?:[\s._+-]{1,3}\d++)*)(\.\.\.|…)?"
)
_MIN_CARD_PREFIX: Final = 22
"""The lowest prefix of a card number. Lower ones are often Unix times or dates with a valid checksum."""
# The causes of dead letters have "#" in place of digits.
_EMAIL: Final = re.compile(r"(?<![\w.%+#-])[\w.%+#-]++(?:'[\w.%+#-]++)?@[\w#-]++(?:\.[\w#-]++|\.\.\.)+")
_TOKEN: Final = re.compile(
    rf"(?<![A-Za-z0-9])(?:(?:(?i:bearer)|Basic(?! [A-Z]?[a-z]++\b)) ++|{KEY_PREFIX})[\w.~+/=#-]{{8,}}+"
    r"|-----BEGIN [A-Z ]{0,20}PRIVATE KEY(?s:.*)"
)
_TOKEN_IN_ANY_CASE: Final = re.compile(f"(?<![a-z0-9])(?:{TOKEN_MARKER})", re.IGNORECASE)
_ENCODED_RUN: Final = re.compile(
    rf"[A-Za-z0-9+/_-]{{{MIN_ENCODED_CHARS},}}+(?:\r?\n[A-Za-z0-9+/]++)*={{0,2}}"
)
_MAX_SPELLINGS: Final = 64
_UNICODE_ESCAPE: Final = re.compile(r"(?<!\\)\\++u([0-9a-fA-F]{4})")
_REVERSED_LAST_WORD: Final = re.compile(r'[^\s",;<>{}\[\]]*+[\d\s._+-]*+')


def _has_luhn_checksum(digits: str) -> bool:
    doubled = sum(sum(divmod(2 * int(digit), 10)) for digit in digits[-2::-2])
    return (doubled + sum(map(int, digits[::-2]))) % 10 == 0


def _mask_card(match: re.Match[str]) -> str:
    """Mask a run of digit groups if adjacent ones form a card number, or if the publisher has shortened it."""
    groups = re.split(r"\D+", match[1] or "")
    for start, first in enumerate(groups):
        if len(first) < 4 or int(first[:2]) < _MIN_CARD_PREFIX:
            continue
        digits = ""
        for group in groups[start : start + MAX_CARD_DIGITS]:
            digits += group
            if len(digits) > MAX_CARD_DIGITS:
                break
            if match[2] or (len(digits) >= MIN_CARD_DIGITS and _has_luhn_checksum(digits)):
                return MASK
    return match[0]


PATTERNS: Final[Mapping[str, Callable[[str], str]]] = {
    "token": partial(_TOKEN.sub, MASK),
    "email": partial(_EMAIL.sub, MASK),
    "card": partial(_DIGIT_GROUPS.sub, _mask_card),
}
"""The built-in patterns in the order of application. A token or an address may contain a card number."""


def parse_path(path: str) -> str:
    """Return the suffix that the paths of matching fields have: ".card.number" for ``$.card[*].number``.

    Array indexes are ignored, as is everything before an inner wildcard. Raises ``ValueError``.
    """
    names = re.sub(r"\[(?:\d+|\*)?\]", "", path.removeprefix("$")).removesuffix(".*")
    suffix = _child_path("", re.split(r"\.\.|(?<![^.])\*\.", names)[-1].removeprefix("."))
    if not re.fullmatch(r"(?:\.[^][.*,]++)+", suffix):
        raise ValueError(f"{path!r} is not a path of field names")
    return suffix


def _normalize_name(name: str) -> str:
    return name.lower().replace("_", "-")  # AMQP's correlation_id is STOMP's correlation-id.


def _child_path(path: str, name: str) -> str:
    # Protobuf and many serializers turn card_number into cardNumber.
    return f"{path}.{name.lower().replace('_', '').replace('-', '')}"[-MAX_PATH_CHARS - 1 :]


@dataclass(frozen=True)
class Mask:
    """A set of masking rules, each of the form "path:$.iban", "header:x-api-*" or "pattern:card"."""

    rules: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.rules)

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        """The last name of each masked path, in lowercase and without "_" and "-"."""
        return tuple(sorted({path.rpartition(".")[2] for path in self._paths}))

    @cached_property
    def header_names(self) -> tuple[str, ...]:
        """Wildcard patterns for the names of the masked headers, in lowercase and with "-" for "_"."""
        patterns = [
            item.strip() for rule in self._values("header") for item in _normalize_name(rule).split(",")
        ]
        synonyms = filter(self.hides_header, _NAMES_OF_FIELD)
        return tuple(sorted({*filter(None, patterns), *synonyms, f"{_AMQP_1_0_PREFIX}*"}))

    @cached_property
    def pattern_names(self) -> tuple[str, ...]:
        return tuple(sorted(self._values("pattern")))

    def hides_header(self, name: str, path: str = "") -> bool:
        """Return whether the whole value of the header or property ``name`` is masked, under any of its names."""
        name = _normalize_name(name)
        if name.startswith(_AMQP_1_0_PREFIX):
            return bool(self)
        return any(
            _child_path(path, synonym).endswith(self._paths)
            or any(matches(synonym) for matches in self._header_matchers)
            for synonym in _NAMES_OF_FIELD.get(name, (name,))
        )

    def may_hide_in_any_case(self, text: str) -> bool:
        """Return whether a rule may mask ``text`` in some combination of lowercase and uppercase letters.

        ``text`` must be short, and have no line break or "=". Base64 is recognized only if it encodes a text.
        """
        if "token" in self.pattern_names and _TOKEN_IN_ANY_CASE.search(text):
            return True
        spellings = [text.lower(), text.upper()]
        for run in _ENCODED_RUN.findall(text):
            if (encoded_texts := _list_text_spellings(run)) is None:
                return True
            spellings += encoded_texts
        return any(self.apply_to_text(spelling) != spelling for spelling in spellings)

    def apply_to_value(self, value: Any, path: str = "") -> Any:
        """Mask an AMQP table or one of its values, in the JSON form of ``table_values``."""
        match value:
            case {"$bytes": str(encoded)} if len(value) == 1:
                return MASK if self._mask_encoded(encoded) == MASK else value
            case {"$table": dict(table)} if len(value) == 1:
                return {"$table": self.apply_to_value(table, path)}
            case dict():
                return {
                    self.apply_to_text(name): self._apply_to_field(name, item, path)
                    for name, item in value.items()
                }
            case list():
                return [self.apply_to_value(item, path) for item in value]
            case str():
                return self.apply_to_text(value)
        return MASK if self._hides_number(str(value)) else value

    def _apply_to_field(self, name: str, value: Any, path: str) -> Any:
        if self.hides_header(name, path):
            return MASK
        if name != _USER_PROPERTIES or not isinstance(value, list):
            return self.apply_to_value(value, _child_path(path, name))
        return [
            self._apply_to_field(str(value[index - 1]), item, path)
            if index % 2
            else self.apply_to_value(item)
            for index, item in enumerate(value)
        ]

    def apply_to_body(self, text: str, *, is_truncated: bool = False) -> str:
        """Mask a decoded body. JSON stays valid, and keeps the notation of all other values."""
        if not _is_json(text.removeprefix("\ufeff"), is_truncated):
            return self.apply_to_text(text, is_truncated=is_truncated)
        masked = "".join(self._json_pieces(text))
        return _without_last_word(masked) if is_truncated else masked

    def apply_to_text(self, text: str, *, is_truncated: bool = False) -> str:
        """Mask unstructured text, including values in base64, hex, URL encoding and JSON escapes."""
        if "%" in text or "\\u" in text:
            # In the cause of a dead letter, "%40" has become "%#".
            unescaped = _UNICODE_ESCAPE.sub(
                lambda match: chr(int(match[1], 16)), unquote(text.replace("%#", "@"))
            )
            if (masked := self._mask_plain(unescaped)) != unescaped:
                text = masked.encode("utf-8", "backslashreplace").decode()
        # Cards come last: digits in hex data may look like one, and the rest could then not be decoded.
        text = self._mask_plain(text, ("token", "email"))
        if "@" in text and len(text) <= _MAX_ROUTING_KEY_CHARS and "://" not in text:
            # In the routing key of an MQTT message, dots and slashes have changed places.
            text = self._mask_plain(text.translate(_SWAP_SEPARATORS), ("email",)).translate(_SWAP_SEPARATORS)
        text = self._mask_plain(_ENCODED_RUN.sub(lambda match: self._mask_encoded(match[0]), text), ("card",))
        return _without_last_word(text) if is_truncated else text

    def _values(self, kind: str) -> list[str]:
        return [rule.partition(":")[2] for rule in self.rules if rule.startswith(f"{kind}:")]

    @cached_property
    def _paths(self) -> tuple[str, ...]:
        return tuple(map(parse_path, self._values("path")))

    @cached_property
    def _header_matchers(self) -> list[Callable[[str], bool]]:
        return [matcher(_normalize_name(pattern)) for pattern in self._values("header")]

    @cached_property
    def _field_label(self) -> re.Pattern[str]:
        """Matches the name of a masked field where it introduces a value, as in XML or a Python ``repr``."""
        names = "|".join("[-_]?".join(map(re.escape, name)) for name in self.field_names)
        names = re.sub(r"\d", r"[\g<0>#]", names)  # as in the causes of dead letters
        return re.compile(rf"""(?<!\w)_?(?:{names})[]\\"'\s]*+[:=>]|[<:](?:{names})\s""", re.IGNORECASE)

    def _mask_plain(self, text: str, patterns: Iterable[str] = PATTERNS) -> str:
        if self._paths and (label := self._field_label.search(text)):
            text = text[: label.end()] + MASK  # The format is unknown, and so is the end of the value.
        for name in patterns:
            if f"pattern:{name}" in self.rules:
                text = PATTERNS[name](text)
        return text

    def _mask_encoded(self, run: str) -> str:
        letters = "".join(run.split()).rstrip("=")
        for decode, encoded in ((bytes.fromhex, letters.removeprefix("0x")), (_decode_base64, letters)):
            with suppress(ValueError):  # The run is not in this encoding.
                data = decode(encoded)
                text = data.decode(errors="replace")
                if detect_compression(data) or self._mask_plain(text) != text:
                    return MASK
        return run

    def _hides_number(self, number: str) -> bool:
        # A large double is written as 4.111111111111111E15. Other digits after the point are only a fraction.
        is_large = re.search(r"[eE]\+?\d", number)
        return MASK in self._mask_plain(number.replace(".", "") if is_large else number.partition(".")[0])

    def _json_pieces(self, text: str) -> Iterator[str]:
        """Yield the masked form of valid JSON, or of its beginning, in pieces."""
        parents: list[str] = []
        path = ""
        last_string = ""
        end = 0
        tokens = JSON_TOKEN.finditer(text)
        is_hidden = False
        for match in tokens:
            yield text[end : match.start()]
            token = match[0]
            end = match.end()
            if is_hidden:
                end = _skip_value(match, tokens)
                token = f'"{MASK}"'
                is_hidden = False
            elif token in ("{", "["):
                parents.append(path)
            elif token in ("}", "]") and parents:
                path = parents.pop()
            elif token == ":" and parents:  # noqa: S105  a JSON token, not a secret
                path = _child_path(parents[-1], last_string)
                is_hidden = path.endswith(self._paths)
            elif token.startswith('"'):
                try:
                    last_string = load_json(token)
                except ValueError:  # The text ends inside this string.
                    token = self.apply_to_text(token)
                else:
                    if (masked := self.apply_to_text(last_string)) != last_string:
                        token = json.dumps(masked, ensure_ascii=False)
            elif len(token) >= MIN_CARD_DIGITS and self._hides_number(token):
                token = f'"{MASK}"'
            yield token.encode("utf-8", "backslashreplace").decode()
        yield text[end:]


def _list_text_spellings(run: str) -> list[str] | None:
    """Return the combinations of cases in which ``run`` is the base64 of a text, or None if there are too many."""
    spellings = [""]
    for start in range(0, len(run), 4):
        cases = [{char.lower(), char.upper()} for char in run[start : start + 4]]
        spellings = list(filter(_starts_encoded_text, map("".join, product(spellings, *cases))))
        if len(spellings) > _MAX_SPELLINGS:
            return None
    return spellings


def _decode_base64(letters: str) -> bytes:
    """Decode the standard or the URL-safe alphabet, without padding."""
    # Zero bits complete the last group, whose padding may be missing or cut off.
    return base64.b64decode(letters.replace("-", "+").replace("_", "/") + "A" * (-len(letters) % 4))


def _starts_encoded_text(letters: str) -> bool:
    data = _decode_base64(letters)
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(data[: len(letters) * 3 // 4])
    except UnicodeDecodeError:
        return False
    return "".join(text.split()).isprintable()


def _skip_value(first: re.Match[str], tokens: Iterator[re.Match[str]]) -> int:
    """Consume the JSON value that starts with the token ``first``, and return the offset of its end."""
    depth = int(first[0] in ("{", "["))
    last = first
    while depth and (token := next(tokens, None)):
        if token[0] in ("{", "["):
            depth += 1
        elif token[0] in ("}", "]"):
            depth -= 1
        last = token
    return last.end()


def _is_json(text: str, is_truncated: bool) -> bool:
    """Return whether ``text`` is valid JSON or, if it is truncated, valid up to its last token."""
    try:
        # Without a depth limit, because masking JSON needs no recursion and finds more than masking text.
        json.loads(text, parse_int=str, parse_float=str)  # noqa: TID251
    except json.JSONDecodeError as error:
        is_at_end = error.msg.startswith("Unterminated") or error.pos >= len(text) - _MAX_PARTIAL_TOKEN_CHARS
        return is_truncated and is_at_end and error.pos > 0
    except RecursionError:
        return False
    return True


def _without_last_word(text: str) -> str:
    """Remove the end of a truncated text, which may be too short a part of a sensitive value to be recognized."""
    return _REVERSED_LAST_WORD.sub("", text[::-1], count=1)[::-1]
