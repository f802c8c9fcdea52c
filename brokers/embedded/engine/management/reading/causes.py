"""Counts all messages of a queue by dead-letter cause, and reads each of them only once.

The index has one byte per position. It exists only in the memory of the leader's node, and is rebuilt on demand.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter
from time import monotonic
from typing import Final

from brokers.embedded.engine.control.dead_letter_causes import HISTOGRAM_BUCKETS, MAX_GROUPS, Cause
from brokers.embedded.engine.control.message_rows import Bucket, DeadLetterGroup, DeadLetterSummary
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.management.reading import masks
from brokers.embedded.engine.management.reading.scanner import Scanner, Source
from brokers.embedded.engine.management.reading.sinks import CauseLabels
from brokers.embedded.engine.node.pacing import Pacer

BLOCK_POSITIONS = 4096
MIN_BLOCK_POSITIONS: Final = 100
"""A shorter block is read again with the messages after it, so that a trickle does not create a block for each."""
MAX_RECENT_GROUPS: Final = 50
CAUSE_OVERHEAD_BYTES: Final = 800
UNWATCHED_AFTER_S: Final = 10.0
BUSY_PAUSE_S: Final = 2.0
"""The pause after each block if no CPU is idle and no page is waiting for the result."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Total:
    exception: str
    count: int
    position: int
    oldest: int
    newest: int


class _Block:
    """The causes of the messages at positions [``first``, ``end``). Times (ms) are exact to one second."""

    def __init__(self, sink: CauseLabels, unreadable: int) -> None:
        self.labels = bytes(sink.labels.strip(b"\0"))
        self.end = sink.first + len(sink.labels.rstrip(b"\0"))
        self.first = self.end - len(self.labels)
        self.causes = sink.causes
        self.unreadable = unreadable
        seconds = sorted(sink.seconds.values())
        self.offsets = array("H", [position - self.first for position, _ in seconds])
        self.stamps = array("q", sorted(stamp for _, stamp in seconds))
        self.memory_bytes = len(self.labels) + 10 * len(seconds)
        self.memory_bytes += sum(CAUSE_OVERHEAD_BYTES + 2 * sum(map(len, cause)) for cause in self.causes)
        self.recount()

    def recount(self) -> None:
        self.totals: dict[Cause, _Total] = {}
        for cause, (label, exception) in self.causes.items():
            if count := self.labels.count(label):
                offsets = self.labels.find(label), self.labels.rfind(label)
                oldest, newest = (self.stamps[bisect_right(self.offsets, offset) - 1] for offset in offsets)
                self.totals[cause] = _Total(exception, count, self.first + offsets[0], oldest, newest)
        self.count = sum(total.count for total in self.totals.values())

    def count_before(self, stamp: float) -> int:
        second = bisect_left(self.stamps, stamp)
        if second == len(self.stamps):
            return self.count
        return self.offsets[second] - self.labels.count(0, 0, self.offsets[second])


