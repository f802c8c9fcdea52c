"""Message search syntax and matching."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest

from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.search import MessageSearch, as_text
from brokers.embedded.engine.core.messages.searchable_body import SearchGap
from tests.unit.engine.node.test_signs import passes_prefilter

ORDER = {"customer": "c-4242", "total": 12.5, "paid": True, "items": [{"sku": "A-1"}, {"sku": "B-2"}]}

CUSTOMER = 0x41424344
"""The bytes of this value are uppercase ASCII letters, and the log is searched in lowercase."""


def is_match(text: str, body: object = ORDER) -> bool:
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {
        "tenant": "Acme",
        "try": 3,
        "Übung": True,
        "size": 1e20,
        "x": {"a.b": 4},
        "customer-id": CUSTOMER,
    }
    properties = BasicProperties(message_id="m-0815", headers=headers, priority=7)
    message = join_route("shop", "order.created.eu"), encode_header(properties, len(raw)), raw
    search = MessageSearch.parse(text)
    matches = search.matches(*message)
    assert not matches or passes_prefilter(HistoryFilter(search=search), b"".join(message))
    return matches


@pytest.mark.parametrize(
    "text",
    [
        "",
        "4242",
        "C-4242 acme",
        '"customer": "c-4242"'.replace('"', '\\"').join('""'),
        "m-08*",
        "message_id=m-0815",
        "message-id=M-0815",
        "customer=c-4242",
        'customer = "c-4242"',
        "customer=c-42*",
        "customer=*",
        "routing_key=order.*",
        "exchange=shop",
        "tenant=acme",
        "try=3",
        "priority=7",
        "Übung=true",
        "Übung=tru*",
        "size=1e+20",
        "x.a.b=4",
        f"customer-id={CUSTOMER}",
        "total=12.5",
        "paid=true",
        "sku=b-2",
        "items.sku=a-1",
        "tenant=acme sku=b-2 created",
    ],
)
def test_search_matches(text: str) -> None:
    assert is_match(text)


@pytest.mark.parametrize(
    "text",
    [
        "4243",
        "4242 nobody",
        "customer=4242",
        "customer=c-424",
        "order.customer=c-4242",
        "routing_key=created",
        "try=33",
        "total=12",
        "paid=false",
        "items=a-1",
        "m*m*m*m*m*m",
    ],
)
def test_search_does_not_match(text: str) -> None:
    assert not is_match(text)


@pytest.mark.parametrize(
    "value", [0, -1, 200, 1 << 15, -(1 << 31), 1 << 63, Timestamp(1_700_000_000), Decimal("42"), [7, 8]]
)
def test_numeric_headers_match_regardless_of_type(value: object) -> None:
    header = encode_header(BasicProperties(headers={"n": value}), 0)
    search = MessageSearch.parse(f"n={as_text(value[0] if isinstance(value, list) else value)}")
    assert search.matches(join_route("", "q"), header, b"")
    assert passes_prefilter(HistoryFilter(search=search), header)


def test_non_ascii_text_matches() -> None:
    assert is_match("Ünal", body="Ünal & Söhne".encode())
    assert is_match("name=Ünal", body={"name": "Ünal"})
    assert is_match("Änderung=ja", body={"Änderung": "ja"})
    assert is_match("订单 Ünal", body={"name": "Ünal 订单"}), (
        "JSON may encode non-ASCII characters as escapes"
    )


def test_terms_match_whole_words_only() -> None:
    assert not is_match("4711", body={"order": 47110})
    assert not is_match("4711", body={"order": 14711})
    assert is_match("4711*", body={"order": 47110})
    assert is_match("*4711", body={"order": 14711})
    assert is_match("4711", body={"orders": [47110, 4711]})
    assert is_match("4711", body={"text": "order:\n4711"})
    assert is_match("4711", body={"text": "订单4711号"}), (
        "JSON encodes the adjacent characters as numeric escapes"
    )
    assert is_match("订单", body={"text": "新订单4711"})
    # The bytes around a string are length prefixes, and lengths 48 to 57 look like ASCII digits.
    for length in range(1, 128):
        name = "x" * length
        header = encode_header(BasicProperties(message_id=name, app_id=name, headers={name: name}), 0)
        assert MessageSearch.parse(name).matches(join_route("", "q"), header, b"")
        assert not MessageSearch.parse(name[1:] or "y").matches(join_route("", "q"), header, b"")


def test_all_terms_share_one_work_limit_for_occurrences_inside_words() -> None:
    body = b"b" * 5000 + b" b"
    message = join_route("", "q"), encode_header(BasicProperties(), len(body)), body
    assert MessageSearch.parse("b").examine(*message) == (True, None)
    assert MessageSearch.parse("b " * 64).examine(*message) == (False, SearchGap.TOO_MANY_OCCURRENCES)


def test_non_json_body_has_no_fields() -> None:
    assert not is_match("customer=c-4242", body=b'{"customer": "c-4242"')
    assert is_match("c-4242", body=b'{"customer": "c-4242"')
    assert not is_match("a=b", body=b"[" * 100_000 + b'{"a":"b"}')


@pytest.mark.parametrize("opening", [b"[", b'{"a":', b'[{"a":'])
def test_deeply_nested_body_is_searched_as_fast_as_flat_body(opening: bytes) -> None:
    closing = opening.translate(None, b'"a:')[::-1].translate(bytes.maketrans(b"[{", b"]}"))
    assert not is_match("a=b", opening * 300 + b"[" + b"0," * 100_000 + b'"b c"]' + closing * 300)


@pytest.mark.parametrize(
    "text", ['"open', 'customer="c-4', "x" * 1001, "a=b " * 21, "a " * 65, "a" + "*" * 64, "a." * 64 + "b=c"]
)
def test_invalid_search_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="quotation mark|characters|fields"):
        MessageSearch.parse(text)


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("INV/2026/17", r"INV\/2026\/17"),
        ("köln/*/17", r"k\u00f6ln\/2026\/17"),
        ("Söhne&Co/Köln", r"Söhne\u0026Co/Köln"),
        ("O'Brien+1", r"O\u0027Brien+1"),
        ("bob+shop@example.com", r"bob\u002Bshop@example.com"),
        (r"CORP\bob", r"CORP\\bob"),
    ],
)
def test_text_matches_however_a_json_encoder_escaped_it(text: str, stored: str) -> None:
    body = f'{{"value": "{stored}"}}'.encode()
    assert is_match(text, body)
    assert is_match(f"value={text}", body)
    assert not is_match(f"{text}0", body)
