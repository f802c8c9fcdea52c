"""One HTTP/1.1 exchange with the console."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import dataclass
from typing import Final, Self

import h11

from brokers.embedded.engine.resolver import resolve

CONNECT_TIMEOUT_S: Final = 3.0
READ_BYTES: Final = 64 << 10
REMOTE_CONSOLE_FILE: Final = "remote-console"
"""Exists in MQ_HOME while another machine runs the console. Contains its host, and the port to relay to or 0."""


@dataclass(frozen=True, slots=True)
class ConsoleAddress:
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Upstream:
    """A connection that carries a single request, so one client's bytes never precede another client's request.

    It uses a plain socket. An asyncio transport discards unread data when a write fails, which would lose the
    response with which the console rejects an upload.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._loop = asyncio.get_running_loop()
        self._http = h11.Connection(h11.CLIENT)

    @classmethod
    async def connect(cls, address: ConsoleAddress) -> Self:
        """Resolve ``address`` and connect to the first of its IP addresses that accepts. Raises ``OSError``."""
        *others, last = await resolve(address.host)
        for host in others:
            try:
                return cls(await _connect(host, address.port))
            except OSError:
                continue  # The error of the last address is reported.
        return cls(await _connect(last, address.port))

    async def send(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        await self.write(self._http.send(event) or b"")

    async def next_event(self) -> object:
        """Return the next part of the response. Raises ``OSError`` or ``h11.RemoteProtocolError``."""
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self.read())
        return event

    @property
    def trailing_data(self) -> bytes:
        """The bytes that arrived together with a "101 Switching Protocols" response."""
        return self._http.trailing_data[0]

    async def read(self) -> bytes:
        return await self._loop.sock_recv(self._socket, READ_BYTES)

    async def write(self, data: bytes) -> None:
        await self._loop.sock_sendall(self._socket, data)

    def close(self) -> None:
        self._socket.close()


async def _connect(host: str, port: int) -> socket.socket:
    connection = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(connection, (host, port))
    except BaseException:
        connection.close()
        raise
    return connection
