"""Attacks by a malicious broker on the console's AMQP client.

Whatever the peer sends, the connection must close quickly and use little memory.
"""

from __future__ import annotations

import socket
import struct
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator

import pytest

from brokers.adapters.amqp import client as amqp_client
from brokers.adapters.amqp.client import AmqpClient, DeliveredMessage
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.embedded.engine.core.amqp import methods
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames, frame, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header

START = method_frame(0, methods.ConnectionStart(mechanisms=b"PLAIN AMQPLAIN"))
TUNE = method_frame(0, methods.ConnectionTune(2047, 131072, 60))
OPEN = method_frame(0, methods.ConnectionOpenOk()) + method_frame(1, methods.ChannelOpenOk())
CONSUMING = method_frame(1, methods.BasicQosOk()) + method_frame(1, methods.BasicConsumeOk("mqconsole-1"))
SECRET = b"220 internal-mail.example ESMTP"


def header(size: int) -> bytes:
    return encode_header(BasicProperties(), size)


def message(method: methods.Method, body: bytes = b"x", announced: int | None = None) -> bytes:
    size = len(body) if announced is None else announced
    return b"".join(content_frames(1, methods.encode(method), header(size), body, 131072))


def deliver(tag: int, body: bytes = b"x", announced: int | None = None) -> bytes:
    return message(methods.BasicDeliver("mqconsole-1", tag, False, "", "q"), body, announced)


def nested(depth: int) -> bytes:
    """Encode a field table nested ``depth`` levels deep."""
    table = b""
    for _ in range(depth):
        table = b"\x01aF" + struct.pack(">I", len(table)) + table
    return struct.pack(">I", len(table)) + table


class Peer:
    """A scripted broker that sends the given bytes regardless of the client's requests."""

    def __init__(self) -> None:
        self.sock, client_sock = socket.socketpair()
        self.client = AmqpClient(client_sock, "broker.example")

    def send(self, *data: bytes) -> None:
        self.sock.sendall(b"".join(data))

    def close(self) -> None:
        self.sock.close()
        self.client.close(0.1)


@pytest.fixture
def peer() -> Iterator[Peer]:
    broker = Peer()
    yield broker
    broker.close()


@pytest.fixture
def consuming_peer(peer: Peer) -> Peer:
    """Return a peer whose client is consuming with a prefetch count of 2."""
    peer.send(START, TUNE, OPEN, CONSUMING)
    peer.client.open("guest", "guest", "/")
    peer.client.consume("q", 2)
    return peer


HANDSHAKE_ATTACKS = {
    "no AMQP": SECRET,
    "another version": b"AMQP\x00\x01\x00\x00",
    "a frame of 4 GB before login": FRAME.pack(1, 0, 0xFFFFFFFF),
    "a frame larger than 4096 before login": FRAME.pack(1, 0, 4089),
    "an undersized method": frame(1, 0, b"\x00"),
    "a method cut off": frame(1, 0, b"\x00\x0a\x00\x0a\x00"),
    "an unknown method": frame(1, 0, b"\x00\x0a\x27\x0f"),
    "a frame without its end": frame(1, 0, b"\x00\x0a\x00\x0a")[:-1] + b"\x00",
    "tables nested 100 deep": frame(1, 0, b"\x00\x0a\x00\x0a\x00\x09" + nested(100)),
    "an unknown channel": method_frame(7, methods.ChannelOpenOk()),
    "an unknown type of frame": frame(5, 0, b""),
    "frame_max 1": START + method_frame(0, methods.ConnectionTune(2047, 1, 60)),
    "frame_max 4095": START + method_frame(0, methods.ConnectionTune(2047, 4095, 60)),
    "another answer": START + OPEN,
    "a message on channel 0": START + frame(2, 0, header(1)),
    "a body without a message": START + frame(3, 1, b"x"),
    "an end": START,
}


@pytest.mark.parametrize("said", HANDSHAKE_ATTACKS.values(), ids=HANDSHAKE_ATTACKS.keys())
def test_invalid_handshake_closes_connection(peer: Peer, said: bytes) -> None:
    peer.send(said)
    peer.sock.shutdown(socket.SHUT_WR)
    with pytest.raises(ClusterUnavailable) as caught:
        peer.client.open("guest", "guest", "/")
    assert peer.client.closed
    assert "internal" not in str(caught.value), (
        "the error shows the peer's response to the user who entered the address"
    )


CONSUME_ATTACKS = {
    "more than was asked for": deliver(1) + deliver(2) + deliver(3),
    "a body of 1 TB": deliver(1, announced=1 << 40),
    "a body longer than its header says": deliver(1, b"xyz", announced=2),
    "a frame larger than agreed": FRAME.pack(3, 1, 131072),
    "a method within a message": message(methods.BasicDeliver(), b"x", 5)
    + method_frame(1, methods.BasicQosOk()),
    "an empty piece of a body": message(methods.BasicDeliver(), b"x", 5) + frame(3, 1, b""),
    "a header that is none": frame(1, 1, methods.encode(methods.BasicDeliver())) + frame(2, 1, b"\x00" * 14),
    "a confirm of nothing": method_frame(1, methods.BasicAck(1)),
    "a return of nothing": message(methods.BasicReturn()),
    "an answer to basic.get": message(methods.BasicGetOk()),
    "a method of the connection on a channel": method_frame(1, methods.ConnectionOpenOk()),
}


