"""Simulated browsers: WebSocket clients that acknowledge each live update."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from urllib.parse import quote

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

CONNECT_TIMEOUT_S = 60.0
"""Time allowed for a socket to open and to receive its first message."""


class Socket:
    """One open page and the (time, text) of each message that it received."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.messages: list[tuple[float, str]] = []
        self.first = asyncio.Event()
        self.connection: ClientConnection | None = None
        self.reader: asyncio.Task[None] | None = None


class BrowserPool:
    """Many sockets on one event loop. Messages are stored and parsed later, so parsing does not skew timing."""

    def __init__(self, port: int, cookies: str, urls: Sequence[str], slow: int = 0) -> None:
        """The last ``slow`` sockets never acknowledge updates."""
        self._port = port
        self._cookies = cookies
        self._slow = slow
        self.sockets = [Socket(url) for url in urls]
        self._texts: dict[str, str] = {}
        self.refused = 0
        """Number of handshakes that failed because the server was busy, and were retried."""

    async def open_all(self) -> None:
        """Open all sockets at once and wait until each has received its first update."""
        responsive = len(self.sockets) - self._slow
        await asyncio.gather(*(self._open(s, n < responsive) for n, s in enumerate(self.sockets)))
        await asyncio.wait_for(asyncio.gather(*(s.first.wait() for s in self.sockets)), CONNECT_TIMEOUT_S)

    async def close_all(self) -> None:
        for socket in self.sockets:
            if socket.reader is not None:
                socket.reader.cancel()
        await asyncio.gather(*(s.reader for s in self.sockets if s.reader), return_exceptions=True)
        await asyncio.gather(*(s.connection.close() for s in self.sockets if s.connection))

    def received(self, start: float, end: float) -> dict[str, float]:
        """Return the messages and kilobytes per second, summed over all sockets."""
        lengths = [len(t) for s in self.sockets for at, t in s.messages if start <= at < end]
        seconds = end - start
        return {
            "messages_per_second": round(len(lengths) / seconds, 1),
            "kb_per_second": round(sum(lengths) / seconds / 1000, 1),
        }

    async def _open(self, socket: Socket, acknowledges: bool) -> None:
        backoff_s = 0.5
        while socket.connection is None:
            try:
                socket.connection = await self._connect(socket.url)
            except InvalidHandshake, OSError, TimeoutError:
                # Retry with backoff, as a browser does when the server is too busy.
                self.refused += 1
                await asyncio.sleep(random.uniform(0.5, 1.0) * backoff_s)
                backoff_s = min(2 * backoff_s, 8.0)
        socket.reader = asyncio.create_task(self._read(socket, acknowledges))

    async def _connect(self, url: str) -> ClientConnection:
        host = f"localhost:{self._port}"
        return await connect(
            f"ws://{host}/live/?view={quote(url)}&language=en",
            origin=f"http://{host}",  # type: ignore[arg-type]  # a NewType of str
            additional_headers={"Cookie": self._cookies},
            open_timeout=CONNECT_TIMEOUT_S,
            ping_interval=None,
            compression=None,
            max_size=None,
        )

    async def _read(self, socket: Socket, acknowledges: bool) -> None:
        connection = socket.connection
        assert connection is not None
        try:
            async for text in connection:
                assert isinstance(text, str)
                socket.messages.append((time.monotonic(), self._texts.setdefault(text, text)))
                socket.first.set()
                if acknowledges:
                    await connection.send(".")
        except ConnectionClosed as closed:
            if closed.rcvd is not None and closed.rcvd.code >= 4000:
                raise AssertionError(
                    f"{socket.url} was rejected with close code {closed.rcvd.code}"
                ) from closed
