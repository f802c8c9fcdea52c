"""The management port's proxy, between raw sockets and a scripted console."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial, wraps
from pathlib import Path
from typing import Any, cast

import pytest
import uvloop
from uvicorn.server import ServerState

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control.connection_limiter import ConnectionLimiter
from brokers.embedded.http_api.asgi import ManagementApp
from brokers.embedded.http_api.console import proxy, signature
from brokers.embedded.http_api.console.upstream import REMOTE_CONSOLE_FILE, ConsoleAddress
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.server import connection
from brokers.embedded.http_api.server.settings import Settings
from tests.timeouts import WAIT_TIMEOUT_S

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

END = b"\r\n\r\n"
HANDSHAKE = b"GET /live/ HTTP/1.1\r\nHost: mq\r\nConnection: Upgrade\r\nUpgrade: websocket" + END
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket" + END
MEBIBYTE = bytes(1 << 20)
MORE_THAN_BUFFERS_MIB = 100


@dataclass
class Port:
    address: tuple[str, int]
    console: asyncio.Server
    accepted: asyncio.Queue[Streams]
    writers: list[asyncio.StreamWriter]

    async def send(self, request: bytes) -> Streams:
        reader, writer = await asyncio.open_connection(*self.address)
        self.writers.append(writer)
        writer.write(request)
        return reader, writer

    async def head_of(self, request_line: str) -> bytes:
        reader, _ = await self.send(f"{request_line} HTTP/1.1\r\nHost: mq".encode() + END)
        return await reader.readuntil(END)


@asynccontextmanager
async def management_port(
    home: Path = Path("/nonexistent"), prefix: str = "", *, is_local_only: bool = False
) -> AsyncIterator[Port]:
    accepted: asyncio.Queue[Streams] = asyncio.Queue()
    writers = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        accepted.put_nowait((reader, writer))

    console = await asyncio.start_server(accept, "127.0.0.1", 0)
    target = proxy.ConsoleProxy(
        home, ConsoleAddress(*console.sockets[0].getsockname()), is_local_only=is_local_only
    )
    app = ManagementApp(cast(Gateway, None), prefix, console=target)
    state = ServerState()
    factory = partial(connection.HttpConnection, connection.server_config(app), state)
    server = await ConnectionLimiter("HTTP", 20, 20).listen(factory, "127.0.0.1", 0)
    try:
        yield Port(server.sockets[0].getsockname(), console, accepted, writers)
    finally:
        server.close()
        console.close()
        for writer in writers:
            writer.transport.abort()
    await asyncio.gather(*state.tasks)  # No exchange outlives its connections.


def scenario(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        uvloop.run(asyncio.wait_for(test(*args, **kwargs), WAIT_TIMEOUT_S))

    return run


@scenario
async def test_client_cannot_forge_its_address(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path, 1, 7001)
    async with management_port(tmp_path) as port:
        await port.send(
            b"GET /a%2Fb?c=d HTTP/1.1\r\nHost: mq:1\r\nX-Forwarded-For: 192.0.2.1\r\nX_Forwarded_For: 192.0.2.2\r\n"
            b"X-Mqconsole-Client-Signature: forged\r\nConnection: x-forwarded-for, host, x-hop\r\nX-Hop: 1"
            + END
        )
        reader, _ = await port.accepted.get()
        request_line, *lines = (await reader.readuntil(END)).decode().strip().split("\r\n")
    signed = signature.sign(tmp_path, "127.0.0.1")
    assert request_line == "GET /a%2Fb?c=d HTTP/1.1"
    assert lines == [
        "host: mq:1",
        "x-forwarded-for: 192.0.2.1, 127.0.0.1",
        "x-forwarded-proto: http",
        f"{signature.SIGNATURE_HEADER}: {signed}",
        "connection: close",
    ]
    assert signature.is_signed(tmp_path, "192.0.2.1, 127.0.0.1", signed)
    assert not signature.is_signed(tmp_path, "127.0.0.1, 192.0.2.1", signed)


@pytest.mark.parametrize(
    "request_head",
    [
        b"POST / HTTP/1.1\r\nHost: mq\r\nContent-Length: 4\r\nTransfer-Encoding: chunked",
        b"POST / HTTP/1.1\r\nHost: mq\r\nContent-Length: 4\r\nContent-Length: 5",
        b"POST / HTTP/1.1\r\nHost: mq\r\nTransfer-Encoding: gzip, chunked",
        b"GET http://other/metrics HTTP/1.1\r\nHost: mq",
        b"CONNECT / HTTP/1.1\r\nHost: mq",
    ],
)
@scenario
async def test_ambiguous_request_does_not_reach_the_console(request_head: bytes) -> None:
    async with management_port() as port:
        reader, _ = await port.send(request_head + END)
        assert (await reader.readline()).startswith(b"HTTP/1.1 400")
        assert port.accepted.empty()


@scenario
async def test_refused_handshake_opens_no_tunnel() -> None:
    async with management_port() as port:
        await port.send(HANDSHAKE + b"GET /metrics HTTP/1.1\r\nHost: localhost" + END)
        reader, writer = await port.accepted.get()
        await reader.readuntil(END)
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0" + END)
        assert await reader.read() == b""
        reader, _ = await port.accepted.get()
        assert b"x-forwarded-for: 127.0.0.1" in await reader.readuntil(END)


@scenario
async def test_websocket_carries_both_directions_until_one_side_closes() -> None:
    async with management_port() as port:
        client_reader, client = await port.send(HANDSHAKE)
        console_reader, console = await port.accepted.get()
        await console_reader.readuntil(END)
        console.write(SWITCH + b"first")
        assert (await client_reader.readuntil(END)).startswith(b"HTTP/1.1 101")
        assert await client_reader.readexactly(5) == b"first"
        client.write(b"ack")
        assert await console_reader.readexactly(3) == b"ack"
        console.close()
        assert await client_reader.read() == b""


@pytest.mark.parametrize("direction", ["upload", "download", "websocket up", "websocket down"])
@scenario
async def test_receiver_that_does_not_read_stalls_and_then_disconnects_the_sender(
    monkeypatch: pytest.MonkeyPatch, direction: str
) -> None:
    length = b"Content-Length: %d" % (MORE_THAN_BUFFERS_MIB << 20) + END
    request, response = {
        "upload": (b"POST / HTTP/1.1\r\nHost: mq\r\n" + length, b""),
        "download": (b"GET / HTTP/1.1\r\nHost: mq" + END, b"HTTP/1.1 200 OK\r\n" + length),
    }.get(direction, (HANDSHAKE, SWITCH))

    async def flood(writer: asyncio.StreamWriter) -> None:
        for _ in range(MORE_THAN_BUFFERS_MIB):
            writer.write(MEBIBYTE)
            await writer.drain()

    async with management_port() as port:
        _, client = await port.send(request)
        _, console = await port.accepted.get()
        monkeypatch.setattr(proxy, "STALL_TIMEOUT_S", 0.2)
        console.write(response)
        with pytest.raises(ConnectionError):
            await flood(client if "up" in direction else console)


@scenario
async def test_rejection_of_an_upload_reaches_the_client() -> None:
    async with management_port() as port:
        reader, _ = await port.send(
            b"POST / HTTP/1.1\r\nHost: mq\r\nContent-Length: 9000000" + END + 8 * MEBIBYTE
        )
        console_reader, console = await port.accepted.get()
        await console_reader.readuntil(END)
        console.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0" + END)
        console.transport.abort()
        assert (await reader.readline()).startswith(b"HTTP/1.1 413")


@scenario
async def test_truncated_download_does_not_look_complete() -> None:
    async with management_port() as port:
        reader, _ = await port.send(b"GET /export HTTP/1.1\r\nHost: mq" + END)
        console_reader, console = await port.accepted.get()
        await console_reader.readuntil(END)
        console.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked" + END + b"4\r\npart\r\n")
        console.close()
        assert (await reader.read()).endswith(b"part\r\n")


@scenario
async def test_paths_are_divided_between_the_api_and_a_console_that_is_down() -> None:
    statuses = {
        "GET /rabbitmq/api/overview": 401,
        "GET /api/overview": 404,
        "GET /rabbitmq/": 200,
        "GET /rabbitmq/index.html": 302,
        "GET /rabbitmq/api/v1/clusters": 503,
        "GET /rabbitmq/api/docs/": 503,
        "GET /": 200,
        "GET /api/v1/clusters": 503,
        "GET /api/docs/": 503,
        "GET /clusters/local/queues/api/": 503,
    }
    async with management_port(prefix="/rabbitmq") as port:
        port.console.close()
        assert {line: int((await port.head_of(line)).split()[1]) for line in statuses} == statuses
        assert b"\r\nrefresh: " in await port.head_of("GET /")
        assert b"\r\nrefresh: " not in await port.head_of("POST /login/")


def test_console_url_is_validated() -> None:
    def parse(url: str) -> Settings:
        return Settings.parse({"MQ_CONSOLE_URL": url}, "127.0.0.1")

    assert parse("http://console:8000/").console == ConsoleAddress("console", 8000)
    assert not parse("none").serves_console
    for url in ("console:8000", "https://console", "http://console/path", "http://console:port"):
        with pytest.raises(ConfigError, match="MQ_CONSOLE_URL"):
            parse(url)


@pytest.mark.parametrize(
    ("environment", "host", "is_published"),
    [
        ({}, "127.0.0.1", False),
        ({"MQ_AMQP_LISTEN": "0.0.0.0"}, "10.0.0.5", False),  # noqa: S104  not bound
        ({}, "::", True),
        ({"MQ_CONTAINER": "yes"}, "127.0.0.1", True),
        ({"MQ_CONSOLE_URL": "http://127.0.0.1:8000"}, "127.0.0.1", True),
    ],
)
def test_console_is_published_only_by_a_setting(
    environment: dict[str, str], host: str, is_published: bool
) -> None:
    assert Settings.parse(environment, "mq1").publishes(ConsoleAddress(host, 8000)) == is_published


@scenario
async def test_unpublished_console_serves_only_local_browsers() -> None:
    remote = {"method": "POST", "raw_path": b"/login/", "headers": [], "client": ("192.0.2.1", 1)}
    target = proxy.ConsoleProxy(address=ConsoleAddress("127.0.0.1", 1), is_local_only=True)
    with pytest.raises(ApiError, match="Not Found"):
        await target.serve(remote, cast(Any, None), cast(Any, None), "")
    async with management_port(is_local_only=True) as port:
        reader, _ = await port.send(b"GET /login/ HTTP/1.1\r\nHost: mq\r\nX-Real-IP: 192.0.2.1" + END)
        assert (await reader.readline()).startswith(b"HTTP/1.1 404")
        assert port.accepted.empty()
        await port.send(b"GET /login/ HTTP/1.1\r\nHost: mq" + END)
        await port.accepted.get()


@scenario
async def test_request_that_returns_to_a_management_port_is_not_forwarded_again(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path, 1, 7001)
    async with management_port(tmp_path) as port:
        await port.send(b"GET / HTTP/1.1\r\nHost: mq" + END)
        forwarded, _ = await port.accepted.get()
        reader, _ = await port.send(await forwarded.readuntil(END))
        assert (await reader.readline()).startswith(b"HTTP/1.1 508")


@pytest.mark.slow
@scenario
async def test_request_is_relayed_once_to_the_machine_with_the_console(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path, 1, 7001)
    async with management_port(tmp_path) as remote, management_port(tmp_path) as port:
        port.console.close()
        (tmp_path / REMOTE_CONSOLE_FILE).write_text(f"127.0.0.1 {remote.address[1]}")
        await port.send(b"GET /login/ HTTP/1.1\r\nHost: mq\r\nX-Forwarded-For: 192.0.2.1" + END)
        forwarded, _ = await remote.accepted.get()
        head = await forwarded.readuntil(END)
        assert b"x-forwarded-for: 192.0.2.1, 127.0.0.1\r\n" in head
        assert b"relayed" not in head
        reader, _ = await port.send(b"GET / HTTP/1.1\r\nHost: mq" + END)
        assert (await reader.readline()).startswith(b"HTTP/1.1 200"), "a frozen console fails no health check"
        remote.console.close()  # That port now finds its own address in the file.
        reader, _ = await port.send(b"GET /login/ HTTP/1.1\r\nHost: mq" + END)
        assert b"The console runs on 127.0.0.1" in await reader.readuntil(b"</html>")
