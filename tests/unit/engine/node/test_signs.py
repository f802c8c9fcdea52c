"""The prefilter never drops a message that matches, and drops the messages that only resemble a match."""

from __future__ import annotations

import json
import random
import struct
from dataclasses import asdict
from decimal import Decimal

import pytest

from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import Timestamp, short_string
from brokers.embedded.engine.core.messages.search import MessageSearch, as_text
from brokers.embedded.engine.management.reading import signs
from brokers.embedded.engine.management.reading.prefilter import HyperscanPrefilter

NAMES = ("id", "user_id", "User-ID", "a.id", "a", "Köln", "type", "priority", "timestamp", "n" * 90)
TEXTS = ("42", "", "x", "true", "Ann Lee", 'a"b\\c/d', "köln-7", "a&b", "19.9", "w" * 90 + "é1")
SCALARS = (
    "42",
    "-0",
    "0",
    "7",
    "65",
    "1700000000",
    "19.90",
    "1.99e1",
    "19.899999999999999999",
    "42.0",
    "4.2E+1",
    "0.0000001",
    "1e999",
    "true",
    "false",
    "null",
    "NaN",
    "Infinity",
    "-Infinity",
)
HEADER_VALUES = (
    *TEXTS,
    42,
    65,
    -1,
    1 << 40,
    19.9,
    1e-7,
    float("inf"),
    True,
    False,
    None,
    b"42",
    b"\xff42",
    Decimal(42),
    Decimal("19.9"),
    Timestamp(1_700_000_000),
)
VALUES = (
    *TEXTS,
    "0",
    "-0",
    "7",
    "65",
    "-1",
    str(1 << 40),
    "1700000000",
    "19.90",
    "42.0",
    "1e-07",
    "inf",
    "-inf",
    "nan",
    "false",
    "null",
    "*",
    "4*",
    "*2",
    "*.9",
    "*.0",
    "1*0*0*0*0",
    "t*e",
    "*ul*",
    "k*-7",
    "ann*",
    "*é*",
)
Message = tuple[bytes, bytes, bytes]


def passes_prefilter(criteria: HistoryFilter, data: bytes) -> bool:
    return all(
        HyperscanPrefilter().may_contain(condition, data) for condition in signs.list_conditions(criteria)
    )


def write_string(rng: random.Random, text: str) -> str:
    if text and rng.random() < 0.03:
        at = rng.randrange(len(text))
        return f"{json.dumps(text[:at])[:-1]}\\u{ord(text[at]):04X}{json.dumps(text[at + 1 :])[1:]}"
    return json.dumps(text, ensure_ascii=rng.random() < 0.5).replace("/", rng.choice(("/", "\\/")))


def write_json(rng: random.Random, depth: int) -> str:
    space = rng.choice(("", "", " ", "\r\n\t "))
    kind = rng.random() if depth else 0
    if depth < 3 and kind < 0.15:
        names = [write_string(rng, name) for name in rng.choices(NAMES, k=rng.randrange(3))]
        return (
            "{"
            + ",".join(f"{name}{space}:{space}{write_json(rng, depth + 1)}{space}" for name in names)
            + "}"
        )
    if depth < 3 and kind < 0.35:
        return "[" + ",".join(space + write_json(rng, depth + 1) for _ in range(rng.randrange(4))) + "]"
    return write_string(rng, rng.choice(TEXTS)) if kind < 0.65 else rng.choice(SCALARS)


def create_header_value(rng: random.Random) -> object:
    kind = rng.random()
    if kind < 0.1:
        return {rng.choice(NAMES): create_header_value(rng)}
    return [create_header_value(rng), create_header_value(rng)] if kind < 0.2 else rng.choice(HEADER_VALUES)


