"""Chunks of the stream protocol, its addresses, and the gaps that they reveal."""

from __future__ import annotations

import struct

import pytest

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.stream_index import parse_chunk, stream_addresses
from brokers.domain.stream_gaps import Gap, describe_gaps

SIMPLE = struct.pack(">I", 3) + b"abc"


def batch(messages: int, compression: int) -> bytes:
    return struct.pack(">BHII", 0x80 | compression << 4, messages, 99, 2) + b"zz"


def chunk(*entries: bytes, chunk_type: int = 0) -> memoryview:
    header = struct.pack(">BBHIqQQ16x", 0x50, chunk_type, len(entries), 0, 0, 1, 100)
    return memoryview(header + b"".join(entries))


def test_compressed_batches_are_located_within_a_chunk() -> None:
    ranges = parse_chunk(chunk(SIMPLE, batch(5, 0), batch(10, 1), batch(10, 4), SIMPLE))
    assert ranges == [(100, 106, False), (106, 126, True), (126, 127, False)]


def test_a_tracking_chunk_has_no_messages() -> None:
    assert parse_chunk(chunk(SIMPLE, chunk_type=1)) == []


def test_a_truncated_chunk_is_an_error() -> None:
    with pytest.raises((struct.error, IndexError)):
        parse_chunk(chunk(SIMPLE, SIMPLE)[:-6])


def test_a_tls_host_is_never_reached_in_plain_text() -> None:
    listeners = [
        responses.Listener(protocol=name, port=port)
        for name, port in (("stream", 2), ("stream/ssl", 1), ("amqp", 3))
    ]
    assert stream_addresses(["amqps://a:5671"], listeners) == ["amqps://a:1"]
    assert stream_addresses(["amqp://[::1]:5672"], listeners) == ["amqp://[::1]:2", "amqps://[::1]:1"]


def test_adjacent_gaps_are_described_as_one_range() -> None:
    gaps = [Gap(9, 10, "compressed"), Gap(0, 3, "compressed"), Gap(3, 5, "compressed")]
    assert describe_gaps(gaps).startswith("6 messages are unreadable (offsets 0-4, 9)")
