"""Behavior does not depend on how the byte stream is split into reads."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, frame, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from tests.unit.engine.amqp.recording import AmqpDriver, delivery, handshake, outstanding, publish
from tests.unit.engine.amqp.strategies import methods

pytestmark = pytest.mark.slow

# This session exercises both scanner paths: the fast path and the frame-by-frame path.

_SESSION = [
    method_frame(1, m.ChannelOpen()),
    method_frame(1, m.ConfirmSelect()),
    method_frame(1, m.BasicConsume("q", "t")),
    publish(1, b"one"),
    publish(1, b""),
    HEARTBEAT,
    method_frame(2, m.ChannelOpen()),
    method_frame(1, m.BasicAck(1)) + method_frame(1, m.BasicAck(2)) + method_frame(1, m.BasicAck(4, True)),
    publish(2, b"x" * 5000, frame_max=4096),
    publish(1, b"two", exchange="logs", routing_key="a.b", mandatory=True),
    method_frame(1, m.BasicNack(5, False, True)),
    publish(1, b"user", properties=BasicProperties(user_id="guest", headers={"a": [1, None]})),
]

_ENDINGS = [
    method_frame(0, m.ConnectionClose(200, "bye")),
    method_frame(0, m.ConnectionClose(200, "bye")) * 2 + publish(1) + b"garbage",
    method_frame(1, m.ChannelClose(200, "bye")) + publish(2, b"late"),
    publish(1, exchange="nope") + publish(1) + publish(2),
    publish(1, properties=BasicProperties(user_id="root")) + publish(1) + publish(2),
    publish(1, immediate=True) + publish(2),
    publish(3) + publish(2),
    publish(1)[:-1] + b"\x00" + publish(2),
    method_frame(1, m.BasicAck(1)) + method_frame(1, m.BasicAck(6)) + publish(2),
    frame(1, 1, b"\x00\x3c\x00\x28\x00\x00\x05ab\x00\x00")
    + frame(2, 1, encode_header(BasicProperties(), 1))
    + frame(3, 1, b"x"),
    frame(1, 1, b"\x00\x3c\x00\x28\x00\x00\x01a\x01b\x02") + publish(2),
    method_frame(1, m.BasicPublish("", "q")) + frame(2, 1, b"\x00\x3c\x00\x00" + bytes(8) + b"\x00\x01"),
    method_frame(1, m.BasicPublish("nope", "q")) + frame(2, 1, b"\x00\x3c\x00\x00" + bytes(8) + b"\x00\x01"),
    method_frame(1, m.BasicPublish("nope", "q"))
    + frame(2, 1, encode_header(BasicProperties(user_id="root"), 1))
    + frame(3, 1, b"x"),
    method_frame(1, m.BasicPublish("", "q")) + frame(2, 1, encode_header(BasicProperties(), 2)) + publish(2),
    b"\x01\x00\x01\xff\xff\xff\xff",
    b"\x07\x00\x00\x00\x00\x00\x00\xce",
    publish(1)[:-5],
]


def outcome(chunks: Iterable[bytes]) -> tuple[Any, ...]:
    """Return every observable effect of a stream: calls, settlements, output and state."""
    client = AmqpDriver()
    output = b""
    for chunk in chunks:
        client.receive(chunk)
        output += client.output()
        for consumer in client.broker.consumers:
            if not outstanding(consumer) and consumer.channel.delivered == 0:
                consumer.deliver([delivery(n) for n in range(6)])
                output += client.output()
    connection = client.connection
    return (
        client.broker.calls,
        client.broker.settled(),
        output,
        connection.state,
        connection.reason,
        connection.counts,
        connection.memory,
    )


def split_stream(stream: bytes, offsets: Iterable[int]) -> list[bytes]:
    boundaries = [0, *sorted({place % (len(stream) + 1) for place in offsets}), len(stream)]
    return [stream[start:stop] for start, stop in pairwise(boundaries)]


_PREFIX = handshake() + b"".join(_SESSION[:3])
"""Input that must precede the deliveries that the session acks, so it is always read separately."""


@given(
    st.sampled_from(range(len(_ENDINGS))),
    st.lists(st.integers(0, 2000), max_size=4),
    st.lists(st.integers(0, 20_000), max_size=40),
)
@example(0, list(range(len(_PREFIX))), [])
@example(1, [], list(range(7000)))
def test_outcome_is_independent_of_read_sizes(
    ending: int, prefix_offsets: list[int], rest_offsets: list[int]
) -> None:
    rest = b"".join(_SESSION[3:]) + _ENDINGS[ending]
    unsplit = outcome([_PREFIX, rest])
    assert outcome([*split_stream(_PREFIX, prefix_offsets), *split_stream(rest, rest_offsets)]) == unsplit


def test_outcome_is_unchanged_when_each_ending_is_read_byte_by_byte() -> None:
    rest = b"".join(_SESSION[3:8])
    for ending in _ENDINGS:
        stream = rest + ending
        assert outcome([_PREFIX, *split_stream(stream, range(len(stream)))]) == outcome([_PREFIX, stream])


@given(st.lists(methods, max_size=8), st.data())
def test_outcome_of_random_methods_is_independent_of_read_sizes(
    sent: list[m.Method], data: st.DataObject
) -> None:
    numbers = st.integers(0, 2)
    stream = b"".join(_SESSION[3:5]) + b"".join(method_frame(data.draw(numbers), method) for method in sent)
    offsets = data.draw(st.lists(st.integers(0, len(stream)), max_size=10))
    assert outcome([_PREFIX, *split_stream(stream, offsets)]) == outcome([_PREFIX, stream])