@pytest.mark.parametrize("said", CONSUME_ATTACKS.values(), ids=CONSUME_ATTACKS.keys())
def test_protocol_violation_closes_connection(consuming_peer: Peer, said: bytes) -> None:
    consuming_peer.send(said)
    tracemalloc.start()
    with pytest.raises(ClusterError):
        all(iter(consuming_peer.client.next, None))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert consuming_peer.client.closed
    assert peak < 4 << 20


def test_repeated_channel_close_ends_connection(consuming_peer: Peer) -> None:
    consuming_peer.sock.recv(65536)
    consuming_peer.send(method_frame(1, methods.ChannelClose(404, "no queue")) * 1000)
    with pytest.raises(NotFound, match="no queue"):
        consuming_peer.client.count("q")
    assert consuming_peer.client.closed
    assert consuming_peer.sock.recv(65536).count(method_frame(1, methods.ChannelCloseOk())) == 1


def test_headers_count_toward_buffer_limit(consuming_peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp_client, "MAX_BUFFERED_BYTES", 100_000)
    large = encode_header(BasicProperties(headers={"x": "x" * 60_000}), 0)
    frames = content_frames(
        1, methods.encode(methods.BasicDeliver("mqconsole-1", 1, False, "", "q")), large, b"", 131072
    )
    threading.Thread(target=consuming_peer.send, args=(*frames, *frames)).start()
    with pytest.raises(RequestRejected, match="too large to inspect"):
        consuming_peer.client.count("q")


def send_slowly(peer: Peer, data: bytes, sent: list[int]) -> None:
    """Send ``data`` one byte at a time until the client disconnects."""
    for octet in data:
        try:
            peer.send(bytes((octet,)))
        except OSError:
            return
        sent.append(octet)
        time.sleep(0.02)


@pytest.mark.parametrize(
    ("said", "ask"),
    [
        (START, lambda client: client.open("guest", "guest", "/")),
        (deliver(1, b"x" * 1000), lambda client: client.next(0.1)),
    ],
    ids=["handshake", "message"],
)
def test_slow_peer_times_out(
    said: bytes, ask: Callable[[AmqpClient], object], consuming_peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(amqp_client, "REPLY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(amqp_client, "PARTIAL_MESSAGE_TIMEOUT_S", 0.2)
    sent: list[int] = []
    thread = threading.Thread(target=send_slowly, args=(consuming_peer, said * 50, sent))
    thread.start()
    with pytest.raises(ClusterUnavailable, match="in time"):
        ask(consuming_peer.client)
    thread.join()
    assert len(sent) < len(said) * 50


def test_next_returns_deliveries_then_none_on_timeout(consuming_peer: Peer) -> None:
    consuming_peer.send(deliver(1, b"a" * 200_000), frame(8, 0, b""), deliver(2))
    assert consuming_peer.client.next() == DeliveredMessage(
        1, False, "", "q", header(200_000), b"a" * 200_000
    )
    assert consuming_peer.client.next() == DeliveredMessage(2, False, "", "q", header(1), b"x")
    assert consuming_peer.client.next(0.01) is None
    assert not consuming_peer.client.closed


def test_each_published_message_has_an_outcome(consuming_peer: Peer) -> None:
    for number in range(1, 6):
        consuming_peer.client.publish(
            "", "q", encode_header(BasicProperties(message_id=f"m{number}"), 0), b"", b"m%d" % number
        )
    returned = encode_header(BasicProperties(message_id="m3"), 0)
    consuming_peer.send(
        method_frame(1, methods.BasicNack(2)),
        *map(bytes, content_frames(1, methods.encode(methods.BasicReturn()), returned, b"", 4096)),
        method_frame(1, methods.BasicAck(4, multiple=True)),
        method_frame(1, methods.BasicAck(5)),
    )
    outcomes = {1: "confirmed", 2: "refused", 3: "unroutable", 4: "confirmed", 5: "confirmed"}
    assert consuming_peer.client.wait_for_confirms() == outcomes


def test_unconfirmed_publish_is_not_reported_as_sent(consuming_peer: Peer) -> None:
    consuming_peer.client.publish("", "q", header(0), b"", b"")
    consuming_peer.send(
        method_frame(1, methods.ConnectionBlocked("low on memory")).replace(
            b"\x01\x00\x01", b"\x01\x00\x00", 1
        )
    )
    with pytest.raises(TemporarilyUnavailable, match="low on memory"):
        consuming_peer.client.wait_for_confirms(0.1)
    assert consuming_peer.client.closed


@pytest.mark.parametrize(
    ("code", "meant"),
    [(404, NotFound), (403, RequestRejected), (320, ClusterUnavailable), (506, TemporarilyUnavailable)],
)
def test_close_reason_is_reported_with_matching_error_type(
    consuming_peer: Peer, code: int, meant: type[ClusterError]
) -> None:
    consuming_peer.send(method_frame(0, methods.ConnectionClose(code, "no\x1b[31m such thing")))
    with pytest.raises(meant, match=r"^no \[31m such thing$"):
        consuming_peer.client.count("q")
