"""Dead letter headers have the same format as in RabbitMQ."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.embedded.engine.core.amqp.properties import (
    HEADER,
    HEADERS,
    BasicProperties,
    decode_properties,
    encode_header,
)
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.dead_lettering import (
    DeadLetter,
    build_dead_letter,
    is_cycle,
    mark_republished,
    with_delivery_count,
)


def make_dead_letter(
    header: bytes, reason: str = "rejected", queue: str = "work", **overrides: Any
) -> DeadLetter:
    fields: dict[str, Any] = {"seconds": 1_700_000_000, "exchange": "dlx", "key": None}
    fields.update(overrides)
    route = fields.pop("route", join_route("orders", "eu.new"))
    return build_dead_letter(route, header, queue=queue, reason=reason, **fields)


def make_header(**properties: Any) -> bytes:
    return encode_header(BasicProperties(**properties), 7)


def headers(letter: DeadLetter) -> dict[str, Any]:
    table = decode_properties(letter.header).headers
    assert table is not None
    return table


def test_first_death() -> None:
    letter = make_dead_letter(make_header(content_type="text/plain", headers={"mine": 1}, message_id="m1"))
    assert split_route(letter.route) == ("dlx", "eu.new")
    assert letter.keys == ("eu.new",)
    properties = decode_properties(letter.header)
    assert properties.content_type == "text/plain"
    assert properties.message_id == "m1"
    assert headers(letter) == {
        "mine": 1,
        "x-death": [
            {
                "count": 1,
                "reason": "rejected",
                "queue": "work",
                "time": 1_700_000_000,
                "exchange": "orders",
                "routing-keys": ["eu.new"],
            }
        ],
        "x-first-death-reason": "rejected",
        "x-first-death-queue": "work",
        "x-first-death-exchange": "orders",
        "x-last-death-reason": "rejected",
        "x-last-death-queue": "work",
        "x-last-death-exchange": "orders",
    }
    death = headers(letter)["x-death"][0]
    assert isinstance(death["time"], Timestamp)
    assert list(death) == ["count", "reason", "queue", "time", "exchange", "routing-keys"]


def test_count_is_a_long_whatever_its_value() -> None:
    letter = make_dead_letter(make_header())
    assert b"\x05countl\0\0\0\0\0\0\0\x01" in letter.header
    again = make_dead_letter(letter.header)
    assert b"\x05countl\0\0\0\0\0\0\0\x02" in again.header


def test_repeated_death_increments_count_and_moves_entry_first() -> None:
    first = make_dead_letter(make_header(), seconds=1)
    second = make_dead_letter(first.header, "expired", "later", route=join_route("dlx", "k"), seconds=2)
    third = make_dead_letter(second.header, seconds=3)
    deaths = headers(third)["x-death"]
    assert [(d["queue"], d["reason"], d["count"], d["time"]) for d in deaths] == [
        ("work", "rejected", 2, 1),
        ("later", "expired", 1, 2),
    ]
    assert third.deaths == (("work", "rejected"), ("later", "expired"))
    assert headers(third)["x-first-death-queue"] == "work"
    assert headers(second)["x-last-death-queue"] == "later"
    assert headers(second)["x-first-death-reason"] == "rejected"


def test_different_reason_in_same_queue_adds_x_death_entry() -> None:
    letter = make_dead_letter(make_dead_letter(make_header()).header, "expired")
    assert [(d["reason"], d["count"]) for d in headers(letter)["x-death"]] == [
        ("expired", 1),
        ("rejected", 1),
    ]


def test_expiration_moves_to_original_expiration() -> None:
    letter = make_dead_letter(make_header(expiration="500", priority=3), "expired")
    properties = decode_properties(letter.header)
    assert properties.expiration is None
    assert properties.priority == 3
    assert headers(letter)["x-death"][0]["original-expiration"] == "500"


def test_dead_letter_routing_key_replaces_original_and_cc_keys() -> None:
    header = make_header(headers={"CC": ["copy"], "other": "stays"})
    letter = make_dead_letter(header, key="graveyard")
    assert letter.keys == ("graveyard",)
    assert split_route(letter.route) == ("dlx", "graveyard")
    assert "CC" not in headers(letter)
    assert headers(letter)["other"] == "stays"
    assert headers(letter)["x-death"][0]["routing-keys"] == ["eu.new", "copy"]


def test_cc_keys_are_preserved_without_dead_letter_routing_key() -> None:
    letter = make_dead_letter(make_header(headers={"CC": ["copy"]}))
    assert letter.keys == ("eu.new", "copy")
    assert headers(letter)["CC"] == ["copy"]


def test_publisher_headers_are_preserved_byte_for_byte() -> None:
    short = b"\x01as\0\x01"  # a 16-bit integer: re-encoding would widen it
    letter = make_dead_letter(HEADER.pack(60, 0, 7, HEADERS) + len(short).to_bytes(4, "big") + short)
    assert short in letter.header


@pytest.mark.parametrize("malformed", ["no array", [1, "two"], {"queue": "work"}])
def test_malformed_x_death_header_is_ignored(malformed: object) -> None:
    letter = make_dead_letter(make_header(headers={"x-death": malformed}))
    assert headers(letter)["x-death"][0]["count"] == 1


def test_only_well_formed_x_death_entries_are_preserved() -> None:
    """Clients can send such entries. RabbitMQ's tests include legacy entries without a count."""
    real = {"queue": "a", "reason": "expired", "count": 3}
    forged = [
        {"queue": "work", "reason": "rejected", "count": "many"},
        {"queue": "b", "reason": "expired"},
        real,
    ]
    letter = make_dead_letter(make_header(headers={"x-death": [*forged, *forged]}))
    assert [(d["queue"], d["count"]) for d in headers(letter)["x-death"]] == [("work", 1), ("a", 3)]
    assert letter.deaths == (("work", "rejected"),)


