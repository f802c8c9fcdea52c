"""The hostile tenant's clients. They treat being refused, blocked or disconnected as the node's defense."""

from __future__ import annotations

import asyncio
import re
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import chain, count
from typing import Final

from tests.isolation.catalog import CONNECTIONS, UNLIMITED, Access, Attack, Mode, Operation, Step
from tests.isolation.wire import ATTACKER, KIB, MIB, OWNER, Protocol, upgrade

SOURCE_ADDRESS: Final = "127.0.0.2"
"""Some limits apply to each address, and the bystander has 127.0.0.1."""
MAX_ATTACK_BYTES: Final = 400 * MIB
WRITE_BYTES: Final = 256 * KIB
BLOCKED_TIMEOUT_S: Final = 3.0
CONCURRENT_LOGINS: Final = 64

_REFUSAL: Final = re.compile(
    rb"(?:ACCESS|CONNECTION|FRAME|INTERNAL|NOT|PRECONDITION|RESOURCE|SYNTAX)_[A-Z]+ - [ -~]+"
    rb"|(?<=\nmessage:)[ -~]+|HTTP/1.1 [45][ -~]+|\"reason\":[ -~]+"
)


class Attacker:
    """Runs one attack. Its connections stay open until ``close``."""

    def __init__(self, ports: dict[str, int]) -> None:
        self._ports = ports
        self._readers: dict[socket.socket, asyncio.Task[None] | None] = {}
        self._numbers = count()
        self._logins = asyncio.Semaphore(CONCURRENT_LOGINS)
        self.sent_bytes = 0
        self.refusal = ""
        """The first error from the node. It shows whether an attack has reached its target."""

    async def run_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            with suppress(OSError):
                client = await asyncio.wait_for(self._log_in(step.protocol, OWNER), 5 * BLOCKED_TIMEOUT_S)
                is_done = self._start_reading(client, step.protocol.barrier_reply)
                await self._send(
                    client, chain(map(step.encode, range(step.repeats)), [step.protocol.barrier])
                )
                await asyncio.wait_for(is_done.wait(), 5 * BLOCKED_TIMEOUT_S)

    async def run(self, attack: Attack) -> None:
        """Send the attack's packets. Some modes continue until they are canceled."""
        self.sent_bytes = 0
        if attack.mode is Mode.REFUSED:
            await asyncio.gather(*(self._retry(operation, attack.access) for operation in attack.operations))
            return
        (operation,) = attack.operations
        mode = attack.mode
        size = max(operation.size, operation.max_size if mode in (Mode.LARGEST, Mode.ABANDONED) else 0)
        max_count = UNLIMITED if mode is Mode.REPEATED else operation.max_count or UNLIMITED
        total = min(max_count, MAX_ATTACK_BYTES // size)
        connections = operation.connections
        if operation.is_login or mode is Mode.ABANDONED:
            total = connections = min(total, CONNECTIONS)
        encode_first = cache(partial(operation.encode, 0, size))

        def encode(number: int) -> bytes | memoryview:
            if mode is Mode.ABANDONED:
                return memoryview(encode_first())[:-16]
            # Large instances differ only where their number matters, and encoding them would slow the attack.
            return (
                encode_first() if mode is Mode.REPEATED or size > 4 * MIB else operation.encode(number, size)
            )

        await asyncio.gather(
            *(
                self._run_connection(operation, mode, map(encode, range(first, total, connections)))
                for first in range(min(total, connections))
            )
        )

    async def _run_connection(
        self, operation: Operation, mode: Mode, packets: Iterable[bytes | memoryview]
    ) -> None:
        with suppress(OSError):
            if not operation.is_login:
                client = await self._log_in(operation.protocol, ATTACKER)
                if mode is not Mode.UNREAD:
                    self._start_reading(client)
                await self._send(client, chain([operation.prelude], packets), timeout_s=None)
                return
            async with self._logins:
                client = await self._connect(operation.protocol)
                await self._send(client, packets)
                if mode is Mode.ABANDONED:
                    await asyncio.sleep(0.03)  # After an overflow of the listen backlog, a SYN waits for 1 s.
                else:
                    await self._start_reading(client).wait()
                if operation.is_dropped or mode is Mode.REPEATED:
                    self._close(client)

    async def _retry(self, operation: Operation, access: Access) -> None:
        packets = [operation.prelude, operation.encode(0, operation.size)[: 32 * KIB]]
        while True:
            with suppress(OSError):
                if access is Access.ANONYMOUS:
                    client = await self._connect(operation.protocol)
                else:
                    client = await self._log_in(operation.protocol, ATTACKER)
                has_reply = self._start_reading(client)
                await self._send(client, packets)
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await has_reply.wait()
                self._close(client)
            await asyncio.sleep(0)

    async def _connect(self, protocol: Protocol) -> socket.socket:
        client = socket.socket()
        self._readers[client] = None
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
        # A reset leaves no port in TIME_WAIT.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.bind((SOURCE_ADDRESS, 0))
        await asyncio.get_running_loop().sock_connect(client, ("127.0.0.1", self._ports[protocol.listener]))
        return client

    async def _log_in(self, protocol: Protocol, user: str) -> socket.socket:
        async with self._logins:
            client = await self._connect(protocol)
            if protocol.listener.startswith("web_"):
                await self._request(client, upgrade(), b"\r\n\r\n")
            await self._request(client, protocol.login(user, next(self._numbers)), protocol.login_reply)
            return client

    async def _request(self, client: socket.socket, request: bytes, reply: bytes) -> None:
        await self._send(client, [request])
        received = b""
        while reply not in received:
            received += await self._receive(client)

    async def _send(
        self,
        client: socket.socket,
        packets: Iterable[bytes | memoryview],
        timeout_s: float | None = BLOCKED_TIMEOUT_S,
    ) -> None:
        for chunk in _to_chunks(packets):
            async with asyncio.timeout(timeout_s):
                await asyncio.get_running_loop().sock_sendall(client, chunk)
            self.sent_bytes += len(chunk)
            await asyncio.sleep(0)

    async def _receive(self, client: socket.socket) -> bytes:
        data = await asyncio.get_running_loop().sock_recv(client, WRITE_BYTES)
        if not data:
            raise ConnectionResetError
        if not self.refusal and (match := _REFUSAL.search(data[-KIB:])):
            self.refusal = match[0].decode()
        await asyncio.sleep(0)
        return data

    def _start_reading(self, client: socket.socket, reply: bytes = b"") -> asyncio.Event:
        """Discard the client's input. Return an event that is set when ``reply`` arrives or the input ends."""
        event = asyncio.Event()

        async def read() -> None:
            data = b""
            with suppress(OSError):
                while True:
                    data = data[-32:] + await self._receive(client)
                    if reply in data:
                        event.set()
            event.set()

        self._readers[client] = asyncio.create_task(read())
        return event

    def _close(self, client: socket.socket) -> None:
        if reader := self._readers.pop(client):
            reader.cancel()
            # The descriptor must not be reused while the event loop still watches it.
            reader.add_done_callback(lambda _: client.close())
        else:
            client.close()

    def close(self) -> None:
        for client in list(self._readers):
            self._close(client)


def _to_chunks(packets: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Join small packets and split large ones."""
    pending = bytearray()
    for packet in packets:
        if len(packet) < WRITE_BYTES:
            pending += packet
        if len(pending) >= WRITE_BYTES // 8 or len(packet) >= WRITE_BYTES:
            yield bytes(pending)
            pending.clear()
        if len(packet) >= WRITE_BYTES:
            yield from (
                memoryview(packet)[at : at + WRITE_BYTES] for at in range(0, len(packet), WRITE_BYTES)
            )
    yield bytes(pending)