class CauseIndex:
    """The causes of one queue's messages. ``has_room(index)`` returns whether the index may grow."""

    def __init__(self, source: Source, has_room: Callable[[CauseIndex], bool]) -> None:
        self.replica = source.replica
        self.leader = source.replica.leader
        self.memory_bytes = 0
        self.requested_at = -UNWATCHED_AFTER_S
        self.end = 0
        """The queue's next position when the last update started."""
        self.task: asyncio.Task[None] | None = None
        self._source = source
        self._has_room = has_room
        self._blocks: list[_Block] = []
        self._settled_total = -1
        self._summary: DeadLetterSummary | None = None
        """The cached result, which is valid while the queue and the blocks are unchanged."""

    @property
    def is_watched(self) -> bool:
        return monotonic() - self.requested_at < UNWATCHED_AFTER_S

    def start_update(self) -> asyncio.Task[None]:
        """Start to label the new messages, unless that is in progress."""
        if self.task is None or self.task.done():
            self.task = asyncio.create_task(self._update())
            self.task.add_done_callback(self._log_failure)
        return self.task

    def _log_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.warning("cannot count the dead letters of Raft group %s", self.replica.group, exc_info=error)

    def select(self, causes: Iterable[str], first: int, end: int) -> bytes | None:
        """Return the mask of the queued messages in [first, end) with these causes, or None if unknown."""
        labeled = bytearray(end - first)
        mask = bytearray(end - first)
        wanted = set(causes)
        low, high = bisect_right(self._blocks, first, key=attrgetter("end")), self._count_blocks_before(end)
        if sum(len(block.causes) for block in self._blocks[low:high]) > BLOCK_POSITIONS // 4:
            return None  # Comparing so many causes would take too long for the event loop.
        for block in self._blocks[low:high]:
            labels = block.labels[max(0, first - block.first) : end - block.first]
            part = slice(max(0, block.first - first), block.end - first)
            labeled[part] = labels
            mask[part] = masks.select(
                labels, {label for cause, (label, _) in block.causes.items() if cause.identity in wanted}
            )
        queued = self.replica.state.settled.gaps(first, end)
        return (
            None
            if any(labeled.find(0, low - first, high - first) >= 0 for low, high in queued)
            else bytes(mask)
        )

    def _count_blocks_before(self, position: int) -> int:
        return bisect_left(self._blocks, position, key=attrgetter("first"))

    def _remove(self, block: _Block) -> None:
        number = self._count_blocks_before(block.first)
        if self._blocks[number : number + 1] == [block]:
            del self._blocks[number]
            self.memory_bytes = self.memory_bytes - block.memory_bytes
            self._summary = None

    async def drop_settled(self) -> None:
        state = self.replica.state
        pacer = Pacer()
        if self._settled_total == (settled_total := state.settled_total):
            return
        for block in tuple(self._blocks):
            if (
                len(block.labels) - state.settled.count(block.first, block.end)
                != block.count + block.unreadable
            ):
                queued = masks.to_mask(state.settled.gaps(block.first, block.end), block.first, block.end)
                block.labels = masks.intersect(block.labels, queued)
                self._summary = None
                block.recount()
                if not block.count:
                    self._remove(block)
            await pacer.pace()
        self._settled_total = settled_total

    async def _update(self) -> None:
        """Label the messages that no block covers, newest first, because an incident's cause is among those."""
        await self.drop_settled()
        state = self.replica.state
        blocks = self._blocks
        pacer = Pacer()
        if sum(block.count for block in blocks) == state.messages and self.end == state.next_position:
            return
        if blocks and blocks[-1].end < state.next_position and len(blocks[-1].labels) < MIN_BLOCK_POSITIONS:
            self._remove(blocks[-1])
        self.end = end = state.next_position
        while end > state.settled.floor and self.replica.leader is self.leader:
            number = self._count_blocks_before(end)
            below = blocks[number - 1] if number else None
            if below is not None and below.end >= end:
                if below.unreadable:  # The messages may have been repaired.
                    self._remove(below)
                else:
                    end = below.first
            elif end - 1 in state.settled:
                end = state.settled.previous_bound(end)
            elif self._has_room(self):
                end = await self._add_block(max(end - BLOCK_POSITIONS, below.end if below else 0), end)
            elif below is None:
                return
            else:
                self._remove(blocks[0])
            await pacer.pace()

    async def _add_block(self, first: int, end: int) -> int:
        """Label the newest messages in [first, end), and return the position at which that stopped."""
        scanner = Scanner(self._source, MessageSelection(first=first, end=end), newest_first=True)
        sink = await scanner.fill(CauseLabels(first=first, labels=bytearray(end - first)))
        if sink.causes:
            block = _Block(sink, scanner.gaps.total())
            insort(self._blocks, block, key=attrgetter("first"))
            self.memory_bytes = self.memory_bytes + block.memory_bytes
            self._summary = None
            self._settled_total = -1
        if self._source.reader.has_normal_priority and not self.is_watched:
            await asyncio.sleep(BUSY_PAUSE_S)
        return first if scanner.is_done else scanner.end

    async def summarize(self) -> DeadLetterSummary:
        """Return the largest and the latest causes, and a histogram of their arrival times."""
        await self.drop_settled()
        state = self.replica.state
        summary = self._summary
        pacer = Pacer()
        is_counting = self.task is not None and not self.task.done()
        messages = state.messages - (
            state.next_position - self.end - state.settled.count(self.end, state.next_position)
        )
        if summary is not None and (summary.counted, summary.end, summary.is_counting) == (
            messages,
            self.end,
            False,
        ):
            return summary
        blocks = tuple(self._blocks)
        end = self.end
        totals: dict[Cause, _Total] = {}
        for block in blocks:
            for cause, part in block.totals.items():
                total = totals.setdefault(cause, _Total(part.exception, 0, part.position, part.oldest, 0))
                total.count = total.count + part.count
                total.newest = max(total.newest, part.newest)
                total.oldest = min(total.oldest, part.oldest)
                if total.exception != part.exception:
                    total.exception = cause.exception
            await pacer.pace()
        # A cause that has just begun must be listed even if it is still small.
        listed = dict(heapq.nlargest(MAX_GROUPS, totals.items(), lambda item: item[1].count))
        listed.update(heapq.nlargest(MAX_RECENT_GROUPS, totals.items(), lambda item: item[1].newest))
        groups = tuple(
            DeadLetterGroup(
                id=cause.identity,
                **cause._replace(exception=total.exception)._asdict(),
                count=total.count,
                position=total.position,
                oldest=total.oldest / 1000,
                newest=total.newest / 1000,
            )
            for cause, total in listed.items()
        )
        counted = sum(total.count for total in totals.values())
        over_time = await _build_histogram(blocks, list(totals.values())) if totals else ()
        self._summary = DeadLetterSummary(
            groups, len(totals), counted, messages, end, over_time, is_counting=is_counting
        )
        return self._summary


async def _build_histogram(blocks: Iterable[_Block], totals: list[_Total]) -> tuple[Bucket, ...]:
    oldest = min(total.oldest for total in totals)
    newest = max(total.newest for total in totals)
    width = max(1000, (newest - oldest) // HISTOGRAM_BUCKETS + 1)
    starts = range(oldest, newest + 1, width)
    counts = Counter[int]()
    pacer = Pacer()
    for block in blocks:
        for start in starts[
            max(0, block.stamps[0] - oldest) // width : (block.stamps[-1] - oldest) // width + 1
        ]:
            counts[start] += block.count_before(start + width) - block.count_before(start)
        await pacer.pace()
    return tuple(Bucket(at=start / 1000, seconds=width / 1000, count=counts[start]) for start in starts)
