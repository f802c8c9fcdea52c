"""A minimal client for RabbitMQ's stream protocol that reports which offsets of a stream hold messages.

An AMQP 0-9-1 consumer silently skips both tracking entries and compressed sub-entry batches, so it cannot tell a
harmless jump in the offsets from missed messages. This protocol delivers whole chunks, whose headers can.
See ``deps/rabbitmq_stream/docs/PROTOCOL.adoc`` in RabbitMQ's source. The peer is not trusted: frame sizes and
waiting times are limited, and nothing that it sends is shown to users.
"""

from __future__ import annotations

import logging
import socket
import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, Literal, NamedTuple, NoReturn
from urllib.parse import urlsplit

from brokers.adapters.rabbitmq import responses
from brokers.domain.errors import ClusterUnavailable
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.system import clock
from brokers.system.network import safe_http
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 2.0
RESPONSE_TIMEOUT_S: Final = 10.0
RETRY_INTERVAL_S: Final = 60.0
"""Time for which an address that timed out is skipped, so that a firewall does not delay every page."""
MAX_FRAME_BYTES: Final = 256 << 20
MAX_CHUNKS_PER_REQUEST: Final = 64
STREAM_LISTENERS: Final = {"stream/ssl": "amqps", "stream": "amqp"}
"""The protocols of stream listeners, with the URL scheme that makes ``safe_http`` use TLS or not."""

_RESPONSE: Final = 0x8000
_OK: Final = 1
_EMPTY_MAP: Final = bytes(4)
_SUBSCRIPTION: Final = b"\0"
_CHUNK_HEADER: Final = struct.Struct(">xBH20xQ16x")
"""The type, the number of entries and the first offset of a chunk."""
_USER_CHUNK: Final = 0
_SUB_BATCH_HEADER: Final = struct.Struct(">BH4xI")
"""The flags, the number of messages and the size of a sub-entry batch."""
_IS_SUB_BATCH: Final = 0x80
_COMPRESSION: Final = 0x70

OffsetSpec = Literal["first", "last"] | int | Timestamp

_retry_at: dict[str, float] = {}


class _Command(IntEnum):
    SUBSCRIBE = 0x07
    DELIVER = 0x08
    UNSUBSCRIBE = 0x0C
    PEER_PROPERTIES = 0x11
    SASL_HANDSHAKE = 0x12
    SASL_AUTHENTICATE = 0x13
    TUNE = 0x14
    OPEN = 0x15
    CLOSE = 0x16


class MessageRange(NamedTuple):
    """The offsets ``first`` to ``end`` - 1, all of which hold messages."""

    first: int
    end: int
    is_compressed: bool


def stream_addresses(amqp_urls: Iterable[str], listeners: Iterable[responses.Listener]) -> list[str]:
    """Return the URLs of the stream ``listeners`` on the hosts of ``amqp_urls``.

    A host that is reached with TLS never receives the password in plain text.
    """
    ports = [
        (STREAM_LISTENERS[row.protocol], row.port)
        for row in listeners
        if row.protocol in STREAM_LISTENERS and row.port is not None
    ]
    urls = []
    for parts in map(urlsplit, amqp_urls):
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
        urls += [f"{scheme}://{host}:{port}" for scheme, port in ports if scheme in ("amqps", parts.scheme)]
    return list(dict.fromkeys(urls))


def open_index(urls: Iterable[str], user: str, password: str, vhost: str, stream: str) -> StreamIndex | None:
    """Connect to the first of ``urls`` whose node has a replica of ``stream``. Return None if there is none."""
    for url in urls:
        if clock.monotonic() < _retry_at.get(url, 0.0):
            continue
        try:
            target = safe_http.check_url(url, schemes=safe_http.AMQP_PORTS)
            return StreamIndex(safe_http.connect(target, CONNECT_TIMEOUT_S), user, password, vhost, stream)
        except (OSError, safe_http.AddressRefused, ClusterUnavailable) as error:
            logger.debug("cannot use the stream protocol at %s: %r", url, error)
            if isinstance(error, TimeoutError):
                _retry_at[url] = clock.monotonic() + RETRY_INTERVAL_S
    return None


