"""AMQP connections without a socket, through which the management HTTP API publishes and fetches messages.

They drive the same ``Connection`` as a client's socket does. Permissions, limits, validation, alarms, tracing and
counters therefore apply without a second implementation. RabbitMQ calls these *direct* connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.constants import FRAME_OVERHEAD, ConnectionSettings
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import body_size

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.accounts import Account
    from brokers.embedded.engine.node.listeners.broker import NodeBroker
    from brokers.embedded.engine.node.scheduler import Scheduler

_CHANNEL: Final = 1

_log = logging.getLogger(__name__)


class Content(NamedTuple):
    """The payload of a message's content header frame, and its body."""

    header: bytes
    body: bytes


class DirectConnection:
    """The client side of a connection with one channel. Call ``open`` first, and always ``close``.

    The coroutines raise the ``AmqpError`` with which the broker closes the channel or the connection. They have no
    timeout.
    """

    def __init__(
        self, broker: NodeBroker, scheduler: Scheduler, settings: ConnectionSettings, peer: str
    ) -> None:
        self._broker = broker
        self._scheduler = scheduler
        self._payloads: deque[memoryview] = deque()
        """The payloads of the frames that were received but not yet read."""
        self._has_output = asyncio.Event()
        self._connection = connection = Connection(
            broker, settings, peer=peer, loopback=False, tls=False, now=scheduler.running_time()
        )
        connection.set_client_properties({"capabilities": {"connection.blocked": True}})
        connection.is_direct = True
        connection.wake = self._has_output.set
        connection.report_error = _log_internal_error

    @property
    def is_blocked(self) -> bool:
        """True if a publish is held back before routing. Closing the connection then discards the message."""
        return self._connection.is_blocked

    async def open(self, user: Account | str, vhost: str) -> None:
        """Open ``vhost`` and the channel as ``user``, whom the caller has authenticated."""
        self._broker.register_direct(self._connection, user)
        self._write(method_frame(0, m.ConnectionOpen(vhost)))
        await self.receive()
        await self.call(m.ChannelOpen())

    def close(self) -> None:
        """Close the connection, which requeues its unacked messages."""
        self._connection.end("the management API request has ended")
        self._connection.release_memory()
        self._scheduler.wake()

    def send(self, method: m.Method) -> None:
        self._write(method_frame(_CHANNEL, method))

    def publish(self, method: m.BasicPublish, content: Content) -> None:
        frames = content_frames(_CHANNEL, m.encode(method), *content, self._connection.frame_max)
        self._write(b"".join(frames))

    async def call(self, method: m.Method) -> m.Method:
        """Send a synchronous method and return its reply."""
        self.send(method)
        return await self.receive()

    async def receive(self) -> m.Method:
        """Return the next method. If it carries a message, call ``receive_content`` next."""
        method = m.decode_method(bytes(await self._next_payload()))
        if isinstance(method, m.ChannelClose | m.ConnectionClose):
            raise AmqpError(method.reply_code, method.reply_text)
        return method

    async def receive_content(self, max_body_bytes: int) -> Content:
        """Return the message of the last method, with its body truncated to ``max_body_bytes``."""
        header = bytes(await self._next_payload())
        parts = []
        received_bytes = 0
        while received_bytes < body_size(header):
            payload = await self._next_payload()
            parts.append(payload[: max(0, max_body_bytes - received_bytes)])
            received_bytes += len(payload)
        return Content(header, b"".join(parts))

    def _write(self, data: bytes) -> None:
        self._connection.call_isolated(self._connection.receive, data, self._scheduler.running_time())
        self._scheduler.wake()

    async def _next_payload(self) -> memoryview:
        while not self._payloads:
            self._has_output.clear()
            if output := self._connection.take_output():
                self._split_frames(memoryview(b"".join(output)))
            elif self._connection.is_closed:
                raise errors.connection_forced(self._connection.reason)
            else:
                await self._has_output.wait()
        return self._payloads.popleft()

    def _split_frames(self, output: memoryview) -> None:
        # A connection only ever outputs whole frames.
        while output:
            _, _, size = FRAME.unpack_from(output)
            self._payloads.append(output[FRAME.size : FRAME.size + size])
            output = output[size + FRAME_OVERHEAD :]


def _log_internal_error(error: Exception) -> None:
    _log.error("a direct connection of the management API closed after an internal error", exc_info=error)