def test_republished_message_is_not_treated_as_cycle() -> None:
    """Celery retries a task with its old headers, which list every delay queue it passed through."""
    delayed = make_dead_letter(make_dead_letter(make_header(), "expired", "long").header, "expired", "short")
    assert delayed.deaths == (("short", "expired"), ("long", "expired"))
    republished = mark_republished(delayed.header)
    assert headers(DeadLetter(b"", republished, (), ())) == headers(delayed)
    assert len(republished) == len(delayed.header)
    second = make_dead_letter(republished, "expired", "long")
    assert second.deaths == (("long", "expired"),)
    third = make_dead_letter(second.header, "expired", "short")
    assert third.deaths == (("short", "expired"), ("long", "expired"))
    assert [death["count"] for death in headers(third)["x-death"]] == [2, 2]


@pytest.mark.parametrize("malformed", [{}, {"x-death": "no array"}, {"x-death": [1, {}, {"count": 1}]}])
def test_republishing_leaves_other_headers_unchanged(malformed: dict[str, object]) -> None:
    header = make_header(headers={"mine": 1, **malformed})
    assert mark_republished(header) == header


@pytest.mark.parametrize(
    ("deaths", "cycle"),
    [
        ((("here", "expired"),), True),
        ((("here", "maxlen"),), True),
        ((("here", "delivery_limit"),), True),
        ((("there", "expired"),), False),
        ((("there", "expired"), ("here", "expired")), True),
        ((("there", "rejected"), ("here", "expired")), False),
        ((("here", "rejected"),), False),
        ((("here", "expired"), ("there", "rejected")), True),
        ((), False),
    ],
)
def test_cycles(deaths: tuple[tuple[str, str], ...], cycle: bool) -> None:
    assert is_cycle("here", deaths) is cycle


def test_delivery_count() -> None:
    header = make_header(headers={"a": "b"}, delivery_mode=2)
    once = with_delivery_count(header, 1)
    assert decode_properties(once).headers == {"a": "b", "x-delivery-count": 1}
    assert decode_properties(with_delivery_count(once, 2)).headers == {"a": "b", "x-delivery-count": 2}
    assert b"\x10x-delivery-countl" in once
    assert decode_properties(with_delivery_count(make_header(), 1)).headers == {"x-delivery-count": 1}
    assert decode_properties(once).delivery_mode == 2