class StreamIndex:
    """A stream protocol connection that reports which offsets of one stream hold messages.

    ``first`` to ``end`` - 1 are the stream's offsets when it was opened. All methods raise
    ``ClusterUnavailable``, after which the connection is closed.
    """

    def __init__(self, sock: socket.socket, user: str, password: str, vhost: str, stream: str) -> None:
        self._socket = sock
        self._stream = stream
        self._deadline = 0.0
        self._with_tracking = False
        """True if the current subscription also delivers tracking entries."""
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._call(_Command.PEER_PROPERTIES, struct.pack(">i", 1) + _string("product") + _string("mqconsole"))
        self._call(_Command.SASL_HANDSHAKE, b"")
        login = f"\0{user}\0{password}".encode()
        self._call(_Command.SASL_AUTHENTICATE, _string("PLAIN") + struct.pack(">i", len(login)) + login)
        command, tune = self._receive()
        if command != _Command.TUNE:
            self._fail("no tune frame")
        # Accept the frame size, and disable heartbeats: the connection is idle while messages are read.
        self._send(_Command.TUNE, bytes(tune[:4]) + bytes(4))
        self._call(_Command.OPEN, _string(vhost))
        oldest = self.ranges("first")
        self.first = oldest[0].first if oldest else 0
        # Under traffic the last chunk is often not committed yet, and RabbitMQ sends it only afterwards.
        self.end = self.ranges("last", must_exist=True)[-1].end if oldest else 0

    def close(self) -> None:
        try:
            if self._socket.fileno() >= 0:
                self._call(_Command.CLOSE, struct.pack(">H", _OK) + _string("bye"))
        except ClusterUnavailable as error:
            logger.debug("the stream protocol connection did not close cleanly: %s", error)
        self._socket.close()

    def first_from(self, start: OffsetSpec) -> int:
        """Return the offset of the first chunk with messages from ``start`` on, or ``end`` if there is none."""
        ranges = self.ranges(start)
        return min(ranges[0].first, self.end) if ranges else self.end

    def between(self, first: int, end: int) -> Iterator[MessageRange]:
        """Yield the ranges of messages within the offsets ``first`` to ``end`` - 1, in order."""
        chunks = 1
        while first < end:
            ranges = [item for item in self.ranges(first, chunks, must_exist=True) if item.end > first]
            if not ranges:
                self._fail(f"no chunk at offset {first}")
            for item in ranges:
                if item.first < end:
                    yield MessageRange(max(item.first, first), min(item.end, end), item.is_compressed)
            first = ranges[-1].end
            chunks = min(2 * chunks, MAX_CHUNKS_PER_REQUEST)

    def count_offsets(self) -> int:
        """Return the number of offsets from ``first`` to ``end``, and of the tracking entries around them."""
        oldest = self.ranges("first", with_tracking=True)
        end = self.end
        while newest := self.ranges(end, MAX_CHUNKS_PER_REQUEST, with_tracking=True):
            if newest[-1].end <= end or self.ranges(self.end):
                break  # Messages have arrived since the stream was opened.
            end = newest[-1].end
        return end - (oldest[0].first if oldest else self.first)

    def ranges(
        self, start: OffsetSpec, chunks: int = 1, *, must_exist: bool = False, with_tracking: bool = False
    ) -> list[MessageRange]:
        """Return the ranges of messages in up to ``chunks`` chunks, from the one that contains ``start``.

        Only chunks that are already committed are returned, but with ``must_exist`` the first one is awaited.
        """
        arguments = _string(self._stream) + _offset(start) + struct.pack(">H", chunks)
        self._with_tracking = with_tracking
        all_chunks = struct.pack(">i", 1) + _string("chunk_selector") + _string("all")
        properties = all_chunks if with_tracking else _EMPTY_MAP
        ranges = self._call(_Command.SUBSCRIBE, _SUBSCRIPTION + arguments + properties)
        while must_exist and not ranges:
            ranges = self._delivered(*self._receive())
        # RabbitMQ sends the available chunks before it handles the next command, so its response marks their end.
        return ranges + self._call(_Command.UNSUBSCRIBE, _SUBSCRIPTION)

    def _call(self, command: _Command, arguments: bytes) -> list[MessageRange]:
        """Send a stream protocol request, and return the offset ranges delivered before its response."""
        self._deadline = clock.monotonic() + RESPONSE_TIMEOUT_S
        self._send(command, bytes(4) + arguments)  # one request at a time needs no correlation ID
        ranges: list[MessageRange] = []
        while (frame := self._receive())[0] != command | _RESPONSE:
            ranges += self._delivered(*frame)
        if (code := int.from_bytes(frame[1][4:6])) != _OK:
            self._fail(f"response code {code} to {command.name}")
        return ranges

    def _delivered(self, command: int, payload: memoryview) -> list[MessageRange]:
        if command != _Command.DELIVER:
            return []
        try:
            return parse_chunk(payload[len(_SUBSCRIPTION) :], with_tracking=self._with_tracking)
        except struct.error, IndexError:
            self._fail("a malformed chunk")

    def _send(self, command: _Command, payload: bytes) -> None:
        try:
            self._socket.settimeout(RESPONSE_TIMEOUT_S)
            self._socket.sendall(struct.pack(">IHH", 4 + len(payload), command, 1) + payload)
        except OSError as error:
            self._fail(str(error))

    def _receive(self) -> tuple[int, memoryview]:
        size, command = struct.unpack(">IH2x", self._read(8))
        if not 4 <= size <= MAX_FRAME_BYTES:
            self._fail(f"a frame of {size:,} bytes")
        return command, memoryview(self._read(size - 4))

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        try:
            while len(data) < size:
                if (remaining := self._deadline - clock.monotonic()) <= 0:
                    self._fail("timed out")
                self._socket.settimeout(remaining)
                if not (chunk := self._socket.recv(min(size - len(data), 1 << 20))):
                    self._fail("closed by the peer")
                data += chunk
        except OSError as error:
            self._fail(str(error))
        return data

    def _fail(self, reason: str) -> NoReturn:
        self._socket.close()
        raise ClusterUnavailable(_("the stream protocol connection failed: %s") % reason)


