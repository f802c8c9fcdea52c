"""A minimal AMQP 0-9-1 client for simulated workloads."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Mapping
from typing import Any, Self, cast

from brokers.embedded.engine.core.amqp import methods
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.table import encode_table
from tests.bench.rawclient import (
    TUNE_OK,
    body_frames,
    frame,
    method,
    publish,
    publish_head,
    short,
    split,
)

HEADER = 2
BODY = 3
START_OK = methods.ConnectionStartOk(
    {"capabilities": {"consumer_cancel_notify": True}}, response=b"\0guest\0guest"
)

Arguments = dict[str, int | str | bool]
Headers = Mapping[str, object]


class ConnectionClosed(Exception):
    """The connection or the channel was closed."""


class Client(asyncio.Protocol):
    """A connection with one channel."""

    start_ok = START_OK

    def __init__(self) -> None:
        self.is_closed = False
        self.is_reset = False
        """True if the connection ended without a close method, as it does when the node fails."""
        self.close_reason = ""
        self.on_confirm: Callable[[int, bool, bool], None] = lambda tag, multiple, taken: None
        self.on_message: Callable[[int, bool, bytes], None] = lambda tag, redelivered, body: None
        self._transport: asyncio.Transport
        self._buffer = b""
        self._waiting: list[tuple[tuple[tuple[int, int], ...], asyncio.Future[tuple[int, bytes]]]] = []
        self._pending_delivery: tuple[int, bool] | None = None
        self._content_header = b""
        self._body = b""
        self._size = 0
        self._get_future: asyncio.Future[tuple[int, bool, bytes] | None] | None = None

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to the node at ``port`` and open a channel. Raise ``ConnectionClosed`` on failure."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(20):
                _, client = await loop.create_connection(cls, "127.0.0.1", port)
                await client._open()
        except (OSError, TimeoutError) as error:
            raise ConnectionClosed(str(error)) from error
        return client

    async def _open(self) -> None:
        self._write(b"AMQP\x00\x00\x09\x01")
        await self._expect((10, 10))
        self._write(method_frame(0, self.start_ok))
        await self._expect((10, 30))
        self._write(TUNE_OK)
        self._write(method(10, 40, short("/") + short("") + b"\x00", 0))
        await self._expect((10, 41))
        await self.call(20, 10, short(""), (20, 11))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_reset = not self.is_closed
        self._mark_closed(str(exc))

    def _mark_closed(self, close_reason: str) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self.close_reason = close_reason
        for _, future in self._waiting:
            if not future.done():
                future.set_exception(ConnectionClosed(close_reason))
                future.exception()
        self._waiting.clear()

    def close(self, reason: str = "closed") -> None:
        """Close the socket without a close handshake, like a client that crashes."""
        self._transport.close()
        self._mark_closed(reason)

    def set_reading(self, is_reading: bool) -> None:
        (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    def check_open(self) -> None:
        if self.is_closed:
            raise ConnectionClosed(self.close_reason)

    def _write(self, data: bytes) -> None:
        self.check_open()
        self._transport.write(data)

    async def _expect(self, *replies: tuple[int, int]) -> tuple[int, bytes]:
        self.check_open()
        future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        self._waiting.append((replies, future))
        async with asyncio.timeout(120):
            return await future

    async def call(self, class_id: int, method_id: int, arguments: bytes, *replies: tuple[int, int]) -> bytes:
        """Send a method and return the arguments of one of ``replies``, or raise ``ConnectionClosed``."""
        self._write(method(class_id, method_id, arguments))
        return (await self._expect(*replies))[1]

    async def request(self, request: methods.Method) -> None:
        """Send a method and wait for its reply, which must have the next method ID."""
        payload = methods.encode(request)
        class_id, method_id = struct.unpack_from(">HH", payload)
        self._write(frame(1, 1, payload))
        await self._expect((class_id, method_id + 1))

    async def declare(self, queue: str, arguments: Arguments) -> int:
        """Declare a durable queue and return its number of ready messages."""
        reply = await self.call(
            50, 10, b"\x00\x00" + short(queue) + b"\x02" + encode_table(arguments), (50, 11)
        )
        return int(struct.unpack_from(">I", reply, 1 + reply[0])[0])

    async def confirm(self) -> None:
        """confirm.select"""
        await self.call(85, 10, b"\x00", (85, 11))

    async def consume(self, queue: str, prefetch: int, arguments: Arguments | None = None) -> None:
        """basic.qos and basic.consume."""
        await self.call(60, 10, struct.pack(">IHB", 0, prefetch, 0), (60, 11))
        await self.request(methods.BasicConsume(queue, "c", arguments={**(arguments or {})}))

    async def cancel(self) -> None:
        """basic.cancel"""
        await self.call(60, 30, short("c") + b"\x00", (60, 31))

    def publish(self, queue: str, body: bytes, priority: int = 0) -> None:
        """basic.publish to the default exchange, persistent."""
        self._write(publish(queue, struct.pack(">HBB", 0x1800, 2, priority), body))

    def publish_to(self, exchange: str, key: str, body: bytes, headers: Headers, priority: int) -> None:
        """basic.publish to any exchange, persistent. The header ``expiration`` also sets that property."""
        ttl_ms = headers.get("expiration")
        flags, expiration = (b"\x38\x00", b"") if ttl_ms is None else (b"\x39\x00", short(str(ttl_ms)))
        properties = flags + encode_table(headers) + bytes((2, priority)) + expiration
        self._write(publish_head(exchange, key, properties, len(body)) + body_frames(body))

    def publish_json(self, exchange: str, body: bytes) -> None:
        """basic.publish with only a content type."""
        properties = b"\x80\x00" + short("application/json")
        self._write(publish_head(exchange, "", properties, len(body)) + body_frames(body))

    def read_headers(self) -> Headers:
        """Return the headers of the latest delivery."""
        return (decode_properties(self._content_header).headers or {}) if self._content_header else {}

    async def get(self, queue: str) -> tuple[int, bool, bytes] | None:
        """basic.get: (tag, redelivered, body), None when the queue is empty."""
        future = self._get_future = asyncio.get_running_loop().create_future()
        self._write(method(60, 70, b"\x00\x00" + short(queue) + b"\x00"))
        number, _ = await self._expect((60, 71), (60, 72))
        return await future if number == 71 else None

    def ack(self, tag: int, multiple: bool = False) -> None:
        """basic.ack"""
        self._write(method(60, 80, struct.pack(">QB", tag, multiple)))

    def reject(self, tag: int, requeue: bool) -> None:
        """basic.reject"""
        self._write(method(60, 90, struct.pack(">QB", tag, requeue)))

    # Incoming frames.

    def data_received(self, data: bytes) -> None:
        frames, self._buffer = split(self._buffer + data)
        for kind, payload in frames:
            self._frame(kind, payload)

    def _frame(self, kind: int, payload: bytes) -> None:
        if kind == 1:
            self._method(struct.unpack_from(">HH", payload), payload[4:])
        elif kind == HEADER:
            self._content_header = payload
            self._size = struct.unpack_from(">HHQ", payload)[2]
            self._body = b""
            self._complete()
        elif kind == BODY:
            self._body += payload
            self._complete()

    def _complete(self) -> None:
        if len(self._body) < self._size or self._pending_delivery is None:
            return
        (tag, redelivered), self._pending_delivery = self._pending_delivery, None
        if self._get_future is not None:
            future, self._get_future = self._get_future, None
            future.set_result((tag, redelivered, self._body))
        else:
            self.on_message(tag, redelivered, self._body)

    def _method(self, name: Any, arguments: bytes) -> None:
        if name == (60, 60):
            self._pending_delivery = struct.unpack_from(">Q?", arguments, 1 + arguments[0])
            return
        if name in ((60, 80), (60, 120)):
            tag, bits = struct.unpack_from(">QB", arguments)
            self.on_confirm(tag, bool(bits & 1), name == (60, 80))
            return
        if name == (60, 71):
            self._pending_delivery = struct.unpack_from(">Q?", arguments)
        if name in ((10, 50), (20, 40), (60, 30)):  # closed, or its queue was deleted
            code, size = struct.unpack_from(">HB", arguments) if name != (60, 30) else (0, 0)
            self._mark_closed(f"{code} {arguments[3 : 3 + size].decode()}")
            self._transport.close()
            return
        self._on_reply(name, arguments)

    def _on_reply(self, name: tuple[int, int], arguments: bytes) -> None:
        for position, (replies, future) in enumerate(self._waiting):
            if name in replies:
                del self._waiting[position]
                if not future.done():
                    future.set_result((name[1], arguments))
                return
