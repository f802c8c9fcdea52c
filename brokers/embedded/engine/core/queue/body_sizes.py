"""The body sizes of the messages that have left the ready state, held only in the queue leader's memory."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable
from sys import getsizeof
from typing import Final

from brokers.embedded.engine.core.queue.entries import EntryMessages, Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet, count_positions
from brokers.embedded.engine.core.queue.scheduled import ScheduledMessages
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.raft.records import UnreadableRecord

MAX_MEASURED_BYTES: Final = 2 << 20
"""One call of ``UnreadyBytes.measure`` stops reading the log after this many bytes."""
READ_OVERHEAD_BYTES: Final = 8 << 10
"""The fixed cost of reading one range of messages, which counts toward ``MAX_MEASURED_BYTES``."""
PAGE_POSITIONS: Final = 64
_EMPTY_PAGE: Final = array("q", [0] * PAGE_POSITIONS)


class SizeTable:
    """Maps positions to sizes in bytes, 0 by default. With arrays, a range needs no loop over its messages."""

    __slots__ = ("_pages", "total")

    def __init__(self) -> None:
        self._pages: dict[int, array[int]] = {}
        self.total = 0

    def memory_bytes(self) -> int:
        return getsizeof(self._pages) + len(self._pages) * getsizeof(_EMPTY_PAGE)

    def store(self, first: int, sizes: list[int]) -> None:
        """Set the sizes from position ``first`` on."""
        number, low = divmod(first, PAGE_POSITIONS)
        done = 0
        while part := sizes[done : done + PAGE_POSITIONS - low]:
            high = low + len(part)
            if (page := self._pages.get(number)) is None:
                page = self._pages[number] = _EMPTY_PAGE[:]
            self.total += sum(part) - sum(page[low:high])
            page[low:high] = array("q", part)
            number += 1
            done = done + high - low
            low = 0

    def sum(self, runs: Iterable[Run], *, remove: bool = False) -> int:
        """Return the total size of the position ranges ``runs``, and optionally remove them."""
        pages = self._pages
        size = 0
        for first, end in runs:
            numbers = range(first // PAGE_POSITIONS, (end - 1) // PAGE_POSITIONS + 1)
            for number in numbers if len(numbers) <= len(pages) else [n for n in pages if n in numbers]:
                if (page := pages.get(number)) is None:
                    continue
                base = number * PAGE_POSITIONS
                part = slice(max(0, first - base), end - base)
                size += sum(page[part])
                if remove:
                    page[part] = _EMPTY_PAGE[part]
                    if page == _EMPTY_PAGE:
                        del pages[number]
        if remove:
            self.total -= size
        return size


class UnreadyBytes:
    """Tracks the body size of messages that are in the queue but not ready, so that removals have exact sizes.

    A delivery reads its messages anyway, and records their sizes. Other messages, such as dropped ones or those
    that an earlier leader delivered, are ``unmeasured`` until ``measure`` has read them.
    """

    def __init__(
        self,
        state: QueueState,
        read: Callable[[int], EntryMessages],
        scheduled: ScheduledMessages | None = None,
    ) -> None:
        self._state = state
        self._scheduled = scheduled
        self._read = read
        self.sizes = SizeTable()
        self.unmeasured = IntervalSet()
        self.is_strict = False
        """True if a queue limit depends on the sizes. Every message is then measured."""
        self._proposed_bytes = 0
        """The size of the messages whose removal is proposed. They are no longer in ``sizes``."""
        self.overestimate = 0
        """The number of bytes by which ``QueueState.bytes`` exceeds the real size.

        It stays the same when messages are removed with their exact size.
        """
        self.uncounted: IntervalSet | None = None
        """The messages that a recount of the ready bytes has yet to read. None if no recount has started."""
        self._remaining_estimate = 0

    def start_recount(self, ready: IntervalSet, estimate: int) -> None:
        """Start a recount, which measures how far ``estimate`` exceeds the real size of the ``ready`` messages."""
        self.uncounted = ready
        self._remaining_estimate = estimate
        self.overestimate = 0 if ready else estimate

    def recount(self, first: int, sizes: list[int]) -> None:
        """Correct the estimated size of the ready messages with the real body ``sizes`` from position ``first`` on.

        This has an effect only after ``start_recount``. Once all messages are counted, it sets ``overestimate``.
        """
        if self.uncounted:
            for low, high in self.uncounted.remove(first, first + len(sizes)):
                self._remaining_estimate -= sum(sizes[low - first : high - first])
            if not self.uncounted:
                self.overestimate = max(0, self._remaining_estimate)

    def discard_recount(self) -> None:
        self.uncounted = None
        self.overestimate = 0

    @property
    def total(self) -> int:
        total = self.sizes.total + self._proposed_bytes
        return total if self._scheduled is None else total + self._scheduled.body_bytes

    @property
    def remaining_bytes(self) -> int:
        """The body size of the ready and the unmeasured messages."""
        return max(0, self._state.bytes - self.total - self.overestimate)

    def set_strict(self, is_strict: bool) -> None:
        if is_strict and not self.is_strict:
            self.discard_recount()
            for run in list(self.unmeasured.runs()):
                for first, end in self._state.settled.gaps(*run):  # A standby's leader does not see removals.
                    self.record(first, self.get_body_sizes(first, end))
        self.is_strict = is_strict

    def get_body_sizes(self, first: int, end: int) -> list[int]:
        """Read the size of each message at positions [first, end) from the log."""
        sizes: list[int] = []
        while first < end:
            entry, base, size = self._state.locate(first)
            stop = min(end, base + size)
            sizes += self._read(entry).body_sizes(first - base, stop - base)
            first = stop
        return sizes

    def add(self, first: int, end: int) -> None:
        """Count the messages at positions [first, end) as not ready."""
        if self.is_strict:
            self.record(first, self.get_body_sizes(first, end))
        else:
            self.unmeasured.add(first, end)

    def record(self, first: int, sizes: list[int]) -> None:
        """Count the messages from position ``first`` on, which have the body ``sizes``, as not ready."""
        self.recount(first, sizes)  # The messages may leave the log before the recount reaches them.
        self.sizes.store(first, sizes)
        if self.unmeasured.size:
            self.unmeasured.remove(first, first + len(sizes))

    def measure(self, runs: Iterable[Run] = ((0, 1 << 62),)) -> None:
        """Read a bounded number of the unmeasured messages in ``runs``."""
        budget = MAX_MEASURED_BYTES
        cached_entry = 0
        for run in runs:
            while budget > 0 and (unmeasured := next(self.unmeasured.runs(*run), None)):
                first, end = unmeasured
                try:
                    entry, base, count = self._state.locate(first)
                    messages = self._read(entry)
                except LookupError, UnreadableRecord:
                    return  # The read has reported the damage. A statistic must not stop the queue.
                self.record(first, messages.body_sizes(first - base, min(end - base, count)))
                budget -= READ_OVERHEAD_BYTES + (0 if entry == cached_entry else len(messages.payload))
                cached_entry = entry

    def add_purged(self, first: int, count: int, retained: IntervalSet) -> None:
        """Account for a purge of ``count`` messages from position ``first`` on, without reading them.

        Their size is that of the ready messages without the ``retained`` ones.
        """
        self.measure()
        others = UnreadyBytes(self._state, self._read)
        others.unmeasured = retained
        others.set_strict(self.is_strict)
        others.measure()
        unknown_count = count + self.unmeasured.size + others.unmeasured.size
        self.sizes.store(first, [max(0, self.remaining_bytes - others.total) * count // unknown_count])
        self.discard_recount()  # A long purge also removes messages that are requeued in the meantime.

    def remove(self, first: int, end: int) -> None:
        """Stop counting the messages at positions [first, end), which are ready again."""
        self.sizes.sum([(first, end)], remove=True)
        self.unmeasured.remove(first, end)

    def settle(self, runs: list[Run], ready_count: int) -> int:
        """Return the body size of messages that are about to be removed. ``drop`` subtracts it from ``total``.

        If there are too many unmeasured messages to read, the rest count with the average size of the ready and
        the unmeasured messages.
        """
        size = 0
        if self.unmeasured.size:
            self.measure(runs)
            count = sum(count_positions(self.unmeasured.remove(*run)) for run in runs)
            size = self.remaining_bytes * count // max(1, count, count + self.unmeasured.size + ready_count)
        size += self.sizes.sum(runs, remove=True)
        self._proposed_bytes += size
        return size

    def drop(self, body_bytes: int) -> None:
        """Subtract ``body_bytes`` for messages that have left the queue."""
        self._proposed_bytes = max(0, self._proposed_bytes - max(0, body_bytes))
