"""A TCP proxy that delays all bytes, as the network between two sites does. Not every kernel has netem."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing import get_context
from typing import Final

from brokers.embedded.engine.hosts import LOOPBACK
from brokers.embedded.supervisor.child import terminate_with_parent

READ_BYTES: Final = 256 << 10


@contextmanager
def delay_proxy(ports: Sequence[int], round_trip_s: float) -> Iterator[list[str]]:
    """Forward to each of the loopback ``ports`` in another process, and yield the proxy's addresses.

    The bandwidth is not limited, and the TCP handshake is not delayed.
    """
    with ExitStack() as stack:
        listeners = {port: stack.enter_context(socket.create_server((LOOPBACK, 0))) for port in ports}
        arguments = listeners, round_trip_s / 2, terminate_with_parent()
        process = get_context("fork").Process(target=_run, args=arguments, daemon=True)
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        yield [f"{LOOPBACK}:{listener.getsockname()[1]}" for listener in listeners.values()]


def _run(listeners: dict[int, socket.socket], delay_s: float, bind_to_parent: Callable[[], None]) -> None:
    async def serve() -> None:
        servers = [
            await asyncio.start_server(partial(_relay, port, delay_s), sock=listener)
            for port, listener in listeners.items()
        ]
        await asyncio.gather(*(server.serve_forever() for server in servers))

    bind_to_parent()
    asyncio.run(serve())


async def _relay(
    port: int, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    with suppress(ConnectionError):  # The node is down, which the client learns from the closed connection.
        node_reader, node_writer = await asyncio.open_connection(LOOPBACK, port)
        await asyncio.gather(_forward(reader, node_writer, delay_s), _forward(node_reader, writer, delay_s))
    writer.close()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def deliver() -> None:
        while True:
            due_at, data = await in_flight.get()
            await asyncio.sleep(due_at - loop.time())
            if not data or writer.is_closing():
                writer.close()
                return
            writer.write(data)

    delivery = asyncio.create_task(deliver())
    with suppress(ConnectionError):  # A reset is passed on as the end of the stream.
        while data := await reader.read(READ_BYTES):
            in_flight.put_nowait((loop.time() + delay_s, data))
    in_flight.put_nowait((loop.time() + delay_s, b""))
    await delivery
