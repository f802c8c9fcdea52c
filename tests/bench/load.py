"""The load generator: publishers and consumers on one thread and one epoll instance.

It shares the machine's cores with the brokers, so it sends prebuilt frames and reads little more than the frame
headers. The first eight bytes of each body are the time at which the message was due. That gives the delivery
latency, and a checksum for lost or duplicated messages.
"""

from __future__ import annotations

import select
import struct
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from socket import socket
from typing import Final

from tests.bench import rawclient
from tests.bench.rawclient import method

NS_PER_S: Final = 1_000_000_000
PERSISTENT: Final = b"\x10\x00\x02"
"""The encoded properties of a persistent message."""
MIN_SHARED_BODY_BYTES: Final = 16 * 1024
"""A body of at least this size is passed to ``sendmsg`` by reference, because copying it would cost more."""
MAX_SEND_CHUNKS: Final = 128

_METHOD_FRAME = 1
_BODY_FRAME = 3
_BASIC_DELIVER = 0x003C003C
_BASIC_ACK = 0x003C0050
_BASIC_NACK = 0x003C0078
_FRAME_START: Final = struct.Struct(">BxxI")
_METHOD_ID: Final = struct.Struct(">I")
_STAMP: Final = struct.Struct(">Q")
_CONFIRM: Final = struct.Struct(">BxxIIQBx")
_ACK_HEAD: Final = method(60, 80, bytes(9))[:11]
_ACK: Final = struct.Struct(f">{len(_ACK_HEAD)}sQBB")
_BODY_START_BYTES: Final = _FRAME_START.size + _STAMP.size
_READ_BUFFER: Final = memoryview(bytearray(1 << 20))


class MeasurementError(Exception):
    """A broker lost or rejected messages, closed a connection or exceeded a time limit."""


class Connection:
    """A non-blocking socket on which the AMQP handshake is complete."""

    def __init__(self, loop: Loop, connected: socket) -> None:
        self._loop = loop
        self._socket = connected
        self._unparsed = b""
        self._unsent: deque[bytes | memoryview] = deque()
        connected.setblocking(False)
        loop.connections[connected.fileno()] = self
        loop.epoll.register(connected, select.EPOLLIN)

    def read(self) -> None:
        raise NotImplementedError

    def _receive(self) -> memoryview:
        """Return the unparsed bytes and those of one read. The next read of any connection overwrites them."""
        kept = len(self._unparsed)
        _READ_BUFFER[:kept] = self._unparsed
        received = self._socket.recv_into(_READ_BUFFER[kept:])
        if not received:
            raise MeasurementError("the broker closed a connection")
        return _READ_BUFFER[: kept + received]

    def _send(self, data: bytes) -> None:
        if not self._unsent:
            try:
                sent = self._socket.send(data)
            except BlockingIOError:
                sent = 0
            if sent == len(data):
                return
            data = data[sent:]
        self._send_later([data])

    def _send_later(self, chunks: Iterable[bytes]) -> None:
        if not self._unsent:
            self._loop.epoll.modify(self._socket, select.EPOLLIN | select.EPOLLOUT)
        self._unsent += chunks

    def flush(self) -> None:
        """Send as many of the unsent bytes as the socket accepts."""
        unsent = self._unsent
        with suppress(BlockingIOError):  # epoll reports the socket again when it has room.
            sent = self._socket.sendmsg(islice(unsent, MAX_SEND_CHUNKS))
            while unsent and sent >= len(unsent[0]):
                sent -= len(unsent.popleft())
            if sent:
                unsent[0] = memoryview(unsent[0])[sent:]
        if not unsent:
            self._loop.epoll.modify(self._socket, select.EPOLLIN)


def _unexpected_method(payload: memoryview) -> MeasurementError:
    if _METHOD_ID.unpack_from(payload)[0] == _BASIC_NACK:
        return MeasurementError("the broker rejected a message with basic.nack")
    class_id, method_id = struct.unpack_from(">HH", payload)
    return MeasurementError(f"the broker sent method {class_id}.{method_id}: {bytes(payload[4:120])!r}")


