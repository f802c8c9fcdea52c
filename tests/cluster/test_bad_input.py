"""Malformed input on real sockets causes a protocol error and closes the connection, without affecting others.

A well-behaved client publishes and consumes on the same node throughout, and the node's memory is monitored.
``tests/unit/engine/amqp`` covers each kind of malformed input and its reply code.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.bench.rawclient import RawClient, frame, long, method, short
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

QUEUE = "orders"
PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
MAX_GROWTH_BYTES = 16 << 20
"""The maximum memory growth that any input may cause."""


def resident_bytes(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) << 10
    raise AssertionError(f"process {pid} has no VmRSS")


class TargetNode:
    """The node under attack, and its well-behaved client."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = "node1"
        self.port = cluster.node(self.name).amqp
        self.traffic = Traffic(QUEUE)

    def connect(self) -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", self.port), timeout=WAIT_TIMEOUT_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def wait_for_traffic(self, more: int = 300) -> None:
        target = self.traffic.confirmed() + more
        self.cluster.wait_for(lambda: self.traffic.confirmed() >= target, "the other client makes progress")


@pytest.fixture(scope="module")
def target_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TargetNode]:
    """One cluster for all attacks, with continuous traffic."""
    with Cluster(tmp_path_factory.mktemp("attacked") / "home") as cluster:
        cluster.start()
        target_node = TargetNode(cluster)
        RawClient(target_node.port).declare(QUEUE)
        target_node.traffic.consume([target_node.port])
        target_node.traffic.publish([target_node.port])
        target_node.wait_for_traffic(3000)
        yield target_node
        counts = target_node.traffic.finish().check()
        assert counts["reconnects"] == 0
        assert counts["duplicates"] == 0


@pytest.fixture(autouse=True)
def assert_node_unharmed(target_node: TargetNode) -> Iterator[None]:
    """After each attack, assert that the node has not exited or grown, and still serves the other client."""
    cluster = target_node.cluster
    before = {name: resident_bytes(cluster.pid(name)) for name in cluster.names}
    yield
    target_node.wait_for_traffic()
    assert target_node.cluster.running() == target_node.cluster.names
    # Normal traffic fills caches on all nodes alike, so subtract the growth of the other nodes.
    growth = {name: resident_bytes(cluster.pid(name)) - before[name] for name in cluster.names}
    baseline = max(0, *(growth[name] for name in cluster.names if name != target_node.name))
    assert growth[target_node.name] - baseline <= MAX_GROWTH_BYTES, (
        f"{target_node.name}'s memory grew: {growth}"
    )


def read_until_closed(sock: socket.socket) -> bytes:
    """Return everything the node sends until it closes the connection."""
    sock.settimeout(WAIT_TIMEOUT_S)
    received = bytearray()
    with contextlib.suppress(ConnectionResetError):
        while data := sock.recv(1 << 16):
            received += data
    return bytes(received)


def parse_connection_close(received: bytes) -> tuple[int, str, int, int]:
    """Return (code, text, class, method) of the connection.close at the end of ``received``."""
    offset = received.rindex(b"\x00\x0a\x00\x32")
    code = int.from_bytes(received[offset + 4 : offset + 6], "big")
    size = received[offset + 6]
    text = received[offset + 7 : offset + 7 + size].decode()
    class_id, method_id = struct.unpack_from(">HH", received, offset + 7 + size)
    return code, text, class_id, method_id


def send_and_expect_close(sock: socket.socket, sent: bytes) -> tuple[int, str, int, int]:
    """Send data, wait for connection.close, reply with close-ok, and assert that the socket is closed."""
    sock.sendall(sent)
    sock.settimeout(WAIT_TIMEOUT_S)
    received = bytearray()
    while b"\x00\x0a\x00\x32" not in received or not received.endswith(b"\xce"):
        data = sock.recv(1 << 16)
        assert data, f"the socket closed without connection.close after {bytes(received)!r}"
        received += data
    with contextlib.suppress(OSError):
        sock.sendall(method(10, 51, channel=0))
    assert read_until_closed(sock) == b""
    return parse_connection_close(bytes(received))


