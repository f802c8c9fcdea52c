"""A search with masking rules is complete, and its responses do not depend on masked values."""

from __future__ import annotations

import asyncio
import base64
import gzip
import json
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import accumulate
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote
from uuid import UUID

import msgpack
import pytest

from brokers.adapters import masked
from brokers.adapters.embedded.browser import EmbeddedBrowser
from brokers.adapters.interfaces.browser import MessageBrowser, MessageSelection, ScanPage
from brokers.adapters.interfaces.messages import Message, MessageSearch, body_of
from brokers.adapters.masked_search import create_candidate_filter
from brokers.domain.errors import UpgradeRequired
from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.management.base import LeaderQueue
from brokers.embedded.engine.management.browse import BrowseApi
from brokers.embedded.engine.management.reading import jobs, masked_signs
from brokers.embedded.engine.management.reading.prefilter import HyperscanPrefilter
from brokers.embedded.engine.management.reading.scanner import Scanner, Source
from brokers.embedded.engine.management.reading.sinks import Rows
from brokers.text.bodies.masking import Mask
from brokers.text.bodies.message_body import Body, DecodedBody, decode_bodies
from tests.unit.engine.node.test_scanner import InlineReader
from tests.unit.engine.queue_protocol.test_compactor import Queue

QUEUE = "/", "q"
RULES = Mask(
    frozenset({"path:pin", "path:owner", "header:x-key", "pattern:email", "pattern:card", "pattern:token"})
)
SECRETS = (("ann-1", "4111111111111111"), ("bob-2", "5500005555555559"))
"""The masked values of the two queues. They have equal lengths, because sizes are visible."""
ORDINARY_COUNT = 12
GUESSES = (
    "ann-1",
    "an*",
    "ann-1@example.com",
    "4111111111111111",
    "4111*",
    "pin=ann-1",
    "pin=a*",
    "name=ann-1",
    "x-key=ann-1",
    "type=ann-1",
    "to=ann-1@example.com",
    "to=ann*",
    "user_id=42 ann-1",
    "YW5uLTF*",
)
VISIBLE = (
    "user_id=42",
    "ord-7",
    "ord-*",
    "order=ord-7",
    "tenant=acme user_id=42",
    "masked",
    "pin=[masked]",
    "pin=*",
    '"to [masked] now"',
    "to=*masked*",
    "pan",
    "blob=abc",
)


def create_messages(secret: str, card: str) -> list[tuple[BasicProperties, bytes]]:
    """Return ordinary messages, followed by one for each unusual way of storing or masking a value."""
    email = f"{secret}@example.com"
    plain = BasicProperties("application/json", headers={"tenant": "acme", "x-key": secret})

    def order(number: int = 7, **fields: object) -> str:
        return json.dumps({"user_id": 35 + number, "order": f"ORD-{number}", **fields})

    texts = [
        *(order(number, pin=secret, to=email, card=card) for number in range(ORDINARY_COUNT)),
        order(0, owner={"name": secret}),
        order(0, data=base64.b64encode(email.encode()).decode()),
        order(note=f"to {email} now"),
        order(0, note=f"%4FRD%2D7 pan{card}"),
        order(0, pin=secret, padding="x " * 33_000),
        quote(order(to=email)),
        "[" * 2000 + order(0, pin=secret) + "]" * 2000,
        f"<order>ORD-7</order><pin>{secret}</pin>",
        f"\x01{secret}",
        email,
    ]
    messages = [(plain, text.encode()) for text in texts]
    messages += [
        (plain, b"\xff" + secret.encode()),
        (BasicProperties(headers={"blob": b"abc"}), gzip.compress(order(pin=secret).encode(), 0, mtime=0)),
        (BasicProperties(None, "gzip"), gzip.compress(email.encode(), 0, mtime=0)),
        (BasicProperties("application/msgpack"), msgpack.packb({"user_id": 42, "pin": secret})),
        (BasicProperties("application/x-proto"), secret.encode()),
        (BasicProperties("text/plain; charset=us-ascii"), f"é {secret}".encode()),
        (BasicProperties("text/plain", "utf-16"), order(pin=secret).encode("utf-16")),
    ]
    return messages