class Publisher(Connection):
    """Publishes bodies of ``size`` bytes to each (exchange, routing key, encoded properties) in turn."""

    def __init__(
        self, loop: Loop, connected: socket, targets: Sequence[tuple[str, str, bytes]], size: int
    ) -> None:
        super().__init__(loop, connected)
        self.window = 0
        """The number of unconfirmed messages to maintain. With 0, only ``publish`` sends messages."""
        self.due_ns: list[int] = []
        """The time at which each message was due, by delivery tag minus one."""
        self._confirmed_through = 0
        self._confirmed_early: set[int] = set()
        body = rawclient.body_frames(b"x" * size)
        self._tail = body[_BODY_START_BYTES:]
        heads = {
            target: rawclient.publish_head(*target, size) + body[: _FRAME_START.size]
            for target in set(targets)
        }
        self._heads = cycle([heads[target] for target in targets])

    def publish(self, count: int, due_ns: int) -> None:
        self.due_ns += [due_ns] * count
        self._loop.published += count
        self._loop.published_checksum += due_ns * count
        stamp = _STAMP.pack(due_ns)
        heads = islice(self._heads, count)
        if len(self._tail) < MIN_SHARED_BODY_BYTES:
            rest = stamp + self._tail
            self._send(rest.join(heads) + rest)
        else:
            self._send_later(chunk for head in heads for chunk in (head + stamp, self._tail))
            self.flush()

    def publish_encoded(self, messages: Sequence[bytes]) -> None:
        """Send complete messages, which the checksum does not cover."""
        self.due_ns += [0] * len(messages)
        self._loop.published += len(messages)
        self._send(b"".join(messages))

    def fill_window(self, now_ns: int) -> None:
        free = self.window - len(self.due_ns) + self._confirmed_through + len(self._confirmed_early)
        if free > self.window // 10:
            self.publish(free, now_ns)

    def read(self) -> None:
        data = self._receive()
        offset = 0
        now_ns = time.perf_counter_ns()
        # A publisher expects only confirms, and every method that reports an error is at least as long.
        while len(data) - offset >= _CONFIRM.size:
            _, size, method_id, tag, is_multiple = _CONFIRM.unpack_from(data, offset)
            if method_id != _BASIC_ACK:
                raise _unexpected_method(data[offset + 7 : offset + 7 + size])
            self._confirm(tag, is_multiple, now_ns)
            offset += _CONFIRM.size
        self._unparsed = bytes(data[offset:])
        self.fill_window(now_ns)

    def _confirm(self, tag: int, is_multiple: bool, now_ns: int) -> None:
        first = self._confirmed_through + 1
        early = self._confirmed_early
        if not early and (is_multiple or tag == first):
            due_ns = self.due_ns[first - 1 : tag]
            self._confirmed_through += len(due_ns)
        else:  # Messages for different queues may be confirmed out of order.
            tags = set(range(first if is_multiple else max(tag, first), tag + 1)) - early
            due_ns = [self.due_ns[each - 1] for each in tags]
            early |= tags
            while self._confirmed_through + 1 in early:
                self._confirmed_through += 1
                early.remove(self._confirmed_through)
        self._loop.confirmed += len(due_ns)
        self._loop.confirms.append((now_ns, due_ns))


