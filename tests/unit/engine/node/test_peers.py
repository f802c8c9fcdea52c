"""The connection between two nodes, with a slow peer or a peer that supports another format."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig, NodeConfig
from brokers.embedded.engine.core.peer_stream import MIN_WINDOW_BYTES
from brokers.embedded.engine.machine_keys import unverified_client
from brokers.embedded.engine.node.clocks import SteadyClock
from brokers.embedded.engine.node.cluster import peers as peers_module
from brokers.embedded.engine.node.cluster.peers import LEASE, MAX_CHANNEL_BACKLOG_BYTES, QUEUE, REPLY, Peers
from brokers.embedded.engine.storage.sync_marker import SyncMarker
from tests.cluster.harness import free_base_port
from tests.cluster.test_tls import Authority
from tests.timeouts import WAIT_TIMEOUT_S

MEGABYTE = 1 << 20


class LinkEnd:
    """One node's side of a peer connection."""

    def __init__(self, config: ClusterConfig, me: NodeConfig) -> None:
        self.me = me
        self.recorded_formats: list[tuple[int, int]] = []
        """Each format that the node has recorded, with the number of frames that it had received by then."""
        self.frames: list[tuple[int, int]] = []
        """(channel, size) of each received frame."""
        self.connected = asyncio.Event()
        self.frame_received = asyncio.Event()
        sync_marker = SyncMarker(config.home / f"{me.name}.synced")
        self.peers = Peers(
            me,
            100 + me.id,
            config.cluster_id,
            config.secrets(),
            sync_marker,
            SteadyClock(sync_marker),
            lambda: (1, 0),
            config.format,
            record_format=lambda format_: self.recorded_formats.append((format_, len(self.frames))),
            on_peer_record=lambda node, boot, position: None,
        )
        self.peers.handler = self

    def on_peer_up(self, node: int, boot: int) -> None:
        self.connected.set()

    def on_peer_down(self, node: int) -> None:
        self.connected.clear()

    def on_peer_exited(self, node: int) -> None: ...

    def on_frame(self, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        self.frames.append((channel, len(frame + rest)))
        self.frame_received.set()


def no_control(*_: object) -> asyncio.Protocol:
    raise AssertionError("a peer was passed to the control server")


async def start_pair(folder: Path, second_format: int | None = None) -> tuple[LinkEnd, LinkEnd]:
    """Start two nodes that listen and connect to each other."""
    config = ClusterConfig.ensure(folder, 2, free_base_port(2))
    first, second = (LinkEnd(config, node) for node in config.nodes)
    if second_format is not None:
        second.peers.format = second_format
    await first.peers.start([second.me], no_control)
    await second.peers.start([first.me], no_control)
    return first, second


@pytest.mark.slow
def test_slow_peer_causes_backpressure_without_losing_the_connection(tmp_path: Path) -> None:
    async def run() -> None:
        first, second = await start_pair(tmp_path)
        async with asyncio.timeout(30):
            await first.connected.wait()
            await second.connected.wait()
            reading = second.peers.connections[first.me.id].transport
            reading.pause_reading()
            large = bytes(MEGABYTE)
            for _ in range(300):
                first.peers.send(second.me.id, QUEUE, [large], 1)
                first.peers.flush()
                await asyncio.sleep(0)
            first.peers.send(second.me.id, LEASE, [b"urgent"])
            first.peers.flush()
            assert first.connected.is_set()
            assert first.peers.is_backlogged(second.me.id, QUEUE)
            assert not first.peers.is_backlogged(second.me.id, LEASE)
            first.peers.send(second.me.id, REPLY, [large, large], 1)
            assert first.peers.is_backlogged(second.me.id, REPLY)
            first.peers.drop(second.me.id, REPLY, 1)
            connection = first.peers.connections[second.me.id]
            assert 300 * MEGABYTE - connection.outbox.waiting[QUEUE] < MAX_CHANNEL_BACKLOG_BYTES // 8
            reading.resume_reading()
            while len(second.frames) < 301:
                second.frame_received.clear()
                await second.frame_received.wait()
        assert second.frames == [(LEASE, 6)] + 300 * [(QUEUE, MEGABYTE)]
        assert MEGABYTE > MIN_WINDOW_BYTES
        await first.peers.close()
        await second.peers.close()

    asyncio.run(run())


def test_expensive_input_gets_one_read_per_iteration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = list(range(1000, 1400))

    async def run() -> None:
        first, second = await start_pair(tmp_path)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await first.connected.wait()
            await second.connected.wait()
            connection = second.peers.connections[first.me.id]
            monkeypatch.setattr(peers_module, "READ_SLICE_S", 0)
            connection.data_received(b"\0\0\0\1" + bytes([LEASE]))
            assert not connection.transport.is_reading()
            for size in sizes:
                first.peers.send(second.me.id, QUEUE, [bytes(size)], 1)
            first.peers.flush()
            while len(second.frames) <= len(sizes):
                second.frame_received.clear()
                await second.frame_received.wait()
        assert second.frames[1:] == [(QUEUE, size) for size in sizes]
        await first.peers.close()
        await second.peers.close()

    asyncio.run(run())


@pytest.mark.parametrize("format_", [NEWEST_FORMAT, NEWEST_FORMAT + 1])
def test_version_can_connect_to_the_next_one_until_the_cluster_format_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, format_: int
) -> None:
    hello = Peers.hello
    attempts: list[int] = []

    def mixed_hello(self: Peers) -> dict[str, Any]:
        fields = hello(self)
        if fields["id"] == 1:
            attempts.append(1)
        else:
            fields["newest"] = NEWEST_FORMAT + 1
        return fields

    monkeypatch.setattr(Peers, "hello", mixed_hello)

    async def run() -> bool:
        first, second = await start_pair(tmp_path, format_)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(attempts) < 4 and not second.connected.is_set():
                await asyncio.sleep(0.01)
        connected = second.connected.is_set()
        await second.peers.close()
        await first.peers.close()
        return connected

    with caplog.at_level(logging.WARNING, "brokers.embedded.engine.node.cluster.peers"):
        assert asyncio.run(run()) == (format_ == NEWEST_FORMAT)
    warnings = [record.getMessage() for record in caplog.records if "too old" in record.getMessage()]
    assert bool(warnings) == (format_ > NEWEST_FORMAT)


