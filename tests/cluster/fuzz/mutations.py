"""Changes one part of a valid request, so that the rest still passes validation."""

from __future__ import annotations

import json
from random import Random
from typing import Any, Final
from urllib.parse import quote

TEXTS: Final = (
    "",
    " ",
    "\0",
    "a\r\nb",
    "a\udcff",
    "\ud800",
    "é" * 200,
    "😀",
    "x" * 256,
    "x" * 5000,
    "%s{0}",
    "../x",
    "~FF",
    "(",
    "*",
    "#.#.#",
    "-1",
    "0",
    "1",
    "²",
    "9" * 30,
    "9" * 5000,
    "nan",
    "true",
    "amq.x",
    "name",
    "arguments",
    "0001-01-01T00:00:00+23:00",
    "9999-12-31T23:59:59-23:00",
)
VALUES: Final[tuple[object, ...]] = (
    None,
    True,
    False,
    0,
    -1,
    256,
    2**31,
    2**53,
    2**63,
    2**64,
    -(2**63) - 1,
    10**400,
    0.5,
    1e308,
    float("nan"),
    [],
    {},
    [None],
    [[]],
    [{}],
    {"": {}},
    "x" * 140_000,
    *(json.loads('{"k":' * depth + "1" + "}" * depth) for depth in (30, 300, 700)),
)
FIELDS: Final = (
    "arguments",
    "headers",
    "CC",
    "BCC",
    "expiration",
    "priority",
    "user_id",
    "x-death",
    "x-delay",
    "x-match",
    "x-max-length",
    "x-max-priority",
    "x-dead-letter-exchange",
    "x-queue-type",
    "alternate-exchange",
    "truncate",
    "message-ttl",
    "password_hash",
    "hashing_algorithm",
    "default_queue_type",
    "node",
    "a\udcff",
    "\ud800",
)
MALFORMED_BODIES: Final = (b"", b"{", b"\xff", b"[" * 50_000, b"\x1f\x8b\x08", b'{"a": 1e999}')


def url_text(random: Random) -> str:
    """Return a percent-encoded path segment or query value. It cannot change the URL's host."""
    return quote(random.choice(TEXTS), safe="", errors="surrogatepass")


def mutate_body(random: Random, body: object) -> Any:
    return random.choice(MALFORMED_BODIES) if random.random() < 0.03 else mutate(random, body)


def mutate(random: Random, value: object) -> Any:
    """Return a copy of a JSON value in which one item is replaced, added or removed."""
    choice = random.random()
    if isinstance(value, dict) and choice < 0.95:
        if not value or choice < 0.15:
            return {**value, random.choice(FIELDS): mutate(random, None)}
        # Larger items have more places to change.
        (key,) = random.choices(list(value), [len(repr(item)) ** 0.5 for item in value.values()])
        if choice < 0.2:
            return {name: item for name, item in value.items() if name != key}
        return {**value, key: mutate(random, value[key])}
    if isinstance(value, list) and value and choice < 0.8:
        index = random.randrange(len(value))
        return [*value[:index], mutate(random, value[index]), *value[index + 1 :]]
    return random.choice(TEXTS if choice < (0.8 if isinstance(value, str) else 0.3) else VALUES)
