"""Batches of restored messages."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.messages.blocks import MessageBlock
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.messages.formats import MessageFormat, message_format
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.restore import (
    build_restored_batch,
    encode_restored_from_field,
)
from brokers.embedded.engine.core.queue.settings import DEFAULT_SETTINGS
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader

ORIGIN = 1 << 63
ROUTE = b"\x00\x01q"
RESTORED_FROM_HEADER = "x-restored-from"

properties = st.builds(
    BasicProperties,
    content_type=st.none() | st.text(max_size=9),
    content_encoding=st.none() | st.text(max_size=9),
    headers=st.none()
    | st.dictionaries(
        st.sampled_from(["a", "x-delay", RESTORED_FROM_HEADER]), st.text(max_size=9) | st.integers(0, 9)
    ),
    delivery_mode=st.none() | st.just(2),
    reply_to=st.none() | st.just("r"),
    expiration=st.none() | st.just("60000"),
    app_id=st.none() | st.text(max_size=9),
)


def block(
    first: int, *messages: tuple[bytes, bytes], stamp: int = 1_000, route: bytes = ROUTE
) -> MessageBlock:
    data = b""
    ends = []
    for header, body in messages:
        data += entries.message_prefix(route, header) + route + header + body
        ends.append(len(data))
    return MessageBlock(first, stamp, ends, data)


def header_of(batch: bytes, index: int = 0) -> Any:
    messages = entries.EntryMessages(entries.encode_publish(0, batch))
    return decode_properties(next(iter(entries.split_messages(*messages.slice(index, index + 1))))[1]).headers


@given(properties, st.booleans(), st.none() | st.just("replies"))
def test_rewriting_a_header_equals_encoding_it_again(
    original: BasicProperties, expires: bool, reply_to: str | None
) -> None:
    mark = {RESTORED_FROM_HEADER: encode_restored_from_field("backup", 7)}
    retained = {name: value for name, value in (original.headers or {}).items() if name == "x-delay"}
    expected = replace(
        original,
        headers={**retained, RESTORED_FROM_HEADER: "backup@7"},
        expiration=original.expiration if expires else None,
        reply_to=original.reply_to and (reply_to or original.reply_to),
    )
    header = rewrite_header(
        encode_header(original, 3), mark, frozenset({"a"}), expires=expires, reply_to=reply_to
    )
    assert header == encode_header(expected, 3)


def test_each_message_records_its_origin() -> None:
    plain = encode_header(BasicProperties(), 1)
    batch = build_restored_batch(
        [block(5, (plain, b"a"), (plain, b"b")), block(9, (plain, b"c"))], ORIGIN, 1, "m"
    )
    assert batch.messages == 3
    assert [header_of(batch.data, index) for index in range(3)] == [
        {RESTORED_FROM_HEADER: "m@5"},
        {RESTORED_FROM_HEADER: "m@6"},
        {RESTORED_FROM_HEADER: "m@9"},
    ]
    head = entries.publish_head(entries.encode_publish(0, batch.data))
    assert head.origin == ORIGIN
    assert head.serial == 1
    assert head.size == 3
    assert head.body_bytes == 3
    assert head.flags == 0x2000


def test_message_of_an_unknown_format_is_rejected() -> None:
    header = encode_header(BasicProperties(), 1)
    assert message_format(header) is MessageFormat.AMQP_0_9_1
    with pytest.raises(ValueError, match=r"position 0 .* message format 7 is unknown"):
        build_restored_batch([block(0, (b"\0\7" + header[2:], b"a"))], ORIGIN, 1, None)


def test_marked_message_bypasses_deduplication() -> None:
    headers = {"x-deduplication-header": "a", "b": 1}
    source = block(0, (encode_header(BasicProperties(headers=headers), 1), b"a"))
    assert header_of(build_restored_batch([source], ORIGIN, 1, "m").data) == {
        "b": 1,
        RESTORED_FROM_HEADER: "m@0",
    }
    assert header_of(build_restored_batch([source], ORIGIN, 1, None).data) == headers


@pytest.mark.parametrize(("now", "remaining"), [(1_000, 500), (1_400, 100), (1_500, 0), (9_000, 0)])
def test_delayed_message_waits_for_remaining_delay(now: int, remaining: int) -> None:
    header = encode_header(BasicProperties(headers={"x-delay": 500}), 1)
    batch = build_restored_batch([block(0, (header, b"a"))], ORIGIN, 1, None, now)
    assert header_of(batch.data) == {"x-delay": remaining}


@pytest.mark.parametrize(
    "bad",
    [block(0, (b"\x00" * 14, b"")), block(0, (encode_header(BasicProperties(), 0), b""), route=b"\x05a")],
)
def test_malformed_message_is_rejected(bad: MessageBlock) -> None:
    with pytest.raises(ValueError, match="has an invalid"):
        build_restored_batch([bad], ORIGIN, 1, "m")


def test_leader_accepts_each_batch_once_and_in_order() -> None:
    state = QueueState()
    plain = encode_header(BasicProperties(), 1)
    batches = [build_restored_batch([block(0, (plain, b"%d" % n))], ORIGIN, n, "m").data for n in (1, 2, 3)]

    def make_leader(term: int) -> QueueLeader:
        return QueueLeader(
            1, term, state, [1], lambda index: entries.EntryMessages(log[index]), DEFAULT_SETTINGS
        )

    def commit(leader: QueueLeader) -> None:
        for payload, answers in leader.take_proposals(0):
            log.append(payload)
            leader.proposed(len(log) - 1, answers)
            leader.applied(len(log) - 1, state.apply(len(log) - 1, payload))

    log: list[bytes] = [b""]
    leader = make_leader(1)
    assert not leader.offer_batch(batches[1])  # out of order
    assert leader.offer_batch(batches[0])
    assert leader.offer_batch(batches[0])
    assert leader.offer_batch(batches[1])
    commit(leader)
    assert state.messages == 2
    assert state.origins[ORIGIN] == 2
    next_leader = make_leader(2)  # the batch is resent to the next leader
    assert next_leader.offer_batch(batches[1])
    assert next_leader.offer_batch(batches[2])
    commit(next_leader)
    assert state.messages == 3
    assert state.origins[ORIGIN] == 3
    assert not [
        message for _, message in next_leader.outbox.messages if type(message).__name__ == "Published"
    ]
