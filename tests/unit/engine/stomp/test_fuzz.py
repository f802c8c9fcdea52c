"""No input raises an exception or leaks memory, and the result does not depend on how the input is split."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.stomp.frames import encode_frame
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.amqp.strategies import properties
from tests.unit.engine.stomp.client import StompDriver, frame, parse

pytestmark = pytest.mark.slow

_ODD_VALUES = ["", "-1", "9" * 30, "x" * 300, "\udcff", "true"]
_HEADERS = {
    "destination": [
        "q",
        "/topic/a",
        "/exchange/logs/k",
        "/exchange/missing",
        "/amq/queue/q",
        "/topic/\udcff",
    ],
    "id": ["a", "b", "T_a@@session-token1@@1", "T_a@@session-token1@@2"],
    "transaction": ["t"],
    "receipt": ["r"],
    "ack": ["client", "client-individual"],
    "reply-to": ["/temp-queue/a", "amq.rabbitmq.reply-to"],
    "x-stream-offset": ["offset=1", "timestamp=-1"],
    "heart-beat": ["1,1"],
    **{name: ["1"] for name in ("durable", "prefetch-count", "x-expires", "x-queue-name", "x-priority")},
    **{name: ["1"] for name in ("priority", "timestamp", "expiration", "user-id", "CC", "login", "host")},
}
_COMMANDS = [
    "SEND",
    "SUBSCRIBE",
    "UNSUBSCRIBE",
    "ACK",
    "NACK",
    "BEGIN",
    "COMMIT",
    "ABORT",
    "DISCONNECT",
    "STOMP",
]
_HEADER_CHOICES = [
    (name, value) for name, values in _HEADERS.items() for value in [*values * 4, *_ODD_VALUES]
]

frames = st.builds(
    lambda command, destination, name, headers, body: encode_frame(
        command, {"destination": destination, "id": name, **dict(headers)}, body
    ),
    st.sampled_from(_COMMANDS),
    st.sampled_from(_HEADERS["destination"]),
    st.sampled_from(_HEADERS["id"]),
    st.lists(st.sampled_from(_HEADER_CHOICES), max_size=4),
    st.binary(max_size=5),
)
fragments = st.sampled_from([b"SEND", b"\n", b"\r\n", b"\r", b"\0", b"a:b", b"\\", b"\ncontent-length:2\n"])
noise = st.lists(fragments | st.binary(max_size=3), max_size=25).map(b"".join)
cuts = st.lists(st.integers(0, 10_000), max_size=12)


def split(data: bytes, offsets: list[int]) -> list[bytes]:
    bounds = sorted({0, len(data), *(offset % (len(data) + 1) for offset in offsets)})
    return [data[start:end] for start, end in pairwise(bounds)]


@settings(max_examples=scale_examples(300))
@given(noise)
def test_parser(data: bytes) -> None:
    def outcome(chunks: list[bytes]) -> object:
        try:
            return parse(*chunks, max_body_bytes=8)
        except AmqpError as error:
            return error.text

    assert outcome([data]) == outcome(split(data, list(range(len(data)))))


@settings(max_examples=scale_examples(200))
@given(st.lists(frames, max_size=10), noise, cuts, properties, st.booleans())
def test_front_end(
    stream: list[bytes], tail: bytes, offsets: list[int], delivered: BasicProperties, is_acked: bool
) -> None:
    def outcome(chunks: list[bytes]) -> object:
        client = StompDriver()
        broker = client.broker
        connection = client.connection
        output = client.exchange(
            frame("CONNECT", accept_version="1.2"),
            frame("SUBSCRIBE", destination="q", id="a", ack="client"),
            frame("BEGIN", transaction="t"),
        )
        header = encode_header(delivered, 1)
        broker.consumers[0].deliver([(position, False, route("", "q"), header, b"x") for position in (1, 2)])
        broker.hold = True
        for chunk in chunks:
            output += client.exchange(chunk)
        confirmed = 0
        while broker.waiting or confirmed < len(client.published()):
            if broker.waiting:
                broker.release_reply()
            else:
                confirmed += 1
                (connection.channel.on_acked if is_acked else connection.channel.on_nacked)(
                    confirmed, confirmed
                )
        output += client.exchange()
        assert connection.is_closed or not connection.is_stalled
        connection.on_socket_closed()
        assert broker.memory.used == 0
        return output, broker.calls, broker.settled()

    data = b"".join(stream) + tail
    assert outcome([data]) == outcome(split(data, offsets))
