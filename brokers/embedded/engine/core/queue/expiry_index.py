"""Finds the expired messages behind the head of a queue. Held only in the leader's memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Final

from brokers.embedded.engine.core.queue.state import QueueState

NEVER: Final = 1 << 62
INDEX_INTERVAL_MS: Final = 1000
"""The interval at which new messages are indexed. Most messages that are delivered at once are never indexed."""
ITEM_BYTES: Final = 56
_POSITION_BITS: Final = 64


class ExpiryIndex:
    """``get_expiry`` returns the time (ms) at which the message at a position expires, or at least ``NEVER``."""

    def __init__(self, state: QueueState, get_expiry: Callable[[int], int]) -> None:
        self._state = state
        self._get_expiry = get_expiry
        self._cursor = self._index_at = 0
        self._heap: list[int] = []
        """A heap of integers: an expiry time in the high bits, and a message position in the low bits."""
        self._unchecked: list[int] = []
        """The previous heap, which was replaced because most of its messages had left the queue."""

    @property
    def memory_bytes(self) -> int:
        return ITEM_BYTES * (len(self._heap) + len(self._unchecked))

    @property
    def due(self) -> int:
        is_behind = self._cursor < self._state.next_position
        return min(
            self._heap[0] >> _POSITION_BITS if self._heap else NEVER, self._index_at if is_behind else NEVER
        )

    def add(self, position: int, expires_at: int) -> None:
        if expires_at < NEVER and position not in self._state.settled:
            heappush(self._heap, expires_at << _POSITION_BITS | position)

    def take_expired(self, now: int, end: int) -> Iterator[int | None]:
        """Yield the positions below ``end`` that have expired. Yield None for each step that finds none."""
        settled = self._state.settled
        while True:
            if self._heap and self._heap[0] >> _POSITION_BITS <= now:
                position = heappop(self._heap) % (1 << _POSITION_BITS)
                yield None if position in settled else position
                continue
            if self._unchecked:
                expires_at, position = divmod(self._unchecked.pop(), 1 << _POSITION_BITS)
                self.add(position, expires_at)
            elif len(self._heap) > 2 * self._state.messages:
                self._unchecked, self._heap = self._heap, []
            elif now < self._index_at:
                return
            elif self._cursor < end and (position := settled.next_gap(self._cursor, end)[0]) < end:
                self.add(position, self._get_expiry(position))
                self._cursor = position + 1
            else:
                self._cursor = max(self._cursor, end)
                self._index_at = now + INDEX_INTERVAL_MS
            yield None
