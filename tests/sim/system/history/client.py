"""An AMQP client that records every request and its outcome in the history."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Collection
from typing import cast

from brokers.embedded.engine.core.amqp import methods as m
from tests.bench.rawclient import TUNE_OK, frame, split
from tests.sim.system.clients import START_OK
from tests.sim.system.history.records import Action, Connection, Delivery, Flag, History, Operation, Outcome
from tests.sim.system.network import Endpoint

METHOD_FRAME = 1
HEADER_FRAME = 2
BODY_FRAME = 3
CONNECTION_FORCED = 320
CONNECT_TIMEOUT_S = 3.0
PERSISTENT = struct.pack(">HB", 0x1000, 2)
MESSAGE_ID = struct.Struct(">Q")
UNKNOWN_OUTCOME_PHRASES = ("outcome is unknown", "partial tx completion")
"""An error without one of these phrases guarantees that the request has no effect. The second one is RabbitMQ's.
"""


class Disconnected(Exception):
    """The connection or its channel has ended. The history has the reason."""


class RecordingClient(asyncio.Protocol):
    """A connection with one channel and at most one synchronous request in flight."""

    def __init__(self, history: History, node: str, request_timeout_s: float) -> None:
        self._history = history
        self._request_timeout_s = request_timeout_s
        self._loop = asyncio.get_running_loop()
        self._transport: Endpoint
        self._buffer = b""
        self._reply: asyncio.Future[m.Method | None] | None = None
        self._request: Operation | None = None
        self._consumer: Operation | None = None
        self._content: m.Method | None = None
        self._unconfirmed: dict[int, Operation] = {}
        self._publish_count = 0
        self._is_transactional = False
        self._uncommitted: list[Operation] = []
        self._committing: list[Operation] = []
        self._last_get: tuple[int, Delivery] | None = None
        self.connection = Connection(-1, node, self._loop.time())
        self.closed = asyncio.Event()

    async def open(self, port: int) -> None:
        """Connect, authenticate and open the channel. Raise ``Disconnected`` on failure."""
        try:
            await self._loop.create_connection(lambda: self, "127.0.0.1", port)
        except ConnectionRefusedError as error:
            raise Disconnected(str(error)) from error
        await self._exchange(b"AMQP\x00\x00\x09\x01", CONNECT_TIMEOUT_S)
        await self._exchange(frame(METHOD_FRAME, 0, m.encode(START_OK)), CONNECT_TIMEOUT_S)
        await self._exchange(
            TUNE_OK + frame(METHOD_FRAME, 0, m.encode(m.ConnectionOpen())), CONNECT_TIMEOUT_S
        )
        self.connection.id = len(self._history.connections)
        self.connection.opened = self._loop.time()
        self._history.connections.append(self.connection)
        await self.call(m.ChannelOpen())

    def close(self, reason: str = "closed by the client") -> None:
        """Close the socket without a handshake, like a client that crashes."""
        if not self.closed.is_set():
            self._close_windows(self._end(reason))

    def _close_windows(self, operations: list[Operation]) -> None:
        # A paused node learns only later that the client is gone. Until then, its requests are still valid.
        if operations and self._transport.other.open:
            self._loop.call_later(0.02, self._close_windows, operations)
            return
        for operation in operations:
            operation.end = self._loop.time()

    def _end(self, reason: str) -> list[Operation]:
        """End the connection and return the operations that were in flight."""
        self.closed.set()
        self.connection.closed = self._loop.time()
        self.connection.reason = reason
        self._transport.close()
        self._finish(self._uncommitted, Outcome.FAIL, "never committed")
        in_flight = [*self._unconfirmed.values(), *self._committing]
        if self._request is not None:
            in_flight.append(self._request)
        for operation in in_flight:
            operation.reply = reason
        self._resolve(None)
        return in_flight

    def _finish(self, operations: Collection[Operation], outcome: Outcome, reply: str = "") -> None:
        for operation in operations:
            operation.end = self._loop.time()
            operation.outcome = outcome
            operation.reply = reply

    # Requests

    async def _exchange(self, data: bytes, timeout_s: float) -> m.Method:
        self._write(data)
        self._reply = self._loop.create_future()
        timer = self._loop.call_later(timeout_s, self.close, "client timeout")
        reply = await self._reply
        timer.cancel()
        if reply is None:
            raise Disconnected(self.connection.reason)
        return reply

    def _resolve(self, reply: m.Method | None) -> None:
        if self._reply is not None and not self._reply.done():
            self._reply.set_result(reply)

    def _write(self, data: bytes) -> None:
        self.ensure_open()
        self._transport.write(data)

    def ensure_open(self) -> None:
        if self.closed.is_set():
            raise Disconnected(self.connection.reason)

    def _record(self, action: Action, method: m.Method, flags: Collection[Flag]) -> Operation:
        self.ensure_open()
        operation = Operation(
            len(self._history.operations),
            action,
            self.connection,
            self._loop.time(),
            queue=getattr(method, "queue", ""),
            exchange=getattr(method, "exchange", ""),
            key=getattr(method, "routing_key", ""),
            flags=set(flags),
        )
        self._history.operations.append(operation)
        return operation

    async def call(self, method: m.Method) -> m.Method:
        """Send a method that is not part of the history. Raise ``Disconnected`` unless it succeeds."""
        self._is_transactional |= isinstance(method, m.TxSelect)
        return await self._exchange(frame(METHOD_FRAME, 1, m.encode(method)), self._request_timeout_s)

    async def request(self, action: Action, method: m.Method, *flags: Flag) -> m.Method:
        """Send and record a method. Raise ``Disconnected`` unless it succeeds."""
        self._request = self._record(action, method, flags)
        if action is Action.CONSUME:
            self._consumer = self._request
        elif action is Action.COMMIT:
            self._committing, self._uncommitted = self._uncommitted, []
        elif action is Action.ROLLBACK:
            self._finish(self._uncommitted, Outcome.FAIL, "rolled back")
            self._uncommitted = []
        return await self.call(method)

    def publish(self, exchange: str, key: str, *, mandatory: bool = False, padding_bytes: int = 0) -> None:
        """Publish without waiting. The channel must be in confirm mode or transactional."""
        method = m.BasicPublish(exchange=exchange, routing_key=key, mandatory=mandatory)
        operation = self._record(Action.PUBLISH, method, [Flag.MANDATORY] if mandatory else [])
        if self._is_transactional:
            operation.flags.add(Flag.TRANSACTIONAL)
            self._uncommitted.append(operation)
        else:
            self._publish_count += 1
            self._unconfirmed[self._publish_count] = operation
        body = MESSAGE_ID.pack(operation.id) + bytes(padding_bytes)
        header = struct.pack(">HHQ", 60, 0, len(body)) + PERSISTENT
        self._write(
            frame(METHOD_FRAME, 1, m.encode(method))
            + frame(HEADER_FRAME, 1, header)
            + frame(BODY_FRAME, 1, body)
        )

    @property
    def oldest_unconfirmed(self) -> Operation | None:
        return next(iter(self._unconfirmed.values()), None)

    def ack_last_get(self, *, will_roll_back: bool = False) -> None:
        """Acknowledge the message of the last basic.get, if there was one."""
        if self._last_get is not None:
            (tag, delivery), self._last_get = self._last_get, None
            self._write(frame(METHOD_FRAME, 1, m.encode(m.BasicAck(delivery_tag=tag))))
            delivery.is_acked = not will_roll_back

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(Endpoint, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.closed.is_set():
            self.connection.is_closed_by_broker = True
            self._finish(self._end(f"connection lost: {exc}"), Outcome.UNKNOWN, "connection lost")

    def data_received(self, data: bytes) -> None:
        frames, self._buffer = split(self._buffer + data)
        for frame_type, payload in frames:
            if self.closed.is_set():
                return
            if frame_type == METHOD_FRAME:
                self._on_method(m.decode_method(payload))
            elif frame_type == BODY_FRAME:  # every body fits in one frame
                self._on_message(MESSAGE_ID.unpack_from(payload)[0])

    def _on_method(self, method: m.Method) -> None:
        match method:
            case m.BasicDeliver() | m.BasicGetOk() | m.BasicReturn():
                self._content = method
            case m.BasicAck() | m.BasicNack():
                last = method.delivery_tag
                tags = [tag for tag in self._unconfirmed if tag <= last] if method.multiple else [last]
                publishes = [self._unconfirmed.pop(tag) for tag in tags]
                if isinstance(method, m.BasicAck):
                    self._finish(publishes, Outcome.OK)
                else:
                    self._finish(publishes, Outcome.UNKNOWN, "basic.nack")
            case m.ConnectionClose() | m.ChannelClose():
                self._on_error(method)
            case m.BasicCancel():
                assert self._consumer is not None, "basic.cancel without a consumer"
                self._consumer.cancelled = self._loop.time()
                self._consumer.flags.add(Flag.CANCELLED)
                self.close("closed by the client after basic.cancel")
            case m.ConnectionBlocked() | m.ConnectionUnblocked():
                pass
            case _:
                self._on_reply(method)

    def _on_reply(self, method: m.Method) -> None:
        if self._request is not None:
            count = getattr(method, "message_count", None)
            self._finish(
                [self._request, *self._committing], Outcome.OK, "" if count is None else f"({count})"
            )
            self._request = None
            self._committing = []
        self._resolve(method)

    def _on_error(self, error: m.ConnectionClose | m.ChannelClose) -> None:
        reason = f"{error.reply_code} {error.reply_text}"
        is_refusal = error.reply_code != CONNECTION_FORCED and not any(
            phrase in reason for phrase in UNKNOWN_OUTCOME_PHRASES
        )
        if self._request is not None:
            outcome = Outcome.FAIL if is_refusal else Outcome.UNKNOWN
            self._finish([self._request, *self._committing], outcome, reason)
            self._request = None
            self._committing = []
        self.connection.is_closed_by_broker = error.reply_code == CONNECTION_FORCED
        self._finish(self._end(reason), Outcome.UNKNOWN, reason)

    def _on_message(self, message: int) -> None:
        method = self._content
        if isinstance(method, m.BasicReturn):
            self._history.operations[message].flags.add(Flag.RETURNED)
            return
        assert isinstance(method, m.BasicDeliver | m.BasicGetOk), "a body frame without a method"
        request = self._consumer if isinstance(method, m.BasicDeliver) else self._request
        assert request is not None, "a delivery that the client did not ask for"
        delivery = Delivery(self._loop.time(), message, request, method.redelivered)
        self._history.deliveries.append(delivery)
        if isinstance(method, m.BasicDeliver):
            self._write(frame(METHOD_FRAME, 1, m.encode(m.BasicAck(delivery_tag=method.delivery_tag))))
            delivery.is_acked = True
        else:
            self._last_get = method.delivery_tag, delivery
            self._on_reply(method)
