"""Retention of settled messages, for replay and for consuming from an offset.

Marks sample the log every few megabytes or seconds, so that limits such as "the last hour" or "the last GiB"
can be resolved without per-message data. The marks are derived only from the log and are equal on all
replicas. Each replica decides independently what to retain.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final, Literal, NamedTuple

HistoryLimit = Literal["none", "size", "age", "disk", "memory", "backlog", "unknown"]
"""The limit that determines the start of a history. With ``backlog``, an unsettled message extends it."""


def downsample[Point](points: list[Point], max_points: int) -> None:
    """Reduce samples that exceed ``max_points``: drop every second one of the older half, but keep the first."""
    if len(points) > max_points:
        half = max_points // 2
        points[:half] = points[:half:2]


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

    __slots__ = ("_marks", "total")

    def __init__(self, marks: Iterable[RetentionMark] = (), total: int = 0) -> None:
        self._marks = list(marks)
        self.total = total
        """The total number of bytes ever published."""

    def __iter__(self) -> Iterator[RetentionMark]:
        return iter(self._marks)

    def __bool__(self) -> bool:
        return bool(self._marks)

    def __len__(self) -> int:
        return len(self._marks)

    def publish(self, position: int, size: int, stamp: int) -> None:
        """Record that ``size`` bytes of messages were published starting at ``position``."""
        last = self._marks[-1] if self._marks else None
        if (
            last is None
            or self.total - last.size >= MARK_INTERVAL_BYTES
            or stamp - last.stamp >= MARK_INTERVAL_MS
        ):
            self._marks.append(RetentionMark(position, self.total, stamp))
            downsample(self._marks, MAX_RETENTION_MARKS)
        self.total += size

    def keep_from(self, max_bytes: int, max_age: int, now: int) -> int | None:
        """Return the first message position to retain under ``max_bytes`` and ``max_age`` (ms), or None for none.

        The result is rounded down to a sample, so slightly more is retained than the limits require.
        """
        if max_bytes <= 0 or max_age <= 0 or not self._marks or self._marks[-1].stamp <= now - max_age:
            return None
        return self.oldest_within(max_bytes, max_age, now)

    def oldest_within(self, max_bytes: int, max_age: int, now: int) -> int:
        """Return the first position to retain like ``keep_from``, but keep all messages since the last sample."""
        by_size, by_age = self._count_exceeding(max_bytes, max_age, now)
        offset = max(by_size, by_age, 1) - 1
        return self._marks[offset].position if self._marks else 0

    def find_limit(self, max_bytes: int, max_age: int, now: int) -> HistoryLimit:
        """Return the limit that decides the result of ``keep_from``, or ``none`` if neither is reached."""
        by_size, by_age = self._count_exceeding(max_bytes, max_age, now)
        if by_size > by_age or max_bytes <= 0:
            return "size"
        return "age" if by_age else "none"

    def _count_exceeding(self, max_bytes: int, max_age: int, now: int) -> tuple[int, int]:
        """Return the numbers of samples beyond the size limit, and beyond the age limit."""
        by_size = bisect_right(self._marks, self.total - max_bytes, key=lambda mark: mark.size)
        by_age = bisect_right(self._marks, now - max_age, key=lambda mark: mark.stamp)
        return by_size, by_age

    def first_after(self, position: int) -> RetentionMark | None:
        """Return the first retention sample after message ``position``, or None."""
        offset = bisect_right(self._marks, position, key=lambda mark: mark.position)
        return self._marks[offset] if offset < len(self._marks) else None

    def at_time(self, stamp: int) -> RetentionMark | None:
        """Return the last retention sample at or before ``stamp`` (ms), or else the first one.

        Return None if there are none.
        """
        if not self._marks:
            return None
        return self._marks[max(0, bisect_right(self._marks, stamp, key=lambda mark: mark.stamp) - 1)]

    def mean_message_bytes(self, end: int, first: int = 0) -> float:
        """Return the average message size from the last retention sample at or before ``first`` up to ``end``."""
        if not self._marks:
            return 0.0
        mark = self._marks[max(0, bisect_right(self._marks, first, key=lambda mark: mark.position) - 1)]
        return (self.total - mark.size) / (end - mark.position) if mark.position < end else 0.0

    def trim_below(self, position: int) -> None:
        """Drop the retention samples that cover only messages below ``position``."""
        offset = bisect_right(self._marks, position, key=lambda mark: mark.position) - 1
        if offset > 0:
            del self._marks[:offset]

    def to_ints(self) -> list[int]:
        """Serialize to integers for a snapshot."""
        return [value for mark in self._marks for value in mark]

    @classmethod
    def load(cls, ints: list[int], total: int) -> RetentionMarks:
        """Deserialize the output of ``to_ints``."""
        triples = zip(ints[0::3], ints[1::3], ints[2::3], strict=True)
        return cls([RetentionMark(*triple) for triple in triples], total)


SAMPLE_INTERVAL_BYTES = 1 << 20
MAX_POINTS: Final = 1024
RECORD_OVERHEAD_BYTES: Final = 100
"""The approximate disk space that an entry takes in addition to its payload."""


class LogSize:
    """The cumulative size of a queue's log, sampled once per MiB to bound memory use.

    It is derived only from the log. All entry kinds count, because a message that is requeued endlessly grows
    the log without any publish. ``total`` is the size of all entries ever applied.
    """

    __slots__ = ("_points", "total")

    def __init__(self, total: int = 0, points: Iterable[tuple[int, int]] = ()) -> None:
        self.total = total
        self._points = list(points)
        """(log index, bytes of all entries before it), ascending."""

    def add(self, index: int, payload_bytes: int) -> None:
        """Count the entry at log ``index``."""
        points = self._points
        if not points or self.total - points[-1][1] >= SAMPLE_INTERVAL_BYTES:
            points.append((index, self.total))
            downsample(points, MAX_POINTS)
        self.total += RECORD_OVERHEAD_BYTES + payload_bytes

    def bytes_before(self, index: int) -> int:
        """Return the size of the entries before ``index``, rounded down to a sample.

        For an index that was already trimmed, the result is too high.
        """
        points = self._points
        if not points:
            return self.total
        return points[max(0, bisect_right(points, index, key=itemgetter(0)) - 1)][1]

    def trim_below(self, index: int) -> None:
        """Drop the samples that are needed only for entries below ``index``."""
        offset = bisect_right(self._points, index, key=itemgetter(0)) - 1
        if offset > 0:
            del self._points[:offset]

    def to_ints(self) -> list[int]:
        """Serialize the samples to integers for a snapshot."""
        return [value for point in self._points for value in point]

    @classmethod
    def load(cls, total: int, ints: list[int]) -> LogSize:
        """Deserialize the output of ``to_ints``."""
        return cls(total, zip(ints[0::2], ints[1::2], strict=True))
