"""Frame multiplexing between two nodes, in which small frames overtake large ones.

A frame is a u32 length of the remainder, a u8 channel and the payload. A frame larger than ``FRAGMENT_BYTES`` is
fragmented, and small frames are interleaved with its fragments. Only frames with the same ordering key (*lane*)
keep their order. A *channel* here is the kind of traffic, not an AMQP channel.

Data cannot be overtaken once it is in the socket buffers, so the stream has its own flow control. The
receiver acknowledges the bytes that it has read, and the sender keeps at most one window in flight. The
window is as small as possible while both ends stay busy.

Copying a 100 MB message, or merely touching that much new memory, can block a node for seconds. Large frames
are therefore never joined: each fragment is written directly to its final buffer.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from io import BytesIO
from struct import Struct
from typing import Final

from brokers.embedded.engine.core.peer_messages import batch_header

FRAGMENT_BYTES = 64 << 10
MIN_WINDOW_BYTES = 512 << 10
"""Initial limit on unacknowledged bytes. Beyond it, only urgent frames (those without an ordering key) are sent."""
MAX_WINDOW_BYTES = 4 << 20
"""The window grows up to this size while either node is short of CPU time.

Heartbeats and leases wait behind up to one window, which a busy receiver reads over several iterations.
"""
MAX_FRAME_BYTES: Final = 512 << 20

FIRST_FRAGMENT: Final = 126
"""The channel number that starts a fragmented peer frame.

Its payload is the u32 total size of the fragments, followed by the frame's first part.
"""
MIDDLE_FRAGMENT: Final = 127
"""The channel number of every fragment of a peer frame but the last.

The last has the frame's own channel with
``LAST_FRAGMENT_FLAG`` set.
"""
LAST_FRAGMENT_FLAG: Final = 128

_HEADER: Final = Struct(">IB")
_TOTAL_SIZE: Final = Struct(">I")
_BATCH_OVERHEAD_BYTES: Final = _HEADER.size + len(batch_header(0))

Content = bytes | Sequence[bytes | memoryview]
"""A result of ``peer_messages.encode_message``, or the parts of a whole frame."""

Frame = tuple[int, bytes, bytes]
"""``(channel, payload, rest)``.

If a fragmented frame has a small first part, that is ``payload`` and the other parts are in ``rest``.
"""


def frame_parts(content: Content) -> Sequence[bytes | memoryview]:
    """Return the parts of a frame that holds only ``content``."""
    return (batch_header(1), content) if isinstance(content, bytes) else content


class _LargeFrame:
    """An outgoing peer frame that needs fragmenting, or that must stay in order behind one that does."""

    __slots__ = ("channel", "is_started", "lane", "number", "parts", "remaining")

    def __init__(
        self, number: int, lane: Hashable, channel: int, size: int, parts: Sequence[bytes | memoryview]
    ) -> None:
        self.number = number
        self.lane = lane
        self.channel = channel
        self.remaining = size
        self.parts: deque[memoryview | bytes] = deque(parts)
        self.is_started = False

    def take(self, out: list[bytes | memoryview]) -> int:
        """Append the next fragment to ``out`` and return its payload size."""
        if self.remaining > FRAGMENT_BYTES and not self.is_started:
            return self._begin(out)
        size = min(self.remaining, FRAGMENT_BYTES)
        self.remaining -= size
        channel = (
            MIDDLE_FRAGMENT
            if self.remaining
            else self.channel | LAST_FRAGMENT_FLAG
            if self.is_started
            else self.channel
        )
        out.append(_HEADER.pack(size + 1, channel))
        needed = size
        while needed:
            part = self.parts.popleft()
            if len(part) > needed:
                view = memoryview(part)
                self.parts.appendleft(view[needed:])
                part = view[:needed]
            out.append(part)
            needed -= len(part)
        return size

    def _begin(self, out: list[bytes | memoryview]) -> int:
        self.is_started = True
        first = self.parts.popleft() if len(self.parts) > 1 and len(self.parts[0]) <= FRAGMENT_BYTES else b""
        self.remaining -= len(first)
        out += (
            _HEADER.pack(_TOTAL_SIZE.size + len(first) + 1, FIRST_FRAGMENT),
            _TOTAL_SIZE.pack(self.remaining),
            first,
        )
        return len(first)


class _ReadyFrames:
    """Frames that may be sent now. Consecutive messages on one channel share a frame (see ``peer_messages``)."""

    def __init__(self) -> None:
        self._parts: list[bytes | memoryview] = []
        self._batch_channel = 0
        self._batch_bytes = 0
        self._batch_count = 0
        """The number of messages at the end of ``_parts``. A placeholder for their frame's header precedes them."""

    def add_frame(self, channel: int, size: int, parts: Sequence[bytes | memoryview]) -> int:
        """Add a frame whose ``parts`` have ``size`` bytes. Return its size in the stream."""
        self._close_batch()
        self._parts.append(_HEADER.pack(size + 1, channel))
        self._parts += parts
        return size + _HEADER.size

    def add_message(self, channel: int, message: bytes) -> int:
        """Add an encoded message. Return the number of bytes that this adds to the stream."""
        size = len(message)
        if channel != self._batch_channel or self._batch_bytes + size > FRAGMENT_BYTES:
            self._close_batch()
        if not self._batch_count:
            self._batch_channel = channel
            self._parts.append(b"")
            size += _BATCH_OVERHEAD_BYTES
        self._parts.append(message)
        self._batch_count += 1
        self._batch_bytes += size
        return size

    def _close_batch(self) -> None:
        if count := self._batch_count:
            header = _HEADER.pack(self._batch_bytes - _TOTAL_SIZE.size, self._batch_channel)
            self._parts[-count - 1] = header + batch_header(count)
            self._batch_count = self._batch_bytes = 0

    def take(self) -> list[bytes | memoryview]:
        self._close_batch()
        parts, self._parts = self._parts, []
        return parts


