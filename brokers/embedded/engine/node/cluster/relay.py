"""Tunnels a peer connection through a third node while the direct route between two nodes is broken.

A tunnel carries the same byte stream as a TCP connection, including the handshake, heartbeats and flow control. The
layers above cannot tell the difference, and the relay buffers no more than the tunneled connection's window. A
tunnel has one hop and ends with either of the two direct connections that carry it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from struct import Struct
from typing import Any, NamedTuple

CHUNK_BYTES = 32 << 10
"""Maximum payload of one frame, so that the relay forwards data without first collecting a large frame."""

_HEADER = Struct(">B?HQ")
"""Frame type, whether the relay has forwarded it, the destination (or the source if forwarded), tunnel ID."""


class FrameType(IntEnum):
    OPEN = 0
    DATA = 1
    CLOSE = 2


class Route(NamedTuple):
    """Identifies a tunnel to ``peer`` that is relayed through the node ``via``."""

    via: int
    peer: int
    tunnel_id: int


class Tunnel(asyncio.Transport):
    """One end of a peer connection that is relayed through a third node, as an asyncio transport."""

    def __init__(self, relay: Relay, route: Route, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": f"via node {route.via}"})
        self.route = route
        self.protocol = protocol
        self._relay = relay

    def write(self, data: Any) -> None:
        if not self.is_closing():
            for start in range(0, len(data), CHUNK_BYTES):
                self._relay.send(self.route, FrameType.DATA, data[start : start + CHUNK_BYTES])

    def is_closing(self) -> bool:
        return self._relay.tunnels.get(self.route) is not self

    def close(self) -> None:
        if not self.is_closing():
            self._relay.send(self.route, FrameType.CLOSE)
            self._relay.end(self.route)

    abort = close


class Relay:
    """The tunnels that end at this node, and the forwarding of other nodes' tunnels.

    ``send(node, parts, lane)`` writes a frame to a direct connection and returns False if there is none.
    ``can_relay(node)`` reports whether the direct connection to a node may carry a new tunnel.
    ``accept(peer)`` creates the protocol for a tunnel that ``peer`` opened.
    """

    def __init__(
        self,
        send: Callable[[int, list[bytes], int], bool],
        can_relay: Callable[[int], bool],
        accept: Callable[[int], asyncio.Protocol],
    ) -> None:
        self.tunnels: dict[Route, Tunnel] = {}
        self._send = send
        self._can_relay = can_relay
        self._accept = accept
        self._forwarded: dict[tuple[int, int], int] = {}
        """The ID of the tunnel that this node forwards, by (source, destination). Has both directions."""

    def open(self, route: Route, protocol: asyncio.Protocol) -> None:
        """Open a tunnel. If the relay refuses it, ``protocol.connection_lost`` is called."""
        self.send(route, FrameType.OPEN)
        self._connect(route, protocol)

    def _connect(self, route: Route, protocol: asyncio.Protocol) -> None:
        tunnel = self.tunnels[route] = Tunnel(self, route, protocol)
        protocol.connection_made(tunnel)

    def send(self, route: Route, kind: FrameType, data: bytes = b"") -> None:
        self._send(route.via, [_HEADER.pack(kind, False, route.peer, route.tunnel_id), data], route.peer)

    def end(self, route: Route) -> None:
        """Forget a tunnel, and notify its protocol in a later callback, as asyncio transports do."""
        tunnel = self.tunnels.pop(route, None)
        if tunnel is not None:
            asyncio.get_running_loop().call_soon(tunnel.protocol.connection_lost, None)

    def connection_down(self, node: int) -> None:
        """End all tunnels that used the direct connection to ``node``."""
        for route in [route for route in self.tunnels if route.via == node]:
            self.end(route)
        for source, destination in [pair for pair in self._forwarded if pair[0] == node]:
            self._stop_forwarding(source, destination)

    def receive(self, node: int, frame: bytes) -> None:
        """Handle a frame from the direct connection to ``node``.

        Raises ``ValueError`` or ``struct.error`` if it is malformed.
        """
        code, is_forwarded, other, tunnel_id = _HEADER.unpack_from(frame)
        kind = FrameType(code)
        data = frame[_HEADER.size :]
        if not is_forwarded:
            self._forward(kind, node, other, tunnel_id, data)
            return
        route = Route(node, other, tunnel_id)
        if kind is FrameType.OPEN:
            self._connect(route, self._accept(other))
        elif kind is FrameType.CLOSE:
            self.end(route)
        elif route in self.tunnels:
            self.tunnels[route].protocol.data_received(data)

    def _forward(self, kind: FrameType, source: int, destination: int, tunnel_id: int, data: bytes) -> None:
        if kind is FrameType.OPEN:
            self._stop_forwarding(source, destination)
            if not (self._can_relay(source) and self._can_relay(destination)):
                self._deliver(FrameType.CLOSE, destination, source, tunnel_id)
                return
            self._forwarded[source, destination] = self._forwarded[destination, source] = tunnel_id
        if self._forwarded.get((source, destination)) != tunnel_id:
            return
        if kind is FrameType.CLOSE:
            self._stop_forwarding(source, destination)
        else:
            self._deliver(kind, source, destination, tunnel_id, data)

    def _stop_forwarding(self, first: int, second: int) -> None:
        for source, destination in ((first, second), (second, first)):
            tunnel_id = self._forwarded.pop((source, destination), None)
            if tunnel_id is not None:
                self._deliver(FrameType.CLOSE, source, destination, tunnel_id)

    def _deliver(
        self, kind: FrameType, source: int, destination: int, tunnel_id: int, data: bytes = b""
    ) -> None:
        self._send(destination, [_HEADER.pack(kind, True, source, tunnel_id), data], source)
