"""The cluster port, which peers and control clients share."""

from __future__ import annotations

import asyncio
import json

import pytest

from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.connection_limiter import Admission
from brokers.embedded.engine.control.protocol import ControlError
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit import virtual_time
from tests.unit.engine.control.stub_server import SECRET, RunningServer


class EchoPeer(asyncio.Protocol):
    """Stands in for a peer connection."""

    def __init__(self, admission: Admission, challenge: auth.Challenge) -> None:
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"peer received " + data)
        self._transport.close()


def shared_port() -> RunningServer:
    server = RunningServer("node1")
    server.acceptors = {auth.PEER: EchoPeer, **server.acceptors}
    return server


def exchange(data: bytes) -> list[bytes]:
    """Send ``data`` to a shared port, and return the lines that arrive until it closes the connection."""

    async def scenario() -> list[bytes]:
        async with shared_port() as server, asyncio.timeout(WAIT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(server.endpoint.host, server.endpoint.port)
            writer.write(data)
            lines = (await reader.read()).splitlines()
            writer.close()
            return lines

    return virtual_time.run(scenario())


def test_client_is_passed_to_the_protocol_of_its_role() -> None:
    challenge, response = exchange(b'{"role":"peer"}\n')
    assert json.loads(challenge)["roles"] == [auth.PEER, auth.CONTROL]
    assert response == b'peer received {"role":"peer"}'


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"x" * (auth.MAX_HANDSHAKE_LINE_BYTES + 1), b"longer than 4096 bytes"),
        (b'{"role":["peer"]}\n', b"serves peer and control clients"),
        (b"GET / HTTP/1.1\r\n", b"not valid JSON"),
    ],
    ids=["too long", "unknown role", "HTTP"],
)
def test_invalid_first_line_is_rejected(data: bytes, reason: bytes) -> None:
    assert reason in exchange(data)[1]


def test_silent_client_is_disconnected() -> None:
    assert len(exchange(b"")) == 1


def test_control_client_needs_the_secret_on_the_shared_port() -> None:
    async def scenario() -> None:
        async with shared_port() as server:
            assert await asyncio.to_thread(ControlClient([server.endpoint], SECRET).call, "ping")
            with pytest.raises(ControlError, match="does not know this cluster's secret"):
                await asyncio.to_thread(ControlClient([server.endpoint], bytes(32)).call, "ping")

    virtual_time.run(scenario())
