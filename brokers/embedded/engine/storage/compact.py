"""Select segments for compaction.

A segment interleaves all groups of a node, so one unconsumed message, such as a dead letter, would pin the
whole segment on disk. Compaction copies only the live records to a new file (see ``rewrite``). Compaction and
restarts leave small segments, which are merged because every file adds to the cost of deleting others.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path

from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.disk import Disk
from brokers.embedded.engine.storage.rewrite import SegmentRewriter
from brokers.embedded.engine.storage.segment import Segment
from brokers.embedded.engine.storage.writer import Writer

SCAN_TIME_LIMIT_S = 0.1
"""Time limit for one ``find_sparse_segments`` call. With thousands of groups, it covers only a few segments."""
SMALL_SEGMENT_DIVISOR = 4
"""A segment is small if it is at most 1/N of the full segment size."""
MAX_MERGED_SEGMENTS = 64
"""Maximum number of segments in one merge. All of their files are open during the merge."""


class Compactor:
    """Finds sparse or small segments and rewrites them, one compaction at a time."""

    def __init__(
        self, folder: Path, catalog: Catalog, writer: Writer, disk: Disk, segment_bytes: int
    ) -> None:
        self._folder = folder
        self._catalog = catalog
        self._writer = writer
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._compaction_lock = threading.Lock()
        self._scan_lock = threading.Lock()
        self._scanned: dict[int, int] = {}
        """Maps a closed segment to its ``release_count`` at the last scan (-1 if never scanned).

        The least recently scanned comes first. Guarded by ``_scan_lock``.
        """

    def find_sparse_segments(self, max_live_ratio: float) -> list[int]:
        """Return the segments whose ratio of live bytes is at most ``max_live_ratio``, oldest first.

        Each call scans a few of the segments that had entries released since their last scan. This reads
        indexes from disk, so do not call it on an event loop thread.
        """
        with self._scan_lock:
            return sorted(self._scan(max_live_ratio))

    def _scan(self, max_live_ratio: float) -> list[int]:
        catalog = self._catalog
        scanned = self._scanned
        with catalog.lock:
            closed = {
                number: segment
                for number, segment in catalog.segments.items()
                if number != self._writer.active_segment_number and self._is_intact(segment)
            }
        for number in scanned.keys() - closed.keys():
            del scanned[number]
        for number in closed:
            scanned.setdefault(number, -1)
        numbers = []
        deadline = time.monotonic() + SCAN_TIME_LIMIT_S
        for number in [number for number in scanned if scanned[number] != closed[number].release_count]:
            segment = closed[number]
            released = segment.release_count
            del scanned[number]
            if self._live_bytes(segment) <= max_live_ratio * segment.size:
                numbers.append(number)
            else:
                scanned[number] = released
            if time.monotonic() > deadline:
                break
        return numbers

    def _is_intact(self, segment: Segment) -> bool:
        """Return whether the segment has no known damage. The disk scan compacts a suspect one after its repair."""
        return not segment.has_unidentified_loss and segment.number not in self._catalog.suspects

    def _live_bytes(self, segment: Segment) -> int:
        """Return the number of bytes that compacting the segment would retain."""
        catalog = self._catalog
        number = segment.number
        with catalog.lock:
            if catalog.segments.get(number) is not segment:
                return segment.size
            index = catalog.open_segments.get(segment).index
        live_bytes = fmt.SEGMENT_HEADER_BYTES
        for group in index.groups():
            live_bytes += 2 * fmt.RECORD_OVERHEAD
            with catalog.lock:
                state = catalog.groups.get(group)
                if state is None:
                    continue
                if state.snapshot_segment == number and state.snapshot is not None:
                    live_bytes += state.snapshot.length
                spans = [(span.first, span.last) for span in state.spans if span.segment == number]
            for first, last in spans:
                live_bytes += (last - first + 1) * fmt.RECORD_OVERHEAD + sum(
                    index.locate_range(group, first, last)[1]
                )
        return live_bytes

    def find_small_segments(self, min_count: int) -> list[int]:
        """Return the oldest sequence of at least ``min_count`` adjacent small segments, or an empty list.

        Pass the result to ``compact`` to merge the segments.
        """
        numbers: list[int] = []
        total = 0
        with self._catalog.lock:
            for number, segment in sorted(self._catalog.segments.items()):
                is_mergeable = (
                    segment.size <= self._segment_bytes // SMALL_SEGMENT_DIVISOR and self._is_intact(segment)
                )
                if (
                    number == self._writer.active_segment_number
                    or number in self._catalog.pending_deletion
                    or not is_mergeable
                ):
                    if len(numbers) >= min_count:
                        return numbers
                    numbers = []
                    total = 0
                    continue
                if len(numbers) == MAX_MERGED_SEGMENTS or total + segment.size > self._segment_bytes // 2:
                    if len(numbers) >= min_count:
                        return numbers
                    numbers = []
                    total = 0
                numbers.append(number)
                total += segment.size
        return []  # the active segment is last and ends any sequence

    def compact(self, *numbers: int) -> int:
        """Rewrite adjacent closed segments as one, without released entries. Return the bytes freed.

        Return 0 if a segment was deleted in the meantime or another compaction is running. This blocks for
        twice the copy time, so do not call it on an event loop thread.

        Raises:
            DamagedRecord: If a live record is corrupt.
            OSError: If the disk is full. The old files are retained.
            LogClosed: If the log is closed.
            LogFailed: If the log has failed.
        """
        if not self._compaction_lock.acquire(blocking=False):
            return 0
        try:
            return self._rewrite(sorted(numbers))
        finally:
            self._compaction_lock.release()

    def _rewrite(self, numbers: list[int]) -> int:
        catalog = self._catalog
        with catalog.lock:
            self._writer.check_open()
            between = [number for number in catalog.segments if numbers[0] <= number <= numbers[-1]]
            # Recovery replays segments in order, so a record must never move past a segment that is not part
            # of the merge.
            if sorted(between) != numbers or self._writer.active_segment_number in numbers:
                return 0
            segments = [catalog.segments[number] for number in numbers]
            if any(
                segment.has_unidentified_loss for segment in segments
            ):  # a clean copy would hide the data loss
                return 0
            for number in numbers:
                catalog.open_segments.drop(number)  # Reopening verifies the index file.
            sources = [(segment, catalog.open_segments.get(segment)) for segment in segments]
            # opening may rebuild an index and detect corruption
            if any(segment.has_unidentified_loss for segment in segments):
                return 0
        released = segments[-1].release_count
        freed_bytes = SegmentRewriter(self._folder, catalog, self._writer, self._disk, sources).run()
        with self._scan_lock:
            self._scanned[numbers[-1]] = released
        return freed_bytes

    def wait(self) -> None:
        """Wait for the running compaction, which aborts soon after the log is closed."""
        with self._compaction_lock:
            pass