def parse_chunk(chunk: memoryview, *, with_tracking: bool = False) -> list[MessageRange]:
    """Return the ranges of messages in a chunk. Raises ``struct.error`` or ``IndexError`` if it is truncated."""
    chunk_type, entries, offset = _CHUNK_HEADER.unpack_from(chunk)
    ranges: list[MessageRange] = []
    cursor = _CHUNK_HEADER.size
    for _entry in range(entries if chunk_type == _USER_CHUNK or with_tracking else 0):
        if chunk[cursor] & _IS_SUB_BATCH:
            flags, messages, size = _SUB_BATCH_HEADER.unpack_from(chunk, cursor)
            cursor += _SUB_BATCH_HEADER.size + size
        else:
            flags = 0
            messages = 1
            cursor += 4 + struct.unpack_from(">I", chunk, cursor)[0]
        is_compressed = bool(flags & _COMPRESSION)
        first = ranges.pop().first if ranges and ranges[-1].is_compressed == is_compressed else offset
        offset += messages
        ranges.append(MessageRange(first, offset, is_compressed))
    return ranges


def _string(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">h", len(encoded)) + encoded


def _offset(start: OffsetSpec) -> bytes:
    if isinstance(start, Timestamp):
        return struct.pack(">Hq", 5, 1000 * int(start))
    if isinstance(start, int):
        return struct.pack(">HQ", 4, start)
    return struct.pack(">H", 1 if start == "first" else 2)
