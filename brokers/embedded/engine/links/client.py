"""The AMQP 0-9-1 client of shovels and federation links."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final, NoReturn

from brokers.embedded.engine.core.accounting import Owner, ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import (
    FRAME_MIN_SIZE,
    MAX_MESSAGE_BYTES,
    MAX_SILENT_HEARTBEATS,
    PROTOCOL_HEADER,
)
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, method_frame
from brokers.embedded.engine.core.amqp.table import Table
from brokers.embedded.engine.core.links.frames import FRAME_MAX, MESSAGE_CHANNEL, FrameReader, Message
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.queue.arguments import EXACT_COUNT
from brokers.embedded.engine.node.pacing import Pacer
from brokers.text.client_data import redact_client_data

REPLY_TIMEOUT_S: Final = 30
CHUNK_BYTES: Final = 256 << 10
"""The size of one read or write."""
PAUSED_BYTES: Final = 3 * CHUNK_BYTES
"""The input that a stream reader buffers before it stops reading from its socket."""
CLIENT_BYTES: Final = 20_000
"""The memory of an idle connection."""
MEMORY_POLL_INTERVAL_S: Final = 0.05
MAX_UNSENT_BUFFERS: Final = 200_000
"""Maximum unsent buffers. More accumulate only if the remote broker causes replies and does not read them."""
_RPC_CHANNEL: Final = 2


_log = logging.getLogger(__name__)


class LinkError(Exception):
    """A connection of a link has failed. The text is shown to users."""


class PermanentLinkError(LinkError):
    """A link error that a reconnect would repeat at the same message, using up the source's delivery limit."""


def describe_error(error: Exception) -> str:
    """Return the text for a link's status. An unexpected error is logged with its traceback."""
    if isinstance(error, LinkError | AmqpError | OSError):
        return str(error) or "timed out"
    _log.error("internal error in a shovel or federation link", exc_info=error)
    return f"internal error ({type(error).__name__}); see the node's log"


