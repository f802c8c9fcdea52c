"""Retention of settled messages, for replay and for consuming from an offset.

Marks sample the log every few megabytes or seconds, so that limits such as "the last hour" or "the last GiB"
can be resolved without per-message data. The marks are derived only from the log and are equal on all
replicas. Each replica decides independently what to retain.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

from brokers.embedded.engine.core.columns import downsample, drop_first, interleave

HistoryLimit = Literal["none", "size", "age", "disk", "memory", "backlog", "unknown"]
"""The limit that determines the start of a history. With ``backlog``, an unsettled message extends it."""

MARK_INTERVAL_BYTES = 8 << 20
MARK_INTERVAL_MS = 10_000
"""The log is sampled for retention after this time or after ``MARK_INTERVAL_BYTES``, whichever comes first."""
MAX_RETENTION_MARKS: Final = 20_000


class RetentionMark(NamedTuple):
    """A retention sample: by ``stamp`` (Unix ms), ``position`` messages and ``size`` bytes had been published."""

    position: int
    size: int
    stamp: int


class RetentionMarks:
    """Periodic samples of a queue's log, which map age and size limits to message positions."""

    __slots__ = ("_positions", "_sizes", "_stamps", "total")

    def __init__(self, ints: Iterable[int] = (), total: int = 0) -> None:
        values = array("Q", ints)
        self._positions = values[0::3]
        self._sizes = values[1::3]
        self._stamps = values[2::3]
        self.total = total
        """The total number of bytes ever published."""

    def __iter__(self) -> Iterator[RetentionMark]:
        return map(self._get_mark, range(len(self)))

    def __bool__(self) -> bool:
        return bool(self._positions)

    def __len__(self) -> int:
        return len(self._positions)

    def _get_mark(self, offset: int) -> RetentionMark:
        return RetentionMark(self._positions[offset], self._sizes[offset], self._stamps[offset])

    def publish(self, position: int, size: int, stamp: int) -> None:
        """Record that ``size`` bytes of messages were published starting at ``position``."""
        if (
            not self._positions
            or self.total - self._sizes[-1] >= MARK_INTERVAL_BYTES
            or stamp - self._stamps[-1] >= MARK_INTERVAL_MS
        ):
            self._positions.append(position)
            self._sizes.append(self.total)
            self._stamps.append(stamp)
            downsample(MAX_RETENTION_MARKS, self._positions, self._sizes, self._stamps)
        self.total += size

    def keep_from(self, max_bytes: int, max_age: int, now: int) -> int | None:
        """Return the first message position to retain under ``max_bytes`` and ``max_age`` (ms), or None for none.

        The result is rounded down to a sample, so slightly more is retained than the limits require.
        """
        if max_bytes <= 0 or max_age <= 0 or not self._stamps or self._stamps[-1] <= now - max_age:
            return None
        return self.oldest_within(max_bytes, max_age, now)

    def oldest_within(self, max_bytes: int, max_age: int, now: int) -> int:
        """Return the first position to retain like ``keep_from``, but keep all messages since the last sample."""
        by_size, by_age = self._count_exceeding(max_bytes, max_age, now)
        offset = max(by_size, by_age, 1) - 1
        return self._positions[offset] if self._positions else 0

    def find_limit(self, max_bytes: int, max_age: int, now: int) -> HistoryLimit:
        """Return the limit that decides the result of ``keep_from``, or ``none`` if neither is reached."""
        by_size, by_age = self._count_exceeding(max_bytes, max_age, now)
        if by_size > by_age or max_bytes <= 0:
            return "size"
        return "age" if by_age else "none"

    def _count_exceeding(self, max_bytes: int, max_age: int, now: int) -> tuple[int, int]:
        """Return the numbers of samples beyond the size limit, and beyond the age limit."""
        by_size = bisect_right(self._sizes, self.total - max_bytes)
        by_age = bisect_right(self._stamps, now - max_age)
        return by_size, by_age

    def first_after(self, position: int) -> RetentionMark | None:
        """Return the first retention sample after message ``position``, or None."""
        offset = bisect_right(self._positions, position)
        return self._get_mark(offset) if offset < len(self._positions) else None

    def at_time(self, stamp: int) -> RetentionMark | None:
        """Return the last retention sample at or before ``stamp`` (ms), or else the first one.

        Return None if there are none.
        """
        if not self._stamps:
            return None
        return self._get_mark(max(0, bisect_right(self._stamps, stamp) - 1))

    def mean_message_bytes(self, end: int, first: int = 0) -> float:
        """Return the average message size from the last retention sample at or before ``first`` up to ``end``."""
        if not self._positions:
            return 0.0
        offset = max(0, bisect_right(self._positions, first) - 1)
        position = self._positions[offset]
        return (self.total - self._sizes[offset]) / (end - position) if position < end else 0.0

    def trim_below(self, position: int) -> None:
        """Drop the retention samples that cover only messages below ``position``."""
        drop_first(bisect_right(self._positions, position) - 1, self._positions, self._sizes, self._stamps)

    def to_ints(self) -> array[int]:
        """Serialize the samples to integers that the constructor accepts."""
        return interleave(self._positions, self._sizes, self._stamps)


SAMPLE_INTERVAL_BYTES = 1 << 20
MAX_POINTS: Final = 1024
RECORD_OVERHEAD_BYTES: Final = 100
"""The approximate disk space that an entry takes in addition to its payload."""


class LogSize:
    """The cumulative size of a queue's log, sampled once per MiB to bound memory use.

    It is derived only from the log. All entry kinds count, because a message that is requeued endlessly grows
    the log without any publish. ``total`` is the size of all entries ever applied.
    """

    __slots__ = ("_indexes", "_sizes", "total")

    def __init__(self, ints: Iterable[int] = (), total: int = 0) -> None:
        values = array("Q", ints)
        self._indexes = values[0::2]
        self._sizes = values[1::2]
        """The bytes of all entries before each of the log indexes."""
        self.total = total

    def add(self, index: int, payload_bytes: int) -> None:
        """Count the entry at log ``index``."""
        if not self._sizes or self.total - self._sizes[-1] >= SAMPLE_INTERVAL_BYTES:
            self._indexes.append(index)
            self._sizes.append(self.total)
            downsample(MAX_POINTS, self._indexes, self._sizes)
        self.total += RECORD_OVERHEAD_BYTES + payload_bytes

    def bytes_before(self, index: int) -> int:
        """Return the size of the entries before ``index``, rounded down to a sample.

        For an index that was already trimmed, the result is too high.
        """
        if not self._sizes:
            return self.total
        return self._sizes[max(0, bisect_right(self._indexes, index) - 1)]

    def trim_below(self, index: int) -> None:
        """Drop the samples that are needed only for entries below ``index``."""
        drop_first(bisect_right(self._indexes, index) - 1, self._indexes, self._sizes)

    def to_ints(self) -> array[int]:
        """Serialize the samples to integers that the constructor accepts."""
        return interleave(self._indexes, self._sizes)
