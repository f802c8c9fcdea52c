"""The network of a chaos run: one TCP proxy per node pair, in front of the dialed node.

A pair can be cut (connections are closed and new ones refused), muted in one or both directions (data stalls
silently, as with a lost route), or delayed.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Coroutine
from typing import Any, Self

CHUNK_BYTES = 1 << 16
_POLL_INTERVAL_S = 0.01


class Direction:
    """One direction of a pair. ``delay`` is in seconds."""

    def __init__(self) -> None:
        self.muted = False
        self.delay = 0.0


class Pair:
    """The connections between two nodes, which ``dialer`` opens."""

    def __init__(self, dialer: str, dialed: str, port: int, target: int) -> None:
        self.nodes = {dialer, dialed}
        self.port = port
        self.target = target
        self.directions = {dialer: Direction(), dialed: Direction()}
        """Keyed by the sending node."""
        self.cut = False
        self.forwarded_bytes = 0
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._dialer = dialer
        self._dialed = dialed

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Proxy one connection from the dialer."""
        if self.cut:
            writer.close()
            return
        try:
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:
            writer.close()
            return
        self._writers |= {writer, target_writer}
        pumps = [
            asyncio.create_task(self._pump(self.directions[self._dialer], reader, target_writer)),
            asyncio.create_task(self._pump(self.directions[self._dialed], target_reader, writer)),
        ]
        self._tasks.update(pumps)
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            self._tasks.difference_update(pumps)
            self._writers -= {writer, target_writer}
            for end in (writer, target_writer):
                end.transport.abort()

    async def _pump(
        self, direction: Direction, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                if direction.delay:
                    await asyncio.sleep(direction.delay)
                while direction.muted:
                    await asyncio.sleep(_POLL_INTERVAL_S)
                writer.write(data)
                self.forwarded_bytes += len(data)
                await writer.drain()

    def sever(self) -> None:
        """Abort all open connections."""
        for writer in list(self._writers):
            writer.transport.abort()


class Network:
    """The proxies of all node pairs, running in a background thread."""

    def __init__(self) -> None:
        self.pairs: list[Pair] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._servers: list[asyncio.Server] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def add_proxy(self, dialer: str, dialed: str, target: int) -> int:
        """Start a proxy from ``dialer`` to ``dialed``, which listens on ``target``. Return the proxy's port."""
        pair = Pair(dialer, dialed, 0, target)

        async def listen() -> None:
            server = await asyncio.start_server(pair.serve, "127.0.0.1", 0)
            self._servers.append(server)
            pair.port = server.sockets[0].getsockname()[1]

        self._run(listen())
        self.pairs.append(pair)
        return pair.port

    def pairs_with(self, *nodes: str) -> list[Pair]:
        """Return the pairs that include all of ``nodes``."""
        return [pair for pair in self.pairs if set(nodes) <= pair.nodes]

    def sever(self, pair: Pair) -> None:
        """Abort the pair's connections."""
        self._loop.call_soon_threadsafe(pair.sever)

    def heal(self) -> None:
        """Remove all cuts, mutes and delays."""
        for pair in self.pairs:
            pair.cut = False
            for direction in pair.directions.values():
                direction.muted = False
                direction.delay = 0.0