def create_message(rng: random.Random) -> Message:
    """Return a message with few fields, so that rarely another one lets it pass the prefilter."""
    body = b""
    properties = BasicProperties()
    kind = rng.random()
    if kind < 0.6:
        body = write_json(rng, 0).encode()
    elif kind < 0.9:
        properties = BasicProperties(headers={rng.choice(NAMES): create_header_value(rng)})
    else:
        timestamp = Timestamp(rng.choice((42, 1_700_000_000)))
        text = rng.choice(TEXTS)
        properties = BasicProperties(
            priority=rng.choice((0, 42)), timestamp=timestamp, type=text, user_id=text
        )
    return (
        join_route("", rng.choice(("q", "q", "q", "a.Ann Lee", "42"))),
        encode_header(properties, len(body)),
        body,
    )


def matches_decoded(search: MessageSearch, message: Message) -> bool:
    """Search a message without any shortcut that looks at its bytes."""
    fields = {
        name: value for name, value in asdict(decode_properties(message[1])).items() if value is not None
    }
    headers = fields.pop("headers", None)
    fields |= dict(zip(("exchange", "routing_key"), split_route(message[0]), strict=True))
    return search.examine_values(fields, headers, message[2]).is_match


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_matching_message_is_dropped(seed: int) -> None:
    rng = random.Random(seed)
    messages = [create_message(rng) for _ in range(600)]
    match_count = 0
    for value in VALUES:
        name = rng.choice((*NAMES, "routing-key", ""))
        query = (f"{name}=" if name else "") + json.dumps(value, ensure_ascii=False)
        search = MessageSearch.parse(query)
        for message in messages:
            is_match = search.matches(*message)
            assert not name or is_match == matches_decoded(search, message), (query, message)
            assert not is_match or passes_prefilter(HistoryFilter(search=search), b"".join(message)), (
                query,
                message,
            )
            if is_match:
                match_count += 1
    assert match_count > 100


@pytest.mark.parametrize("value", [*HEADER_VALUES, [1], {"a": 1}, "4*"])
def test_a_header_filter_drops_no_match(value: object) -> None:
    header = encode_header(BasicProperties(headers={"X.Try": value}), 0)
    criteria = HistoryFilter("*.Created.#", {"X.Try": as_text(value)})
    route = join_route("", "order.Created")
    assert criteria.matches(route, header, b"")
    assert passes_prefilter(criteria, route + header)


@pytest.mark.parametrize(("tag", "code"), list(zip("bBsuIilLT", "bBhHiIqQQ", strict=True)))
def test_an_integer_header_of_any_width_is_found(tag: str, code: str) -> None:
    field = short_string("user_id") + tag.encode() + struct.pack(f">{code}", 65)
    assert passes_prefilter(HistoryFilter(search=MessageSearch.parse("user_id=65")), field)


@pytest.mark.parametrize(
    "query",
    [
        "user_id=42",
        "user_id=4*2",
        "user_id=1",
        "paid=false",
        "note=null",
        "price=1.5",
        "tags=c",
        "tags=1",
        "item.sku=b",
        "shop.sku=a",
        "try=1",
        "retried=false",
        "tenant=b",
        "type=a",
        "timestamp=1",
        "absent=*",
        "priority=high",
        "routing_key=a",
        "paid=true try=2",
    ],
)
def test_a_message_with_the_name_and_the_value_in_other_places_is_dropped(query: str) -> None:
    order = {"user_id": 10421, "paid": True, "price": 11.5, "tags": ["a", "b"], "item": {"sku": "a"}}
    body = json.dumps({**order, "note": "42 false null 1.5 c high", "other": None, "quantity": 1}).encode()
    headers: dict[str, object] = {"try": 3, "retried": True, "tenant": "ab"}
    properties = BasicProperties(headers=headers, priority=1, timestamp=Timestamp(1 << 30), type="ab")
    data = join_route("shelf", "ab") + encode_header(properties, len(body)) + body
    assert not passes_prefilter(HistoryFilter(search=MessageSearch.parse(query)), data)