class Node(BrowseApi):
    """The handlers of a node that has one queue, and no consumers or traces."""

    def __init__(self, secret: str, card: str) -> None:
        self.queue = Queue()
        route = join_route("", "q")
        for serial, (properties, body) in enumerate(create_messages(secret, card), 1):
            header = encode_header(properties, len(body))
            parts = [entries.message_prefix(route, header) + route + header + body]
            batch = entries.encode_batch(
                1, serial, list(accumulate(map(len, parts))), parts, body_bytes=len(body)
            )
            self.queue.propose(entries.encode_publish(1000, batch))

    def _scanner(
        self, queue: LeaderQueue, selection: MessageSelection, *, newest_first: bool = False
    ) -> Scanner:
        return Scanner(Source(self.queue.replicas[0], InlineReader()), selection, newest_first=newest_first)

    async def _describe(self, queue: LeaderQueue, page: Rows, *, with_traces: bool = True) -> list[Message]:
        return page.rows


create_node = cache(Node)


class Browser(EmbeddedBrowser):
    def __init__(self, secrets: tuple[str, str], cluster_format: int = 19) -> None:
        self._call = Mock(side_effect=self._answer)
        self.node = create_node(*secrets)
        self.cluster_format = cluster_format
        self.read_positions: set[int] = set()

    def _answer(self, command: Any) -> Any:
        if isinstance(command, api.ScanCandidates) and self.cluster_format < command.SINCE_FORMAT:
            raise UpgradeRequired("format")
        part = asyncio.run(getattr(self.node, f"do_{command.method}")(command, Mock()))
        self.read_positions.update(row["position"] for row in part.messages)
        return part


def decode(rows: Sequence[Message], queue: str) -> list[DecodedBody]:
    bodies = []
    for row in rows:
        content_type, encoding = (
            str(row["properties"].get(name, "")) for name in ("content_type", "content_encoding")
        )
        bodies.append(Body(body_of(row), content_type, encoding, not row["truncated"]))
    return decode_bodies(bodies)


def search(
    browser: MessageBrowser, query: str, schemas: Sequence[str] = (), **options: Any
) -> list[ScanPage]:
    masker = masked.Masker(lambda _: RULES, decode, schema_content_types=lambda _: schemas)
    pages = masker.wrap(Mock(browser=lambda: browser)).browser().pages
    return list(pages(QUEUE, MessageSelection(search=query), max_bytes=99, **{"count": 50, **options}))


def summarize(pages: list[ScanPage]) -> tuple[list[int], int]:
    """Return the positions of the matches, and the number of messages that were not searched completely."""
    positions = [row["position"] for page in pages for row in page.messages]
    return sorted(positions), sum(sum(page.search_gaps.values()) for page in pages)


@pytest.fixture(autouse=True)
def prefilter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs.ScanJob, "prefilter", HyperscanPrefilter())
    monkeypatch.setattr(jobs, "CHUNK_BYTES", 1)  # An unusual message would spare its chunk the prefilter.
    monkeypatch.setattr(masked, "MAX_PAGE_POSITIONS", 17)
    monkeypatch.setattr(masked, "PAGE_TIME_LIMIT_S", float("inf"))


@pytest.mark.parametrize("query", [*GUESSES, *VISIBLE])
def test_narrowing_changes_no_result_and_reveals_no_masked_value(query: str) -> None:
    options: dict[str, Any] = {"count": 2, "newest_first": len(query) % 2 == 0}
    first, second = (search(Browser(secrets), query, **options) for secrets in SECRETS)
    assert first == second
    positions, gap_count = summarize(first)
    assert (positions, gap_count) == summarize(search(Browser(SECRETS[0], cluster_format=18), query))
    assert bool(positions) == (query in VISIBLE)


@pytest.mark.parametrize("query", GUESSES)
def test_a_right_guess_costs_as_much_as_a_wrong_one(query: str) -> None:
    right, wrong = map(Browser, SECRETS)
    search(right, query)
    search(wrong, query)
    assert right.read_positions == wrong.read_positions


def encode(text: str) -> str:
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def as_field(value: str) -> str:
    return json.dumps({"key": value})