def test_connection_to_an_older_version_is_closed_when_the_cluster_format_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        first, second = await start_pair(tmp_path)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await second.connected.wait()
            with pytest.raises(ValueError, match="upgrade this node"):
                second.peers.raise_format(NEWEST_FORMAT + 1)
            monkeypatch.setattr(peers_module, "NEWEST_FORMAT", NEWEST_FORMAT + 1)
            second.peers.raise_format(NEWEST_FORMAT + 1)
            assert second.peers.connections[first.me.id].closed
        await second.peers.close()
        await first.peers.close()

    asyncio.run(run())


@pytest.mark.parametrize("is_connected", [True, False])
def test_peer_records_a_raised_format_before_it_receives_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_connected: bool
) -> None:
    monkeypatch.setattr(peers_module, "NEWEST_FORMAT", NEWEST_FORMAT + 1)

    async def run() -> None:
        first, second = await start_pair(tmp_path)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            if is_connected:
                await first.connected.wait()
            first.peers.raise_format(NEWEST_FORMAT + 1)
            await first.connected.wait()
            first.peers.send(second.me.id, LEASE, [b"newer"])
            first.peers.flush()
            await second.frame_received.wait()
        assert first.recorded_formats == second.recorded_formats == [(NEWEST_FORMAT + 1, 0)]
        await second.peers.close()
        await first.peers.close()

    asyncio.run(run())


def test_dialing_the_address_of_another_node_does_not_disturb_its_connection(tmp_path: Path) -> None:
    """A name may point at another member for a while, when IP addresses are reassigned."""

    async def run() -> None:
        config = ClusterConfig.ensure(tmp_path, 3, free_base_port(3))
        absent, second, third = config.nodes[0], *(LinkEnd(config, node) for node in config.nodes[1:])
        await second.peers.start([third.me], no_control)
        await third.peers.start([second.me], no_control)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await second.connected.wait()
            await third.connected.wait()
            connection = second.peers.connections[third.me.id]
            third.peers.set_members([replace(absent, peer=second.me.peer), second.me])
            while "node 1 was expected" not in third.peers.last_close_reason:
                await asyncio.sleep(0.01)
        assert not connection.closed
        await third.peers.close()
        await second.peers.close()

    asyncio.run(run())


@pytest.mark.parametrize("count", [1, 2000])
def test_paced_tls_input_is_delivered_before_the_eof(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr(peers_module, "READ_SLICE_S", 0)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Authority(tmp_path / "ca").issue("/CN=127.0.0.1"))
    peers = Mock(read_time_s=0.0)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        closed = asyncio.Event()
        near, far = socket.socketpair()
        peers.on_connection_closed = lambda connection: closed.set()
        connection = peers_module.PeerConnection(peers, None, challenge=Mock())
        _, sender = await asyncio.gather(
            loop.connect_accepted_socket(lambda: connection, near, ssl=context),
            asyncio.to_thread(unverified_client().wrap_socket, far),
        )
        connection._authenticated(Mock())
        frame = (1000).to_bytes(4) + bytes([LEASE]) + bytes(999)
        with sender:
            sender.settimeout(WAIT_TIMEOUT_S)
            if count == 1:  # More frames pause the transport themselves.
                connection.transport.pause_reading()
            await asyncio.to_thread(sender.sendall, frame * count)
            sender.shutdown(socket.SHUT_WR)
            for _ in range(10):
                await asyncio.sleep(0)
            connection._resume_reading()
            await asyncio.wait_for(closed.wait(), WAIT_TIMEOUT_S)

    uvloop.run(run())
    assert peers.handler.on_frame.call_count == count
