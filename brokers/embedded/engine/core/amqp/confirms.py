"""Publisher confirms: encode ``basic.ack`` and ``basic.nack`` for published messages.

A channel's messages go to different queues and are confirmed in any order. A range that starts at the oldest
unconfirmed message is sent as one method with ``multiple``. A later range is confirmed message by message,
because ``multiple`` would also cover the older messages. A queue without quorum therefore delays only its own
confirms.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from brokers.embedded.engine.core.amqp.constants import CLASS_BASIC, FRAME_END, FRAME_METHOD

_FRAME: Final = struct.Struct(">BHIHHQBB")
_ACK = 80
_NACK = 120


class Confirms:
    """The publish sequence of one channel in confirm mode."""

    __slots__ = ("_channel", "_first_unconfirmed", "_out_of_order_ranges", "published")

    def __init__(self, channel: int) -> None:
        self.published = 0
        """The last publish sequence number issued. Numbers start at 1."""
        self._channel = channel
        self._first_unconfirmed = 1
        self._out_of_order_ranges: dict[int, int] = {}

    @property
    def outstanding(self) -> int:
        """The number of unconfirmed messages."""
        answered = sum(last - first + 1 for first, last in self._out_of_order_ranges.items())
        return self.published - self._first_unconfirmed + 1 - answered

    def encode_acks(self, first: int, last: int) -> bytes:
        """Mark messages ``first`` to ``last`` as answered and return their ``basic.ack`` frames."""
        if (
            first == self._first_unconfirmed and not self._out_of_order_ranges
        ):  # Confirms are usually in order.
            self._first_unconfirmed = last + 1
            return _FRAME.pack(
                FRAME_METHOD, self._channel, 13, CLASS_BASIC, _ACK, last, last > first, FRAME_END
            )
        return self._frames(_ACK, self._record(first, last))

    def encode_nacks(self, first: int, last: int) -> bytes:
        """Mark messages ``first`` to ``last`` as answered and return their ``basic.nack`` frames."""
        return self._frames(_NACK, self._record(first, last))

    def _record(self, first: int, last: int) -> Sequence[tuple[int, bool]]:
        """Record the range and return (delivery tag, multiple) for each method to send."""
        head = self._first_unconfirmed
        if first > head:
            self._out_of_order_ranges[first] = last
            return [(tag, False) for tag in range(first, last + 1)]
        next_tag = last + 1
        while next_tag in self._out_of_order_ranges:
            next_tag = self._out_of_order_ranges.pop(next_tag) + 1
        self._first_unconfirmed = next_tag
        return ((last, last > head),)

    def _frames(self, method_id: int, answered: Sequence[tuple[int, bool]]) -> bytes:
        pack = _FRAME.pack
        channel = self._channel
        return b"".join(
            [
                pack(FRAME_METHOD, channel, 13, CLASS_BASIC, method_id, tag, multiple, FRAME_END)
                for tag, multiple in answered
            ]
        )
