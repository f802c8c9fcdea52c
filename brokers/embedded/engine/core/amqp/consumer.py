"""A consumer, which encodes a queue's messages as ``basic.deliver`` frames on its connection."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.accounting import measure_table
from brokers.embedded.engine.core.amqp.constants import FRAME_BODY, FRAME_HEADER, FRAME_METHOD, FRAME_OVERHEAD
from brokers.embedded.engine.core.amqp.frames import END, FRAME, content_frames
from brokers.embedded.engine.core.amqp.limits import CONSUMER_BYTES
from brokers.embedded.engine.core.client import Outcome

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.table import Table
    from brokers.embedded.engine.core.client import Delivery, Queue

_DELIVER: Final = b"\x00\x3c\x00\x3c"
_TAG: Final = struct.Struct(">QB")
_MAX_COPY_BYTES: Final = 8192
"""Bodies up to this size are copied into one output buffer together with their frames."""


class Consumer:
    """A ``basic.consume`` subscription, or the holder of a channel's ``basic.get`` messages from one queue.

    The broker sets ``queue`` and may store its own state in ``handle``. ``prefetch`` is the effective limit
    on unacked messages: the lower of the consumer's own and the channel's shared limit, or 0 for none.
    ``unsettled`` is the current number of unacked messages.
    """

    queue: Queue

    def __init__(
        self,
        channel: Channel,
        tag: str,
        *,
        no_ack: bool = False,
        exclusive: bool = False,
        arguments: Table | None = None,
        prefetch: int = 0,
        is_get_holder: bool = False,
    ) -> None:
        self.channel = channel
        self.tag = tag
        self.no_ack = no_ack
        self.exclusive = exclusive
        self.arguments: Table = arguments or {}
        self.size = CONSUMER_BYTES + (measure_table(arguments) if arguments else 0)
        self.prefetch = self.own_prefetch = prefetch
        self.is_get_holder = is_get_holder
        self.unsettled = 0
        self.attempted: Sequence[int] = ()
        self.unsent_count = 0
        """The deliveries that another protocol's flow control holds back. They count like a full socket buffer."""
        self.granted_credit: int | None = None
        """The remaining delivery credit in messages, independent of acks. If None, ``prefetch`` applies."""
        self.delivered = 0
        self.acked = 0
        self.busy_since = 0.0
        """Monotonic time of the last ack, nack or reject, or of the first delivery since nothing was unacked."""
        self.last_settled: float | None = None
        self.handle: object = None
        self.uses_shared_prefetch = not is_get_holder
        """True if the consumer counts toward the global prefetch. ``basic.get`` and stream readers do not."""
        self.has_started = False
        """True if ``basic.consume`` succeeded."""
        self.is_active = False
        """True if ``consume-ok`` was sent and the consumer has not been canceled."""
        self.needs_delivery_check = True
        """True if each delivery is checked first: the consumer is inactive or a global prefetch applies."""
        self.buffered: list[Delivery] = []
        """Deliveries that arrived before ``consume-ok`` was sent, or (without content) after a suspension."""
        self._template = (-1, -1, -1, b"", b"", b"")
        """The route, header and body lengths of the last message, and the cached framing bytes for them."""

    def __repr__(self) -> str:
        return f"Consumer({self.tag!r}, channel={self.channel.number})"

    def deliver(self, batch: Sequence[Delivery]) -> None:
        """Send messages to the client, in order. Called by the broker; see ``client.Delivery``."""
        try:  # ``call_isolated`` is too slow for the per-message path.
            if self.needs_delivery_check:
                self.channel.deliver_checked(self, batch)
            else:
                self.send(batch)
        except Exception as error:
            self.channel.connection.on_internal_error(error)

    def send(self, batch: Sequence[Delivery]) -> None:
        """Write ``batch`` as ``basic.deliver`` frames and record the messages as unacked.

        In no-ack mode, messages are settled here and no earlier, so those still in flight when the consumer
        disappears stay in the queue.
        """
        channel = self.channel
        connection = channel.connection
        first = channel.delivered + 1
        count = len(batch)
        self.delivered += count
        if self.no_ack:
            connection.counts.auto += count
            self.queue.settle(self, [delivery[0] for delivery in batch], Outcome.ACK)
        else:
            if not self.unsettled:
                self.busy_since = connection.current_time()
            self.unsettled += count
            if self.uses_shared_prefetch:
                channel.shared_prefetch.unsettled += count
            unacked = channel.unacked
            for tag, delivery in enumerate(batch, first):
                unacked[tag] = (self, delivery[0])
        channel.delivered += count
        connection.counts.deliver += count
        connection.out_deliveries += ((channel, first, batch),)
        if connection.translate_deliveries is None:
            self._write_frames(first, batch)
        else:
            connection.translate_deliveries(self, first, batch)
        if connection.on_sent is not None:
            connection.on_sent(self, batch)

    def _write_frames(self, tag: int, batch: Sequence[Delivery]) -> None:
        channel = self.channel
        connection = channel.connection
        append = connection.out.append
        join = b"".join
        pack = _TAG.pack
        copy_limit = min(_MAX_COPY_BYTES, connection.payload_limit - FRAME_OVERHEAD)
        route_size, header_size, body_size, start, middle, last = self._template
        for _, redelivered, route, header, body in batch:
            if len(route) != route_size:
                route_size = len(route)
                start = self._method_start(route_size)
            if len(header) != header_size:
                header_size = len(header)
                middle = END + FRAME.pack(FRAME_HEADER, channel.number, header_size)
            if len(body) != body_size:
                body_size = len(body)
                last = END + FRAME.pack(FRAME_BODY, channel.number, body_size)
            if 0 < body_size <= copy_limit:
                append(join((start, pack(tag, redelivered), route, middle, header, last, body, END)))
            else:
                method = start[FRAME.size :] + pack(tag, redelivered) + route
                connection.out += content_frames(channel.number, method, header, body, connection.frame_max)
            tag += 1
        self._template = (route_size, header_size, body_size, start, middle, last)
        connection.on_output()

    def _method_start(self, route_size: int) -> bytes:
        """Return the frame header and the start of ``basic.deliver``, through the consumer tag."""
        tag = self.tag.encode()
        method = _DELIVER + bytes((len(tag),)) + tag
        return FRAME.pack(FRAME_METHOD, self.channel.number, len(method) + _TAG.size + route_size) + method

    def on_queue_closed(self) -> None:
        self.channel.cancelled_by_broker(self)

    def on_revoked(self) -> None:
        self.channel.revoke_consumer(self)

    def return_unsent(self, positions: Sequence[int]) -> None:
        """Return deliveries that never reached the client to the queue."""
        self.queue.settle(self, positions, Outcome.UNSENT)

    def return_buffered(self) -> None:
        """Return the buffered deliveries to the queue. Call this before the channel forgets the consumer."""
        if self.buffered:
            buffered, self.buffered = self.buffered, []
            self.return_unsent([delivery[0] for delivery in buffered])
