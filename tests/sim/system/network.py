"""Simulated TCP connections. They add latency, stall during a partition and reset when a process dies."""

from __future__ import annotations

import asyncio
import random
import socket
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context
from typing import Any

from tests.sim.system.loop import Loop, Process, owner

MAX_READ_BYTES = 65_536
SOCKET_BUFFER_BYTES = 200_000
"""Combined size of both kernels' socket buffers. Beyond it, the writer gets back pressure."""
CONNECT_TIMEOUT_S = 60.0


class _DummySocket(socket.socket):
    """An idle Unix socket that stands in for a TCP socket."""

    def setsockopt(self, *arguments: Any) -> None:
        """Ignore TCP options."""


_dummy_sockets = [_DummySocket(fileno=end.detach()) for end in socket.socketpair()]


class Listener:
    """A listening port."""

    def __init__(self, network: Network, port: int, factory: Callable[[], asyncio.Protocol]) -> None:
        self.network = network
        self.port = port
        self.factory = factory
        self.context = copy_context()
        self.process = owner.get()

    def close(self) -> None:
        """Stop listening."""
        if self.network.listeners.get(self.port) is self:
            del self.network.listeners[self.port]


class Endpoint(asyncio.Transport):
    """One side of a connection."""

    other: Endpoint

    def __init__(self, network: Network, process: Process | None, context: Context, names: Any) -> None:
        self.network = network
        self.process = process
        self.context = context
        self.protocol: Any = None
        self.open = True
        self._names = names
        self._closing = False
        self._unread = 0
        self._high_water = 65_536
        self._is_writing_paused = False
        self._is_reading_paused = False
        self._inbox: deque[bytes | None] = deque()
        self._arrival = 0.0
        self.stalled: list[bytes | BaseException | None] = []

    def attach(self, factory: Callable[[], asyncio.Protocol]) -> tuple[Endpoint, asyncio.Protocol]:
        self.protocol = factory()
        self.protocol.connection_made(self)
        return self, self.protocol

    # Sending. An item is data (bytes), end of stream (None) or a connection reset (an exception).

    def write(self, data: Any) -> None:
        if self._closing or not self.open:
            return
        self.network.record_write(self._names, data)
        self._unread += len(data)
        for offset in range(0, len(data), MAX_READ_BYTES):
            self._transmit(bytes(data[offset : offset + MAX_READ_BYTES]))
        if self.get_write_buffer_size() > self._high_water and not self._is_writing_paused:
            self._is_writing_paused = True
            self.protocol.pause_writing()

    def _transmit(self, item: bytes | BaseException | None) -> None:
        network = self.network
        if self.stalled or network.is_cut(self.process, self.other.process):
            self.stalled.append(item)
            return
        latency = network.latency() + network.site_latency(self.process, self.other.process)
        self._arrival = max(self._arrival, network.loop.now + latency)
        network.loop.call_at(self._arrival, self.other.receive, item, context=self.other.context)

    def retransmit(self) -> None:
        """Retry the items that a partition stalled."""
        stalled, self.stalled = self.stalled, []
        for item in stalled:
            self._transmit(item)

    def _on_peer_read(self, size: int) -> None:
        self._unread -= size
        if self._is_writing_paused and self.open and self.get_write_buffer_size() <= self._high_water // 4:
            self._is_writing_paused = False
            self.protocol.resume_writing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def get_write_buffer_size(self) -> int:
        return max(0, self._unread - SOCKET_BUFFER_BYTES)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water = 65_536 if high is None else high

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._transmit(None)

    def is_closing(self) -> bool:
        return self._closing or not self.open

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._transmit(ConnectionResetError("connection closed by peer"))
            self.network.loop.call_soon(self.end, None, context=self.context)

    abort = close

    # Receiving.

    def receive(self, item: bytes | BaseException | None) -> None:
        """Handle an item from the peer."""
        if isinstance(item, BaseException):
            self.end(item)
            return
        self._inbox.append(item)
        if len(self._inbox) == 1:  # otherwise a read is already scheduled, or reading is paused
            self._read()

    def _read(self) -> None:
        if not self.open or self._is_reading_paused or not self._inbox:
            return
        item = self._inbox.popleft()
        if self._inbox:
            self.network.loop.call_soon(self._read, context=self.context)
        if item is None:
            if not self.protocol.eof_received():
                self.close()
        else:
            self.protocol.data_received(item)
            other = self.other
            self.network.loop.call_soon(other._on_peer_read, len(item), context=other.context)

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        self._is_reading_paused = False
        self.network.loop.call_soon(self._read, context=self.context)

    def end(self, error: BaseException | None) -> None:
        """Close this side and notify the protocol."""
        if self.open:
            self.open = False
            self.network.endpoints.discard(self)
            self.protocol.connection_lost(error)

    def on_process_killed(self) -> None:
        """Reset the connection, as the kernel does when a process dies."""
        self.open = False
        self.network.endpoints.discard(self)
        self._transmit(ConnectionResetError("peer process died"))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"peername": self._names[1], "sockname": self._names[0], "socket": _dummy_sockets[0]}.get(
            name, default
        )


