"""Fuzz tests: no client input raises an exception, corrupts output frames or exhausts memory."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded import engine
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import frame, method_frame
from brokers.embedded.engine.core.amqp.properties import encode_header
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine.amqp.recording import AmqpDriver, delivery, open_client, publish, split_frames
from tests.unit.engine.amqp.strategies import methods, properties

pytestmark = pytest.mark.slow

ENGINE_FILES_GLOB = f"{Path(engine.__file__).parent}/*"
"""Only allocations in these files count, because other threads in the test process also allocate."""

frames = st.builds(frame, st.sampled_from([1, 1, 2, 3, 8, 0, 255]), st.integers(0, 3), st.binary(max_size=60))
method_frames = st.builds(method_frame, st.integers(0, 3), methods)
publishes = st.builds(
    lambda number, given_properties, body: publish(number, body, properties=given_properties),
    st.integers(1, 3),
    properties,
    st.binary(max_size=40),
)
acks = st.builds(
    lambda tag, multiple: method_frame(1, m.BasicAck(tag, multiple)), st.integers(0, 8), st.booleans()
)
headers = st.builds(lambda given_properties: frame(2, 1, encode_header(given_properties, 3)), properties)
pieces = st.one_of(frames, method_frames, publishes, acks, headers, st.binary(max_size=30))


def feed_and_check(client: AmqpDriver, stream: list[bytes]) -> None:
    """Feed client bytes to the connection, advance time, and check the invariants."""
    output = b""
    for data in stream:
        client.receive(data)
        for consumer in client.broker.consumers:
            consumer.deliver([delivery(0)])
        output += client.output()
    for _ in range(3):
        client.advance_time(200)
        output += client.output()
    if output != PROTOCOL_HEADER:
        split_frames(output)
    connection = client.connection
    closed = client.broker.calls_of("closed")
    assert len(closed) == (1 if connection.is_closed else 0)
    if connection.is_closed:
        assert connection.memory == 0
        assert connection.channels == {}
        assert connection.reason


@given(st.lists(st.binary(max_size=100), max_size=10))
def test_random_bytes_before_the_protocol_header(stream: list[bytes]) -> None:
    feed_and_check(AmqpDriver(), stream)


@given(st.lists(st.binary(max_size=100) | method_frames, max_size=10))
def test_random_bytes_after_the_protocol_header(stream: list[bytes]) -> None:
    feed_and_check(AmqpDriver(), [PROTOCOL_HEADER, *stream])


@settings(max_examples=scale_examples(150))
@given(st.lists(pieces, max_size=12))
def test_random_bytes_on_open_channels(stream: list[bytes]) -> None:
    feed_and_check(open_client(1, 2), stream)


@given(st.lists(pieces, max_size=12), st.lists(st.integers(0, 11), max_size=12))
def test_broker_replies_may_arrive_at_any_time(stream: list[bytes], reply_points: list[int]) -> None:
    client = open_client(1, 2)
    client.broker.hold = True
    for number, data in enumerate(stream):
        client.receive(data)
        for _ in range(min(reply_points.count(number), len(client.broker.waiting))):
            client.broker.release_reply()
    while client.broker.waiting:
        client.broker.release_reply()
    split_frames(client.output())
    assert not client.connection.is_paused
    client.connection.on_socket_closed()
    assert len(client.broker.calls_of("closed")) == 1


@given(st.data())
def test_corrupted_bytes_in_a_valid_stream(data: st.DataObject) -> None:
    stream = bytearray(
        publish(1, b"one") + method_frame(1, m.BasicConsume("q", "t")) + publish(1, b"two") + publish(2, b"x")
    )
    for _ in range(data.draw(st.integers(1, 3))):
        stream[data.draw(st.integers(0, len(stream) - 1))] = data.draw(st.integers(0, 255))
    feed_and_check(open_client(1, 2), [bytes(stream)])


def test_declared_sizes_are_not_preallocated() -> None:
    """Memory use follows the bytes received, even if a frame, table or body declares a huge size."""
    inputs = [
        b"\x01\x00\x00\xff\xff\xff\xff",
        frame(1, 1, b"\x00\x32\x00\x0a\x00\x00\x01q\x00\xff\xff\xff\xff"),
        frame(1, 1, b"\x00\x32\x00\x0a\x00\x00\x01q\x00\x00\x00\x00\x07\x01kS\xff\xff\xff\xff"),
        method_frame(1, m.BasicPublish()) + frame(2, 1, b"\x00\x3c\x00\x00" + b"\xff" * 8 + b"\x00\x00"),
        method_frame(1, m.BasicPublish())
        + frame(2, 1, b"\x00\x3c\x00\x00" + (100 * 2**20).to_bytes(8, "big") + b"\x00\x00"),
        frame(
            1, 1, b"\x00\x32\x00\x0a\x00\x00\x01q\x00" + (60_000).to_bytes(4, "big") + b"\x01kA\x00" * 15_000
        ),
    ]
    for data in inputs:
        client = open_client()
        tracemalloc.start()
        try:
            client.receive(data)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        # The slack allows for allocations by other threads in the test process.
        assert peak < 16 * len(data) + 2_000_000


def test_body_sent_in_tiny_frames_uses_memory_proportional_to_its_size() -> None:
    size = 60_000
    client = open_client()
    client.receive(method_frame(1, m.BasicPublish("", "q")))
    client.receive(frame(2, 1, b"\x00\x3c\x00\x00" + size.to_bytes(8, "big") + b"\x00\x00"))
    tiny = frame(3, 1, b"ab") * 1000
    tracemalloc.start()
    try:
        for _ in range(size // 2000 - 1):
            client.receive(tiny)
        traced = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, ENGINE_FILES_GLOB)])
    finally:
        tracemalloc.stop()
    retained_bytes = sum(trace.size for trace in traced.traces)
    assert client.connection.memory < size + 1000
    assert retained_bytes < 2 * size
