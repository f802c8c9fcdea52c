"""Log compaction for queues in which a few old messages prevent truncation.

The log must be retained from the oldest unsettled message on. If that message stays while many others pass
through, the leader rewrites it at the end of the log, and all replicas can drop the entries before it.
Compaction starts only when the retained log is ``MIN_SPACE_AMPLIFICATION`` times the size of the queue's
contents, which bounds the write amplification.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import EntryMessages, Run
from brokers.embedded.engine.core.queue.state import QueueState, Rewritten

MIN_SPACE_AMPLIFICATION = 4
"""Compact only if the log retained for the queue's messages exceeds their size by this factor."""
MAX_READ_BYTES_PER_ITERATION = 1 << 20
"""Soft limit on the bytes read per event loop iteration, so that compaction does not starve other queues."""
MAX_ENTRIES_PER_ITERATION = 64
MAX_MOVED_ENTRIES = 16_384
"""The location of each log entry that compaction has rewritten is kept in memory, so their number is limited."""
OLD_MESSAGES_FACTOR = 4
"""Multiplies ``MAX_MOVED_ENTRIES`` for the queues that normally hold many old messages."""


class LogCompactor:
    """Rewrites old messages for one ``QueueLeader``.

    Call ``maybe_start`` periodically, and propose ``take_entries`` while ``is_active``. An offset is the
    number of bytes that had been written to the queue's log before an entry.
    """

    def __init__(
        self,
        state: QueueState,
        read: Callable[[int], EntryMessages],
        holds_old_messages: bool = False,
        is_stream: bool = False,
    ) -> None:
        self._is_stream = is_stream
        """A stream is never compacted: its readers and its retention would treat rewritten messages as removed."""
        self._limit_factor = OLD_MESSAGES_FACTOR if holds_old_messages else 1
        self._state = state
        self._read = read
        self._cutoff_offset = 0
        """Messages stored before this byte offset in the queue's log are rewritten."""
        self._entries_in_flight = 0
        """The number of compaction entries that are proposed but not yet applied to the queue's state."""
        self.is_active = False
        self.try_reserve: Callable[[int], bool] = lambda size: True
        """Reserves disk space for a number of bytes. Rewriting uses space before it frees any."""

    def maybe_start(self, max_excess_bytes: int) -> bool:
        """Start compacting if the log exceeds its retention by ``max_excess_bytes``. Return ``is_active``."""
        if not (self.is_active or self._entries_in_flight or self._is_stream):
            retention_offset = self._retention_offset()
            excess = retention_offset - self._oldest_needed_offset()
            self._cutoff_offset = (
                retention_offset - max_excess_bytes // 2
            )  # Hysteresis: stop well below the start threshold.
            self.is_active = (
                excess > max_excess_bytes
                and MIN_SPACE_AMPLIFICATION * self._estimate_live_bytes() < excess
                and self._is_within_entry_limit()
            )
        return self.is_active

    def applied(self, result: Rewritten) -> None:
        self._entries_in_flight = max(0, self._entries_in_flight - 1)  # The entry may be an earlier leader's.
        self.is_active &= result.is_accepted  # After a failed move, start again from the current state.

    def take_entries(self) -> Iterator[bytes]:
        """Yield entries that rewrite the oldest messages. Yield none while earlier ones are in flight."""
        if self._entries_in_flight:
            return
        bytes_read = 0
        for count, (entry, span, parts) in enumerate(self._entries_to_move()):
            if count == MAX_ENTRIES_PER_ITERATION or bytes_read >= MAX_READ_BYTES_PER_ITERATION:
                return
            messages = self._read(entry)
            if not self.try_reserve(len(messages.payload)):
                break
            bytes_read += len(messages.payload)
            self._entries_in_flight += 1
            pieces = [(first, *messages.view(first - base, end - base)) for base, first, end in parts]
            yield entries.encode_move(messages.stamp, messages.flags, span, pieces)
        self.is_active = self._entries_in_flight > 0

    def _retention_offset(self) -> int:
        """Return the log offset from which the retention settings keep entries anyway."""
        state = self._state
        if state.retain_from is None:
            return state.log.total
        return self._offset_of(max(state.kept, state.retain_from))

    def _offset_of(self, position: int) -> int:
        """Return the log offset at which ``position`` was published, or the log's end if it is in the future."""
        state = self._state
        if position >= state.next_position:
            return state.log.total
        return state.log.bytes_before(state.index.find(position).entry)

    def _oldest_needed_offset(self) -> int:
        """Return the log offset of the oldest entry that holds an unsettled message."""
        state = self._state
        oldest = self._offset_of(state.first_uncompacted())
        moved = state.moved.oldest
        return oldest if moved is None else min(oldest, moved.log_bytes)

    def _estimate_live_bytes(self) -> float:
        """Estimate the size of the queue's messages, as at least the size of those already rewritten."""
        state = self._state
        mean = state.marks.mean_message_bytes(state.next_position)
        return max(
            state.bytes + entries.MESSAGE_OVERHEAD_BYTES * state.messages,
            state.messages * mean,
            state.moved.bytes,
        )

    def _is_within_entry_limit(self) -> bool:
        state = self._state
        remaining = MAX_MOVED_ENTRIES * self._limit_factor - len(state.moved)
        for first, end in state.settled.gaps(state.first_uncompacted(), state.next_position):
            if self._offset_of(first) >= self._cutoff_offset:
                break
            remaining -= state.index.count_entries(first, end)
            if remaining < 0:
                return False
        return True

    def _entries_to_move(self) -> Iterator[tuple[int, Run, list[tuple[int, int, int]]]]:
        """Yield ``(log index, position span, unsettled parts)`` for each entry before the cutoff.

        A part is ``(position of the entry's first message, first, end)``.
        """
        state = self._state
        for locations in state.moved.by_entry():
            if locations[0].log_bytes >= self._cutoff_offset:
                break
            parts = [
                (p.first - p.slot, *gap) for p in locations for gap in state.settled.gaps(p.first, p.end)
            ]
            yield locations[0].entry, (locations[0].first, locations[-1].end), parts
        position = state.first_uncompacted()
        while position < state.next_position:
            entry, base, size = state.index.find(position)
            if state.log.bytes_before(entry) >= self._cutoff_offset:
                break
            end = base + size
            yield entry, (position, end), [(base, *gap) for gap in state.settled.gaps(position, end)]
            position = state.settled.next_gap(end, state.next_position)[0]