def is_candidate(query: str, body: str, masked_header: object = "") -> bool:
    candidates = create_candidate_filter(MessageSearch.parse(query), RULES)
    if candidates is None:
        return True
    header = encode_header(BasicProperties(headers={"x-key": masked_header}), len(body))
    conditions = masked_signs.list_conditions(candidates)
    return all(
        HyperscanPrefilter().may_contain(signs, header + b"\0" + body.encode()) for signs in conditions
    )


@pytest.mark.parametrize(
    ("body", "other_body", "guess"),
    [
        ("ghp_a1b2c3d4e5", "ghp_z1b2c3d4e5", "*hp_a*"),
        (as_field("AKIA1234ABCD"), as_field("AKIA4321ABCD"), "key=akia1234abcd"),
        (as_field("Basic dXNlcjpw"), as_field("Basic dXNlcjpx"), 'key="basic dxnlcjpw"'),
        (encode("ann@ex.co"), encode("bob@ex.co"), "yw5u*"),
        (as_field(encode("ann@ex.co")), as_field(encode("bob@ex.co")), "key=yw5uqgv4lmnv"),
        (as_field(encode("zoë@ex.co")), as_field(encode("noë@ex.co")), "key=em_dq0blec5jbw"),
        (encode("to>ann@ex.co"), encode("to>bob@ex.co"), "dg8-yw5uqgv4lmnv"),
        (encode("to>ann@ex.co"), encode("to>bob@ex.co"), "dg8-yw5uqgv4lmn*"),
        (encode("to>ann@ex.co"), encode("to>eve@ex.co"), "*8-y*"),
        (b"ann@ex.co".hex() + ".txt", b"ann@ex.ca".hex() + ".txt", "*6f.txt"),
        ("id.12.4111.1111.1111.1111", "id.12.5500.0055.5555.5559", "id.12.4*"),
        ('{"4111111111111111": 1}', '{"5500005555555559": 1}', "4111111111111111=1"),
        ("4111.11...", "5500.00...", "4111.1*"),
        ("{\"pin\": 'ann-1'}", "{\"pin\": 'bob-2'}", "ann-1"),
        ('{"pin": "12345678"}', '{"pin": "87654321"}', f"timestamp={int.from_bytes(b'12345678')}"),
        (json.dumps({"pin": "a " + 32 * "1"}), json.dumps({"pin": "a " + 32 * "2"}), "type=" + 32 * "1"),
    ],
)
def test_a_right_guess_does_not_make_a_message_a_candidate(body: str, other_body: str, guess: str) -> None:
    assert RULES.apply_to_body(body) == RULES.apply_to_body(other_body)
    assert is_candidate(guess, body) == is_candidate(guess, other_body)


def test_a_right_guess_of_masked_bytes_does_not_make_a_message_a_candidate() -> None:
    assert is_candidate("ann-1", "", b"a\x01ann-1") == is_candidate("ann-1", "", b"a\x01bob-2")


@pytest.mark.parametrize("query", ["ord-4711", "event=authorization", f"id={UUID(int=7**45)}"])
def test_a_uuid_does_not_make_a_message_a_candidate(query: str) -> None:
    assert not is_candidate(query, json.dumps({"id": str(UUID(int=3**80))}))


@pytest.mark.parametrize("query", ["user_id=42", "ord-7000"])
def test_ordinary_messages_without_the_term_are_not_masked(query: str) -> None:
    browser = Browser(SECRETS[0])
    search(browser, query)
    assert browser.read_positions & set(range(ORDINARY_COUNT)) <= {7}


def test_every_message_is_read_if_any_may_need_a_schema() -> None:
    browser = Browser(SECRETS[0])
    search(browser, "user_id=42", schemas=[""])
    assert browser.read_positions >= set(range(ORDINARY_COUNT))


def test_no_word_is_used_if_a_property_is_masked() -> None:
    mask = replace(RULES, rules=frozenset({"header:correlation-data"}))
    assert create_candidate_filter(MessageSearch.parse("ann-1"), mask) is None
    assert create_candidate_filter(MessageSearch.parse("correlation_id=ann-1"), mask) is None
    assert create_candidate_filter(MessageSearch.parse("type=ann-1"), mask) is None