def test_unsupported_protocol_receives_supported_protocol_header(target_node: TargetNode) -> None:
    with target_node.connect() as sock:
        sock.sendall(bytes(100_000))
        assert read_until_closed(sock) == PROTOCOL_HEADER


def test_oversized_frame_is_rejected_immediately(target_node: TargetNode) -> None:
    with RawClient(target_node.port).socket as sock:
        sock.sendall(struct.pack(">BHI", 3, 1, 0xFFFF_FFFF) + b"x" * 100_000)
        code, text, _, _ = parse_connection_close(read_until_closed(sock))
    assert code == 501
    assert text.startswith("FRAME_ERROR")


def test_oversized_body_is_rejected_from_its_content_header(target_node: TargetNode) -> None:
    client = RawClient(target_node.port)
    with client.socket as sock:
        publish = method(60, 40, b"\0\0" + short("") + short(QUEUE) + b"\0")
        head = frame(2, 1, struct.pack(">HHQH", 60, 0, (128 << 20) + 1, 0))
        sock.sendall(publish + head)
        code, text, class_id, method_id = channel_close(client)
    assert code == 406
    assert class_id == 60
    assert method_id == 40
    assert f"is larger than configured max size {128 << 20}" in text


def channel_close(client: RawClient) -> tuple[int, str, int, int]:
    arguments = client.expect(20, 40)
    code = int.from_bytes(arguments[:2], "big")
    size = arguments[2]
    class_id, method_id = struct.unpack_from(">HH", arguments, 3 + size)
    return code, arguments[3 : 3 + size].decode(), class_id, method_id


def nested_table(depth: int) -> bytes:
    """Return a field table nested ``depth`` levels deep."""
    table = b""
    for _ in range(depth):
        table = b"\x01aF" + long(table)
    return table


def test_deeply_nested_table_closes_connection(target_node: TargetNode) -> None:
    declare = method(50, 10, b"\0\0" + short("bad") + b"\x00" + long(nested_table(10_000)))
    with RawClient(target_node.port).socket as sock:
        code, text, _, _ = send_and_expect_close(sock, declare)
    assert code == 502, text


def test_hundreds_of_half_open_handshakes(target_node: TargetNode) -> None:
    partial_handshakes: list[Callable[[socket.socket], object]] = [
        lambda sock: None,
        lambda sock: sock.sendall(PROTOCOL_HEADER[:3]),
        lambda sock: sock.sendall(PROTOCOL_HEADER),
        lambda sock: sock.sendall(PROTOCOL_HEADER + struct.pack(">BHI", 1, 0, 4000) + b"x" * 100),
    ]
    connections = []
    try:
        for i in range(400):
            connections.append(target_node.connect())
            partial_handshakes[i % len(partial_handshakes)](connections[-1])
        target_node.wait_for_traffic()
        client = RawClient(target_node.port)
        client.confirm()
        client.socket.close()
        for sock in connections:
            read_until_closed(sock)  # The node closes each one within its handshake timeout.
    finally:
        for sock in connections:
            sock.close()


def test_random_frames(target_node: TargetNode) -> None:
    seed = 20_26
    state = seed
    for _ in range(50):
        client = RawClient(target_node.port)
        frames = bytearray()
        for _ in range(20):
            state = (state * 6364136223846793005 + 1442695040888963407) % (1 << 64)
            noise = state.to_bytes(8, "big") * 4
            frames += frame(1 + noise[0] % 3, noise[1] % 3, noise[2 : 2 + noise[3] % 30])
        with client.socket as sock:
            sock.sendall(frames)
            sock.shutdown(socket.SHUT_WR)
            read_until_closed(sock)
