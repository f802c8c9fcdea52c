"""A large message is assembled once in its final buffer and is not copied when it is forwarded."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate

import pytest

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.peer_stream import Content, Inbox, Outbox
from brokers.embedded.engine.core.queue.entries import EntryMessages, encode_batch, message_prefix, split_view
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.codec import decode, encode
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import PublishBacklog
from brokers.embedded.engine.core.raft import codec as raft_codec
from brokers.embedded.engine.core.raft.messages import AppendEntries
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry

pytestmark = pytest.mark.slow

MEGABYTE = 1 << 20
BODY = bytes(64 * MEGABYTE)
SLACK_BYTES = 16 * MEGABYTE


@contextmanager
def assert_peak_memory_below(max_bytes: int) -> Iterator[None]:
    """Assert that peak allocation inside the block stays below ``max_bytes``."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < max_bytes
    finally:
        tracemalloc.stop()


def transmit(parts: Content) -> tuple[bytes, bytes]:
    """Pass a frame through an outbox and an inbox, and return it as the peer receives it."""
    outbox = Outbox()
    inbox = Inbox()
    outbox.put(1, parts, 1)
    while True:
        for _, frame, rest in inbox.frames(outbox.take()):
            return frame, rest
        outbox.on_ack(inbox.take_ack() or 0)


def test_large_message_is_copied_at_most_once_per_hop() -> None:
    sent: list[m.Message] = []
    proxy = QueueProxy(
        1,
        "q",
        7,
        PublishBacklog().get_vhost(ResourceAccount().get_usage("/")),
        send=lambda node, message: sent.append(message),
        mark=lambda proxy: None,
        congested=lambda consumer: False,
    )
    proxy.leader = 1
    leader = QueueLeader(1, 1, QueueState(), [], lambda index: EntryMessages(payload))
    with assert_peak_memory_below(SLACK_BYTES):
        proxy.publishes.add(None, 0, b"\x00\x01q", encode_header(BasicProperties(), len(BODY)), BODY)
    with assert_peak_memory_below(len(BODY) + SLACK_BYTES):
        leader.receive(2, *decode(*transmit(encode(sent.pop()))))
        ((payload, _),) = leader.take_proposals(5)
    with assert_peak_memory_below(len(BODY) + SLACK_BYTES):
        append = AppendEntries(1, 1, 0, 0, 0, 0, [Entry(1, 1, 1, KIND_DATA, payload)])
        assert raft_codec.decode(*transmit(raft_codec.encode(append))) == [append]
    with assert_peak_memory_below(len(BODY) + SLACK_BYTES):
        ends, data = EntryMessages(payload).view(0, 1)
        (arrived,) = decode(*transmit(encode(m.Deliver(1, 1, [(0, False, ends, data)]))))
        assert isinstance(arrived, m.Deliver)
        ((_, _, ends, data),) = arrived.pieces
        ((route, _, body),) = split_view(ends, data)
    assert route == b"\x00\x01q"
    assert body == BODY


@pytest.mark.parametrize(
    ("sizes", "count", "is_view"),
    [
        ([128 << 10], 1, True),
        ([128 << 10] * 4, 4, True),
        ([1024] * 400, 400, False),
        ([128 << 10, MEGABYTE], 1, False),
    ],
)
def test_large_bodies_are_not_copied_unless_a_view_would_retain_much_more(
    sizes: list[int], count: int, is_view: bool
) -> None:
    parts = [message_prefix(b"", b"") + bytes(size) for size in sizes]
    batch = encode_batch(1, 1, list(accumulate(map(len, parts))), parts)
    ends, data = EntryMessages(batch).view(0, count)
    assert isinstance(data, memoryview) == is_view
    (arrived,) = decode(*transmit(encode(m.Deliver(1, 1, [(0, False, ends, data)]))))
    assert isinstance(arrived, m.Deliver)
    bodies = [body for _, _, body in split_view(*arrived.pieces[0][2:])]
    assert bodies == [bytes(size) for size in sizes[:count]]
    assert not is_view or isinstance(bodies[0], memoryview)