class Outbox:
    """The outgoing frames for one peer."""

    def __init__(self) -> None:
        self.waiting: Counter[int] = Counter()
        """Bytes that wait for space in the flow control window, by kind of traffic (channel number)."""
        self._urgent = _ReadyFrames()
        self._ready = _ReadyFrames()
        """Frames that fit into the flow control window."""
        self._small_frames: deque[tuple[int, int, int, Sequence[bytes | memoryview]]] = deque()
        """``(sequence number, channel, size, parts)`` of each waiting small frame."""
        self._large_frames: deque[_LargeFrame] = deque()
        self._large_frames_by_lane: Counter[Hashable] = Counter()
        """The number of frames in ``_large_frames``, by ordering key.

        Later frames with such a key must queue there too.
        """
        self._small_frame_budget = FRAGMENT_BYTES
        """Bytes of small frames that may be sent before the next fragment, so that large frames do not starve."""
        self._queued_count = 0
        """The number of frames that have had to wait. It provides their sequence numbers."""
        self._sent = 0
        self._acked = 0
        self._window = MIN_WINDOW_BYTES
        self._send_limit = MIN_WINDOW_BYTES
        """The value of ``_sent`` at which the window is full."""
        self.is_window_full = False
        """True if frames remained queued after the last ``take``."""

    def put(self, channel: int, content: Content, lane: Hashable = None) -> None:
        """Queue a message or a frame for the peer. Those with the same ordering key (``lane``) arrive in order.

        A frame without a lane is sent before all others, and must be small.
        """
        size = len(content) if isinstance(content, bytes) else sum(map(len, content))
        if lane is None:
            out = self._urgent
        elif (
            size <= FRAGMENT_BYTES
            and self._sent < self._send_limit
            and not self._small_frames
            and not self._large_frames
        ):
            out = self._ready
        else:
            self._enqueue(channel, frame_parts(content), (channel, lane))
            return
        if isinstance(content, bytes):
            self._sent += out.add_message(channel, content)
        else:
            self._sent += out.add_frame(channel, size, content)

    def _enqueue(self, channel: int, parts: Sequence[bytes | memoryview], lane: Hashable) -> None:
        size = sum(map(len, parts))
        self.waiting[channel] += size
        self._queued_count += 1
        if size > FRAGMENT_BYTES or lane in self._large_frames_by_lane:
            self._large_frames_by_lane[lane] += 1
            self._large_frames.append(_LargeFrame(self._queued_count, lane, channel, size, parts))
        else:
            self._small_frames.append((self._queued_count, channel, size, parts))

    def is_lane_blocked(self, channel: int, lane: Hashable) -> bool:
        """Return whether the next frame with ordering key ``lane`` would wait behind a large frame."""
        return (channel, lane) in self._large_frames_by_lane

    def drop(self, channel: int, lane: Hashable) -> None:
        """Discard the frames with ordering key ``lane`` from the large-frame queue, unless partly sent."""
        lane = (channel, lane)
        if lane not in self._large_frames_by_lane:
            return
        retained = deque(frame for frame in self._large_frames if frame.lane != lane or frame.is_started)
        self.waiting[channel] -= sum(frame.remaining for frame in self._large_frames) - sum(
            frame.remaining for frame in retained
        )
        self._large_frames = retained
        del self._large_frames_by_lane[lane]
        if retained and retained[0].lane == lane:
            self._large_frames_by_lane[lane] = 1

    def on_ack(self, total: int) -> None:
        """Record that the peer has received ``total`` bytes since the start of the stream."""
        self._acked = total
        self._send_limit = total + self._window

    def shrink_window(self) -> None:
        """Halve the flow control window, down to its minimum. Call this periodically."""
        self._window = max(self._window // 2, MIN_WINDOW_BYTES)
        self._send_limit = self._acked + self._window

    def take(self) -> bytes:
        """Return the bytes that may be sent now."""
        out = self._urgent.take() + self._ready.take()
        if self._small_frames or self._large_frames:
            self._take_waiting(out)
        self.is_window_full = bool(self._small_frames or self._large_frames)
        return b"".join(out)

    def _take_waiting(self, out: list[bytes | memoryview]) -> None:
        # The window, not the peer, was the bottleneck.
        if self.is_window_full and self._sent - self._acked < MIN_WINDOW_BYTES // 4:
            self._window = min(2 * self._window, MAX_WINDOW_BYTES)
            self._send_limit = self._acked + self._window
        while self._sent < self._send_limit and (self._small_frames or self._large_frames):
            before = len(out)
            if self._small_frames and (
                self._small_frame_budget > 0 or not self._large_frames or self._would_overtake()
            ):
                _, channel, size, parts = self._small_frames.popleft()
                out.append(_HEADER.pack(size + 1, channel))
                out += parts
                self._small_frame_budget -= size
            else:
                channel = self._large_frames[0].channel
                size = self._large_frames[0].take(out)
                self._small_frame_budget = FRAGMENT_BYTES
                if not self._large_frames[0].remaining:
                    self._finish(self._large_frames.popleft().lane)
            self.waiting[channel] -= size
            self._sent += sum(map(len, out[before:]))

    def _would_overtake(self) -> bool:
        """Return whether the next fragment would complete a large frame before an earlier small one."""
        first = self._large_frames[0]
        return first.remaining <= FRAGMENT_BYTES and self._small_frames[0][0] < first.number

    def _finish(self, lane: Hashable) -> None:
        self._large_frames_by_lane[lane] -= 1
        if not self._large_frames_by_lane[lane]:
            del self._large_frames_by_lane[lane]


class Inbox:
    """Reassembles the frames from one peer."""

    def __init__(self) -> None:
        self._partial_frame = b""
        self._first_part = b""
        self._reassembly_buffer: BytesIO | None = None
        """Buffer for the fragments of the current large frame, excluding ``_first_part``."""
        self._remaining = 0
        """Bytes of the current large frame that have not arrived yet."""
        self._received = 0
        self._acked = 0

    def frames(self, data: bytes) -> Iterator[Frame]:
        """Yield each frame that ``data`` completes. Raise ``ValueError`` if the stream is malformed."""
        self._received += len(data)
        offset = 0
        if self._partial_frame:
            # Join only the incomplete frame. Copying all of ``data`` would cost more than the parsing.
            offset = max(0, _HEADER.size - len(self._partial_frame))
            self._partial_frame += data[:offset]
            if len(self._partial_frame) < _HEADER.size:
                return
            end = offset + self._read_length(self._partial_frame, 0) + 4 - len(self._partial_frame)
            self._partial_frame += data[offset:end]
            if end > len(data):
                return
            offset = end
            whole, self._partial_frame = self._partial_frame, b""
            yield from self._handle_frame(whole, 0, len(whole))
        size = len(data)
        unpack = _HEADER.unpack_from
        while size - offset >= _HEADER.size:
            length, channel = unpack(data, offset)
            end = offset + 4 + length
            if end > size or not length:
                self._read_length(data, offset)
                break
            if channel < FIRST_FRAGMENT:
                yield channel, data[offset + _HEADER.size : end], b""
            else:
                yield from self._handle_frame(data, offset, end)
            offset = end
        self._partial_frame = data[offset:]

    @staticmethod
    def _read_length(data: bytes, offset: int) -> int:
        length: int = _HEADER.unpack_from(data, offset)[0]
        if not 0 < length <= MAX_FRAME_BYTES:
            raise ValueError(f"invalid frame length on the connection to another node: {length} bytes")
        return length

    def _handle_frame(self, data: bytes, offset: int, end: int) -> Iterator[Frame]:
        """Process ``data[offset:end]``, and yield a frame if that completes one."""
        channel = data[offset + 4]
        start = offset + _HEADER.size
        if channel < FIRST_FRAGMENT:
            yield channel, data[start:end], b""
            return
        if channel == FIRST_FRAGMENT:
            self._remaining = _TOTAL_SIZE.unpack_from(data, start)[0]
            if self._remaining > MAX_FRAME_BYTES:
                raise ValueError(
                    f"invalid frame length in a fragmented message from another node: {self._remaining} bytes"
                )
            self._first_part = data[start + _TOTAL_SIZE.size : end]
            self._reassembly_buffer = BytesIO(
                bytes(self._remaining)
            )  # Pages are allocated only when written.
            return
        self._remaining -= end - start
        if (
            self._reassembly_buffer is None
            or self._remaining < 0
            or (self._remaining > 0) is not (channel == MIDDLE_FRAGMENT)
        ):
            raise ValueError(
                "another node sent an unexpected fragment that belongs to no frame being reassembled"
            )
        self._reassembly_buffer.write(memoryview(data)[start:end])
        if channel != MIDDLE_FRAGMENT:
            first = self._first_part
            rest = self._reassembly_buffer.getvalue()
            self._first_part = b""
            self._reassembly_buffer = None
            yield (
                (channel & ~LAST_FRAGMENT_FLAG, first, rest)
                if first
                else (channel & ~LAST_FRAGMENT_FLAG, rest, b"")
            )

    def take_ack(self) -> int | None:
        """Return the total bytes received if an acknowledgment is due, or else None."""
        if self._received - self._acked < MIN_WINDOW_BYTES // 4:
            return None
        self._acked = self._received
        return self._received


class Loopback:
    """A node's stream to itself, which copies large frames over several event loop iterations."""

    def __init__(self) -> None:
        self._outbox = Outbox()
        self._inbox = Inbox()

    def __bool__(self) -> bool:
        return self._outbox.waiting[0] > 0

    def put(self, content: Content, lane: Hashable) -> None:
        """Queue a frame. ``pump`` yields frames with the same ordering key (``lane``) in order."""
        self._outbox.put(0, content, lane)

    def is_lane_blocked(self, lane: Hashable) -> bool:
        """Return whether the next frame with ordering key ``lane`` must also use the loopback to stay in order."""
        return self._outbox.is_lane_blocked(0, lane)

    def pump(self) -> Iterator[tuple[bytes, bytes]]:
        """Transfer one flow control window of data, and yield ``(payload, rest)`` for each completed frame."""
        for _, payload, rest in self._inbox.frames(self._outbox.take()):
            yield payload, rest
        acked = self._inbox.take_ack()
        if acked is not None:
            self._outbox.on_ack(acked)
        self._outbox.shrink_window()
