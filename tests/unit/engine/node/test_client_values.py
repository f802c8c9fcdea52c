"""Messages with arbitrary client-supplied values can be displayed, filtered, redriven and restored."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import fields
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.control.dead_letter_causes import cause_of, last_death
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.control.message_codec import message_to_json, parse_properties
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.republishing import (
    RedriveMarker,
    apply_edit,
    mark_duplicate,
    original_as_json,
)
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import (
    BasicProperties,
    check_header,
    decode_properties,
    encode_header,
)
from brokers.embedded.engine.core.amqp.routes import check_route, join_route
from brokers.embedded.engine.core.messages.blocks import MessageBlock
from brokers.embedded.engine.core.messages.dead_lettering import build_dead_letter, mark_republished
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.queue.entries import (
    EntryMessages,
    encode_publish,
    message_prefix,
    split_messages,
)
from brokers.embedded.engine.core.queue.restore import build_restored_batch
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.node.listeners.direct_reply_to import ADDRESS_PREFIX, DirectReplies
from brokers.embedded.engine.node.listeners.logins import Logins
from tests.unit.engine import value_strategies

pytestmark = pytest.mark.slow

routes = st.sampled_from(("", "k", "\udcff", "é" * 127, "a.b")).map(lambda key: join_route("", key))


def parse_strict_json(line: bytes) -> object:
    """Parse a line as standard JSON, without Python's NaN and Infinity extensions."""

    def reject_constant(constant: str) -> None:
        raise AssertionError(f"{constant} is not valid JSON")

    return json.loads(line, parse_constant=reject_constant)


@given(routes, value_strategies.content_headers)
def test_described_message_is_valid_json_and_can_be_republished(route: bytes, header: bytes) -> None:
    row = message_to_json(route, header, b"\xff", 100)
    assert parse_strict_json(protocol.encode({"result": row}))
    cause_of(route, header, b"").identity  # noqa: B018  it can be told
    HistoryFilter("#.a", {"n": "1", "x-death": "[]"}).matches(route, header, b"")
    HistoryFilter(headers={"n": "nan"}).matches(route, header, b"")
    raw_properties = {
        name: value["$time"] if isinstance(value, dict) else value
        for name, value in row["properties"].items()
    }
    with suppress(ControlError):
        rebuilt = parse_properties({**raw_properties, "headers": row["headers"]})
        before = decode_properties(header)
        for field in fields(rebuilt):
            if field.name != "headers":
                assert getattr(rebuilt, field.name) == getattr(before, field.name)


@given(st.lists(value_strategies.content_headers, max_size=3))
def test_redriven_messages_do_not_affect_each_other(headers: list[bytes]) -> None:
    headers = headers + [
        encode_header(BasicProperties(headers={"NServiceBus.FailedQ": queue}), 0) for queue in "ab"
    ]
    headers += [
        build_dead_letter(
            join_route("", "k"), header, queue=queue, reason="rejected", seconds=1, exchange="", key=None
        ).header
        for header in headers
        for queue in "cd"
    ]
    marker = RedriveMarker("q", "run")
    for position, header in enumerate(headers):
        origin, marked = marker.mark(header, position)
        original_fields = decode_properties(header).headers or {}
        marked_fields = decode_properties(marked).headers or {}
        assert origin == last_death(original_fields)
        assert last_death(marked_fields) == origin
        assert marked_fields["x-redriven-position"] == position
        assert marked == mark_republished(marked)


@given(routes, value_strategies.content_headers)
def test_dead_letter_can_be_redriven(route: bytes, header: bytes) -> None:
    check_header(mark_duplicate(RedriveMarker("q", "run").mark(header, 2**63 - 1)[1]))
    original_as_json(route, header, b"body")
    headers = decode_properties(header).headers or {}
    check_header(apply_edit({"payload": "new"}, header, b"body")[0])
    origin = last_death(headers)
    with suppress(ValueError):
        if origin is not None:
            check_route(join_route(origin.exchange, origin.routing_key))


@given(
    routes,
    st.lists(value_strategies.content_headers, min_size=1, max_size=3),
    st.sampled_from((0, 1, 2**63, 2**64 - 1)),
    st.none() | st.just("a backup:/q"),
    st.none() | st.sampled_from((0, 2**42)),
)
def test_message_can_be_restored_from_a_backup(
    route: bytes, headers: list[bytes], stamp: int, mark: str | None, due_from: int | None
) -> None:
    ends = []
    data = b""
    for header in headers:
        data += message_prefix(route, header) + route + header
        ends.append(len(data))
    batch = build_restored_batch([MessageBlock(0, stamp, ends, data)], 1, 1, mark, due_from)
    restored = EntryMessages(encode_publish(1, batch.data))
    for _, header, _ in split_messages(*restored.slice(0, restored.count)):
        check_header(header)


@given(
    st.sampled_from(("", "1", "2", "²", "99999", "9" * 200)),
    st.sampled_from(("", ".", ".x", ".\udcff", ".é")),
)
def test_forged_direct_reply_address_has_no_recipient(node: str, rest: str) -> None:
    results: list[bool] = []
    replies = DirectReplies(1, lambda *frame: False)  # no other node is reachable
    replies.deliver(ADDRESS_PREFIX + node + rest, b"\0\0", b"", b"")
    replies.exists(ADDRESS_PREFIX + node + rest, results.append)
    assert results == [False]


@pytest.mark.parametrize(
    ("user", "password", "code"),
    [
        ("a\udcff", "\udcff", 403),
        (CONSOLE_USER, "\udcff", 403),
        (CONSOLE_USER, "", 403),
        (CONSOLE_USER, "its own", None),
    ],
)
def test_login_handles_arbitrary_bytes_and_the_console_credential(
    user: str, password: str, code: int | None
) -> None:
    """AMQPLAIN allows any bytes in a password. The console's password is not in the user database."""

    async def login() -> AmqpError | None:
        answer: asyncio.Future[AmqpError | None] = asyncio.get_running_loop().create_future()
        connection = Mock(
            mechanism="AMQPLAIN", loopback=True, login_restriction=None, peer="127.0.0.1:1 -> 127.0.0.1:2"
        )
        Logins(Metadata(), Keyring(b"its own"), asyncio.get_running_loop(), Mock()).check(
            connection, user, password, answer.set_result
        )
        return await answer

    error = asyncio.run(login())
    assert (error and error.code) == code