class Network:
    """All simulated connections. ``cuts`` holds pairs of process names that cannot reach each other."""

    loop: Loop

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.listeners: dict[int, Listener] = {}
        self.endpoints: set[Endpoint] = set()
        self.cuts: set[frozenset[str]] = set()
        self.one_way_cuts: set[tuple[str, str]] = set()
        """(sender, receiver) pairs of process names whose packets are dropped."""
        self.latency_factor = 1.0
        self.site_round_trip_s = 0.0
        """The additional round trip time between the processes of two sites."""
        self._port = 40_000
        self.checksum = 0
        """Covers the time, the addresses and the data of every write, so that two runs can be compared."""

    def record_write(self, addresses: object, data: bytes) -> None:
        header = f"{self.loop.now.hex()} {addresses}".encode()
        self.checksum = zlib.crc32(data, zlib.crc32(header, self.checksum))

    def latency(self) -> float:
        """Return a random one-way latency in seconds."""
        return self.latency_factor * self._rng.uniform(0.00005, 0.0005)

    def site_latency(self, sender: Process | None, receiver: Process | None) -> float:
        """Return the additional one-way latency between two processes. Clients belong to no site."""
        is_remote = sender is not None and receiver is not None and sender.site != receiver.site
        return self.site_round_trip_s / 2 if is_remote else 0.0

    def reset_site_connections(self) -> None:
        """Reset the connections between the sites, as a firewall does when it restarts."""
        for endpoint in sorted(self.endpoints, key=lambda endpoint: endpoint._names):
            if self.site_latency(endpoint.process, endpoint.other.process):
                error = ConnectionResetError("connection reset between the sites")
                self.loop.call_soon(endpoint.end, error, context=endpoint.context)

    def is_cut(self, sender: Process | None, receiver: Process | None) -> bool:
        """Return whether packets from ``sender`` to ``receiver`` are dropped."""
        if sender is None or receiver is None:
            return False
        link = sender.name, receiver.name
        return link in self.one_way_cuts or frozenset(link) in self.cuts

    def heal(self) -> None:
        """Remove all partitions."""
        self.cuts.clear()
        self.set_one_way_cuts(())

    def set_one_way_cuts(self, links: Iterable[tuple[str, str]]) -> None:
        """Replace the one-way cuts, and retransmit on the links that are no longer cut."""
        self.one_way_cuts = set(links)
        for endpoint in sorted(self.endpoints, key=lambda endpoint: endpoint._names):
            endpoint.retransmit()

    def listen(self, factory: Callable[[], asyncio.Protocol], port: int) -> Listener:
        """Accept connections on ``port``."""
        listener = self.listeners[port] = Listener(self, port, factory)
        return listener

    def on_killed(self, process: Process) -> None:
        """Close the listeners and connections of a killed process."""
        for port in [port for port, listener in self.listeners.items() if listener.process is process]:
            del self.listeners[port]
        for endpoint in sorted(self.endpoints, key=lambda endpoint: endpoint._names):
            if endpoint.process is process:
                endpoint.on_process_killed()

    def create_pair(self, listener: Listener | None = None) -> tuple[Endpoint, Endpoint]:
        """Return the client's and the server's side of a new connection. Without ``listener``, a socket pair."""
        listener = listener or Listener(self, 0, asyncio.Protocol)
        self._port += 1
        client_address = ("127.0.0.1", self._port)
        server_address = ("127.0.0.1", listener.port)
        client = Endpoint(self, owner.get(), copy_context(), (client_address, server_address))
        server = Endpoint(self, listener.process, listener.context.copy(), (server_address, client_address))
        client.other = server
        server.other = client
        self.endpoints |= {client, server}
        return client, server

    async def connect(self, factory: Callable[[], asyncio.Protocol], port: int) -> Any:
        """Connect to ``port``. Raise ``ConnectionRefusedError`` or ``TimeoutError`` on failure."""
        await asyncio.sleep(2 * self.latency())
        listener = self.listeners.get(port)
        if listener is not None and (
            self.is_cut(owner.get(), listener.process) or self.is_cut(listener.process, owner.get())
        ):
            await asyncio.sleep(CONNECT_TIMEOUT_S)
            raise TimeoutError(f"connection to port {port} timed out")
        if listener is None:
            raise ConnectionRefusedError(f"connection to port {port} refused")
        client, server = self.create_pair(listener)
        self.loop.call_soon(server.attach, listener.factory, context=server.context)
        return client.attach(factory)
