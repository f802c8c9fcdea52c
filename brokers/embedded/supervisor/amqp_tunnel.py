"""Carries an attached console's AMQP connections to the nodes, inside the TLS of their cluster ports.

The supervisor listens on one loopback port. A client that starts with the AMQP header, such as Celery, gets the
next node that accepts it. A client that needs a particular node first sends ``@NAME`` and a newline. The port
does not authenticate clients: they must log in to the broker with the console's password.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError
from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.client import (
    CONNECT_TIMEOUT_S,
    Endpoint,
    client_tls,
    describe_error,
    endpoints_of,
)
from brokers.embedded.engine.control.protocol import ControlError, LineStream
from brokers.embedded.engine.resolver import connect_first, resolve
from brokers.embedded.supervisor.home import HomeLock
from brokers.system.files import write_atomically

_NODE_PREFIX: Final = b"@"
_READ_BYTES: Final = 256 * 1024

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def port(home: Path) -> int:
    """Return the loopback port of the tunnel. Raise ``ConfigError`` if it is not open."""
    try:
        # After a crash, the file is stale, and another program could receive the password on that port.
        if HomeLock.holder(home) is not None:
            return int(_port_path(home).read_text(encoding="ascii"))
    except FileNotFoundError:
        pass  # The supervisor is starting.
    raise ConfigError(f"AMQP connections from {home} need a running 'mqconsole console run'")


def connect(home: Path, node: str) -> socket.socket:
    """Return a socket that leads to the AMQP service of ``node``. Raises ConfigError or OSError."""
    connection = socket.create_connection((LOOPBACK, port(home)), CONNECT_TIMEOUT_S)
    try:
        connection.sendall(_NODE_PREFIX + node.encode() + b"\n")
    except OSError:
        connection.close()
        raise
    return connection


def _port_path(home: Path) -> Path:
    return home / "cluster" / "amqp-tunnel-port"


class AmqpTunnel:
    """A loopback server that forwards the console's AMQP connections to the nodes, once ``is_enabled`` is set."""

    def __init__(self, home: Path, report: Callable[[str], None]) -> None:
        self.is_enabled = False
        self._home = home
        self._report = report
        self._turns = count()
        self._sessions: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._is_failing = False

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, LOOPBACK, 0)
        write_atomically(_port_path(self._home), str(self._server.sockets[0].getsockname()[1]).encode())

    async def close(self) -> None:
        _port_path(self._home).unlink(missing_ok=True)
        if self._server is not None:
            self._server.close()
        for session in self._sessions:
            session.cancel()
        await asyncio.gather(*self._sessions, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        session = asyncio.create_task(self._serve((reader, writer)))
        self._sessions.add(session)
        session.add_done_callback(self._sessions.discard)
        session.add_done_callback(lambda _: writer.close())

    async def _serve(self, client: Streams) -> None:
        try:
            async with asyncio.timeout(auth.HANDSHAKE_TIMEOUT_S):
                received = await client[0].readexactly(1)
                name = ""
                if received == _NODE_PREFIX:
                    name = (await client[0].readline()).decode().strip()
                    received = b""
        except EOFError, OSError, ValueError:
            return  # The client has left, or is not one of the console's.
        node = await self._connect(name) if self.is_enabled else None
        if node is not None:
            node[1].write(received)
            await _splice(client, node)

    async def _connect(self, name: str) -> Streams | None:
        """Connect to the node called ``name``, or to any node if it is empty. Return None if that fails."""
        failures = []
        try:
            config = ClusterConfig.load(self._home)
            endpoints = deque(item for item in endpoints_of(config) if name in ("", item.name))
            # A node that accepts the tunnel may still refuse the login, so a retry starts with another one.
            endpoints.rotate(-next(self._turns))
            for endpoint in endpoints:
                try:
                    streams = await _open(config, endpoint)
                except (ControlError, EOFError, OSError) as error:
                    failures.append(f"{endpoint}: {describe_error(error)}")
                else:
                    self._is_failing = False
                    return streams
        except ConfigError as error:
            failures.append(str(error))
        if not name and not self._is_failing:
            self._is_failing = True
            self._report(f"no node accepts the console's AMQP connections: {'; '.join(failures)}")
        return None


async def _open(config: ClusterConfig, endpoint: Endpoint) -> Streams:
    return await connect_first(
        await resolve(endpoint.host),
        lambda address: _open_address(config, address, endpoint),
        lambda streams: streams[1].close(),
    )


async def _open_address(config: ClusterConfig, address: str, endpoint: Endpoint) -> Streams:
    key = config.secret()
    tls = client_tls(config)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(address, endpoint.port, ssl=tls)
        try:
            # The stream buffers no AMQP data, because the node is silent until it has the protocol header.
            endpoint.check_identity(await auth.client_handshake(LineStream(reader, writer), key, auth.TUNNEL))
        except BaseException:
            writer.transport.abort()
            raise
    return reader, writer


async def _splice(client: Streams, node: Streams) -> None:
    """Relay bytes between a client and a node until one closes. AMQP heartbeats detect a silently lost node."""
    copies = [asyncio.create_task(_copy(client[0], node[1])), asyncio.create_task(_copy(node[0], client[1]))]
    try:
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for copy in copies:
            copy.cancel()
        node[1].close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(_READ_BYTES):
            writer.write(data)
            await writer.drain()
    except OSError:
        return  # The other side learns of it when its connection is closed.