class Consumer(Connection):
    """Receives bodies of ``size`` bytes, and acknowledges each of them or all of one read together."""

    def __init__(self, loop: Loop, connected: socket, size: int, *, acks_each: bool) -> None:
        super().__init__(loop, connected)
        self.acked = 0
        self._size = size
        self._acks_each = acks_each
        self._delivered = 0
        self._body_bytes = 0
        self._due_ns = 0
        self._skip_bytes = 0
        """The rest of a body frame whose start has been parsed."""

    def read(self) -> None:
        data = self._receive()
        now_ns = time.perf_counter_ns()
        end = len(data)
        offset = self._skip_bytes
        body_bytes = self._body_bytes
        arrived: list[int] = []
        while offset <= end:
            if body_bytes == self._size:
                arrived.append(self._due_ns)
                body_bytes = 0
            if end - offset < _FRAME_START.size:
                break
            kind, size = _FRAME_START.unpack_from(data, offset)
            if kind == _BODY_FRAME:
                if not body_bytes:
                    if end - offset < _BODY_START_BYTES:
                        break
                    (self._due_ns,) = _STAMP.unpack_from(data, offset + 7)
                body_bytes += size
            elif offset + size + 8 > end:
                break
            elif kind == _METHOD_FRAME and _METHOD_ID.unpack_from(data, offset + 7)[0] != _BASIC_DELIVER:
                raise _unexpected_method(data[offset + 7 : offset + 7 + size])
            offset += size + 8
        self._unparsed = bytes(data[offset:])
        self._skip_bytes = max(0, offset - end)
        self._body_bytes = body_bytes
        if arrived:
            self._delivered += len(arrived)
            self._loop.delivered += len(arrived)
            self._loop.delivered_checksum += sum(arrived)
            self._loop.deliveries.append((now_ns, arrived))
            self.acknowledge()

    def acknowledge(self) -> None:
        last = min(self._delivered, self._loop.confirmed) if self._loop.holds_backlog else self._delivered
        if last > self.acked:
            tags = range(self.acked + 1, last + 1) if self._acks_each else (last,)
            self._send(b"".join([_ACK.pack(_ACK_HEAD, tag, not self._acks_each, 0xCE) for tag in tags]))
            self.acked = last


class Loop:
    """The event loop, and the totals of its connections."""

    def __init__(self, *, holds_backlog: bool = False) -> None:
        self.holds_backlog = holds_backlog
        """Acknowledge one message for each confirm, so that the only consumer does not drain a backlog."""
        self.epoll = select.epoll()
        self.connections: dict[int, Connection] = {}
        self.publishers: list[Publisher] = []
        self.consumers: list[Consumer] = []
        self.published = self.confirmed = self.delivered = 0
        self.published_checksum = self.delivered_checksum = 0
        self.confirms: list[tuple[int, list[int]]] = []
        """The time of each confirm, with the times at which its messages were due."""
        self.deliveries: list[tuple[int, list[int]]] = []

    def poll(self, timeout_s: float) -> None:
        """Handle the sockets that are ready within ``timeout_s``, which epoll rounds up to a millisecond."""
        for descriptor, events in self.epoll.poll(timeout_s, 256):
            connection = self.connections[descriptor]
            if events & select.EPOLLOUT:
                connection.flush()
            if events != select.EPOLLOUT:
                connection.read()
        if self.holds_backlog:
            self.consumers[0].acknowledge()

    def set_window(self, window: int) -> None:
        for publisher in self.publishers:
            publisher.window = window
            publisher.fill_window(time.perf_counter_ns())

    def run_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Handle events until ``condition`` is true. Return False if ``timeout_s`` passes first."""
        deadline = time.perf_counter() + timeout_s
        while not condition():
            remaining_s = deadline - time.perf_counter()
            if remaining_s <= 0:
                return False
            self.poll(remaining_s)
        return True

    def run_for(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def run_paced(self, rate: float, count: int, start_ns: int) -> list[int]:
        """Publish ``count`` messages at ``rate`` per second, and return how late each was sent, in nanoseconds.

        The schedule does not depend on the broker, and latency counts from the scheduled time. A stall therefore
        adds to the latency of every message that was due during it (no coordinated omission).
        """
        lags_ns = []
        for number, publisher in zip(range(count), cycle(self.publishers)):
            due_ns = start_ns + round(number * NS_PER_S / rate)
            while (remaining_ns := due_ns - time.perf_counter_ns()) > 0:
                # Unlike epoll, select has a timeout in microseconds.
                if select.select([self.epoll], [], [], remaining_ns / NS_PER_S)[0]:
                    self.poll(0)
            lags_ns.append(-remaining_ns)
            publisher.publish(1, due_ns)
        return lags_ns