class Client:
    """A connection with one channel for messages and one for ``call``. Always ``abort`` it in the end.

    Its coroutines raise ``LinkError`` once the connection has failed.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        uri: AmqpUri,
        owner: Owner | None = None,
        max_message_bytes: int = MAX_MESSAGE_BYTES,
    ) -> None:
        self._transport = writer.transport
        self._uri = uri
        self._pacer = Pacer()
        self._frames = FrameReader(max_message_bytes)
        self._owner = owner or ResourceAccount().create_owner("/", "link")
        self._owner.evict = self._abort_for_memory
        self._owner.resize(CLIENT_BYTES)
        self.is_awaiting_memory = False
        self.on_abort: Callable[[], None] = lambda: None
        self.uri = uri.redacted
        """The URI without credentials."""
        self.vhost = ""
        self.is_local = uri.is_local
        self.may_reconnect = True
        self.is_refused = False
        """True if the network works, but the broker has closed the connection or has left a request unanswered."""
        self.server_properties: Table = {}
        self.frame_max = FRAME_MIN_SIZE
        self.error = self.blocked_reason = ""
        self.on_message: Callable[[Message], None] = lambda message: None
        self.on_confirm: Callable[[m.BasicAck | m.BasicNack], None] = lambda method: None
        self.on_progress: Callable[[], None] = lambda: None
        """Called after a batch of input was handled, and after all output was written."""
        self.may_read = asyncio.Event()
        self.may_read.set()
        self.unsent: deque[bytes | memoryview] = deque()
        self._has_output = asyncio.Event()
        self._has_failed = asyncio.Event()
        self._replies: dict[int, asyncio.Future[m.Method | None]] = {}
        self._lock = asyncio.Lock()
        self._open_channels = {0}
        self._heartbeat_s = 0
        self._silent_s = self._reply_wait_s = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        # Only the tasks refer to the streams, so that ``abort`` frees their buffers.
        for work in (partial(self._read, reader), partial(self._write, writer), self._run_heartbeats):
            self.spawn(work)

    @property
    def is_mqconsole(self) -> bool:
        return str(self.server_properties.get("platform")).startswith("mqconsole")

    @property
    def can_publish(self) -> bool:
        return not (self.unsent or self.blocked_reason or self.error)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``work`` for as long as the connection lasts. If it raises an exception, the connection fails."""

        async def run() -> None:
            try:
                await work()
            except Exception as error:
                self.may_reconnect = not isinstance(error, PermanentLinkError)
                self.abort(describe_error(error))

        if not self.error:
            self._tasks.append(asyncio.create_task(run()))

    def abort(self, reason: str = "the connection was closed") -> None:
        self.error = self.error or reason
        self._transport.abort()
        self._owner.resize(0)
        self._frames = FrameReader()
        self.unsent.clear()
        on_abort, self.on_abort = self.on_abort, lambda: None
        on_abort()
        self._has_failed.set()
        while self._tasks:
            self._tasks.pop().cancel()
        for reply in self._replies.values():
            if not reply.done():
                reply.set_result(None)

    def _abort_for_memory(self) -> bool:
        self.evict(self._owner)
        return True

    def evict(self, owner: Owner) -> None:
        """Abort the connection, because ``owner`` is over its share of the memory."""
        self.abort(f"the link {owner.describe_excess()}")

    async def wait_for_failure(self) -> NoReturn:
        await self._has_failed.wait()
        raise LinkError(self.error)

    async def log_in(self, login: m.ConnectionStartOk, heartbeat_s: int) -> None:
        start = await self._send_and_await_reply(0, PROTOCOL_HEADER, m.ConnectionStart)
        self.server_properties = start.server_properties
        if login.mechanism.encode() not in start.mechanisms.split():
            raise LinkError(f"the broker does not offer the authentication mechanism {login.mechanism}")
        tune = await self.request(login, m.ConnectionTune, 0)
        self.frame_max = max(FRAME_MIN_SIZE, min(tune.frame_max or FRAME_MAX, FRAME_MAX))
        self._heartbeat_s = heartbeat_s
        self.send(m.ConnectionTuneOk(_RPC_CHANNEL, self.frame_max, heartbeat_s), 0)

    async def close(self) -> None:
        """Close with a handshake, after which the broker has processed all acknowledgements."""
        self.may_read.set()
        try:
            # RabbitMQ may discard a channel's pending input when the whole connection closes.
            await self.request(m.ChannelClose(), m.ChannelCloseOk)
            await self.request(m.ConnectionClose(), m.ConnectionCloseOk, 0)
        finally:
            self.abort()

    async def call(self, method: m.Method) -> m.Method:
        """Declare, bind or delete. Raise ``AmqpError`` if the broker refuses; the connection then stays usable."""
        return await self.request(method, m.Method, _RPC_CHANNEL)

    async def inspect_queue(self, name: str, *, is_exact: bool = False) -> m.QueueDeclareOk:
        """Return a queue's counts. Raise ``AmqpError`` like ``call``."""
        method = m.QueueDeclare(name, passive=True, arguments={EXACT_COUNT: True} if is_exact else {})
        return await self.request(method, m.QueueDeclareOk, _RPC_CHANNEL)

    async def request[Method: m.Method](
        self, method: m.Method, reply_type: type[Method], channel: int = MESSAGE_CHANNEL
    ) -> Method:
        """Send a synchronous method and return its reply. The channel is opened if necessary."""
        async with self._lock:
            if channel in self._replies:  # The previous caller was canceled before its reply.
                await asyncio.shield(self._replies[channel])
            if channel not in self._open_channels:
                self._open_channels.add(channel)
                await self._send_and_await_reply(
                    channel, method_frame(channel, m.ChannelOpen()), m.ChannelOpenOk
                )
            return await self._send_and_await_reply(channel, method_frame(channel, method), reply_type)

    async def _send_and_await_reply[Method: m.Method](
        self, channel: int, data: bytes, reply_type: type[Method]
    ) -> Method:
        if self.error:
            raise LinkError(self.error)
        self._replies[channel] = asyncio.Future()
        self._reply_wait_s = 0.0
        self.write([data])
        reply = await asyncio.shield(self._replies[channel])
        if isinstance(reply, m.ChannelClose):
            raise AmqpError(reply.reply_code, self._sanitize(reply.reply_text))
        if not isinstance(reply, reply_type):
            raise LinkError(self.error or f"the broker did not reply with {reply_type.name}")
        return reply

    def _sanitize(self, text: str) -> str:
        """Remove the link's credentials and the data of its messages from a text of the other broker."""
        return redact_client_data(self._uri.redact(text))

    def send(self, method: m.Method, channel: int = MESSAGE_CHANNEL) -> None:
        self.write([method_frame(channel, method)])

    def write(self, buffers: Iterable[bytes | memoryview]) -> None:
        self.unsent += buffers
        self._has_output.set()
        if len(self.unsent) > MAX_UNSENT_BUFFERS:
            self.abort("the broker does not read from the connection")

    async def _write(self, writer: asyncio.StreamWriter) -> None:
        while await self._has_output.wait():
            if writer.is_closing():
                return  # The reader reports the reason.
            writer.write(self._take_chunk())
            await writer.drain()
            await asyncio.sleep(0)
            if not self.unsent:
                self._has_output.clear()
                self.on_progress()

    def _take_chunk(self) -> bytes:
        parts = []
        size = 0
        while self.unsent and size < CHUNK_BYTES:
            parts.append(part := self.unsent.popleft())
            size += len(part)
        return b"".join(parts)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        # The loop has no variables, which would keep the last message in memory while the link is idle.
        while await self.may_read.wait() and await self._handle_input(await reader.read(CHUNK_BYTES)):
            self.on_progress()
            await self._reserve_memory()
        raise LinkError("the broker closed the connection")

    async def _handle_input(self, data: bytes) -> bool:
        """Handle the result of one read. Return False at the end of the stream."""
        self._silent_s = 0.0
        await self._pacer.pace()
        for channel, item in self._frames.feed(data):
            if isinstance(item, Message):
                self._reply_wait_s = 0.0  # On a slow network, a reply waits behind the deliveries.
                self.on_message(item)
            else:
                self._on_method(channel, item)
            await self._pacer.pace()
        if self._frames.has_partial_message:
            self._reply_wait_s = 0.0  # A single message can take longer than the timeout.
        return bool(data)

    async def _reserve_memory(self) -> None:
        """Charge the message that is being received. A large one waits until it fits."""
        size = self._frames.pending_bytes
        is_new = CLIENT_BYTES + size > self._owner.size
        while is_new and size > CHUNK_BYTES and not self.error and not self._owner.reserve_message(size):
            self._silent_s = self._reply_wait_s = 0.0
            self.is_awaiting_memory = True
            self._owner.resize_and_evict(CLIENT_BYTES + PAUSED_BYTES)
            await asyncio.sleep(MEMORY_POLL_INTERVAL_S)
        self.is_awaiting_memory = False
        if not self.error:
            self._owner.resize_and_evict(
                CLIENT_BYTES + size + (0 if self.may_read.is_set() else PAUSED_BYTES)
            )

    def _on_method(self, channel: int, method: m.Method) -> None:
        match method:
            case m.BasicAck() | m.BasicNack() if channel == MESSAGE_CHANNEL:
                self.on_confirm(method)
            case m.ConnectionBlocked():
                self.blocked_reason = f"the destination blocks publishers: {self._sanitize(method.reason)}"
            case m.ConnectionUnblocked():
                self.blocked_reason = ""
            case m.BasicCancel():
                raise LinkError(
                    "the broker canceled the consumer, because its queue is deleted or unavailable"
                )
            case m.ConnectionClose() | m.ChannelClose() if channel != _RPC_CHANNEL:
                self.is_refused = True
                raise LinkError(self._sanitize(method.reply_text) or f"closed with code {method.reply_code}")
            case _ if channel in self._replies:
                if isinstance(method, m.ChannelClose):
                    self._open_channels.discard(channel)
                    self.send(m.ChannelCloseOk(), channel)
                self._replies.pop(channel).set_result(method)
            case _:
                raise LinkError(f"unexpected {method.name} on channel {channel}")

    async def _run_heartbeats(self) -> None:
        """Send heartbeats and detect silence. Time is counted in steps, so a stall of this node is left out."""
        step_s = 0.5
        idle_s = 0.0
        while True:
            await asyncio.sleep(step_s)
            idle_s += step_s
            if 0 < self._heartbeat_s <= 2 * idle_s and not self.unsent:
                self.write([HEARTBEAT])
                idle_s = 0.0
            if self.may_read.is_set():
                self._silent_s += step_s
                self._reply_wait_s += 0 if self.blocked_reason else step_s
            if 0 < MAX_SILENT_HEARTBEATS * self._heartbeat_s < self._silent_s:
                raise LinkError(f"missed heartbeats from the broker, timeout: {self._heartbeat_s} s")
            if self._replies and self._reply_wait_s > REPLY_TIMEOUT_S:
                self.is_refused = self._silent_s < REPLY_TIMEOUT_S
                raise LinkError(f"the broker did not reply within {REPLY_TIMEOUT_S} s")
