"""The jobs of the reader. Each reads a ``LogView`` for a short time, and returns how far it got."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, tee
from operator import itemgetter
from time import thread_time
from typing import ClassVar, Final, Generic, Protocol, Self, TypeVar

from brokers.embedded.engine.control.dead_letter_causes import cause_of
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.messages.searchable_body import SearchGap
from brokers.embedded.engine.core.queue.entries import GAP, JOURNAL, LOST, EntryMessages, split_messages
from brokers.embedded.engine.core.queue.journal import Journal, decode_journal, journal_link
from brokers.embedded.engine.management.reading.sinks import AnySink, StoredMessage
from brokers.embedded.engine.storage.view import LogView

JOB_CPU_S = 0.05
"""The CPU time after which a job returns, so that concurrent searches take turns."""
CHUNK_BYTES = 256 << 10
"""The bytes that are prefiltered together. They fit into the processor's cache."""
SELECTED: Final = 255
"""The value of a selected position in a mask, which has one byte for each position. Other positions are 0."""

EntryPart = tuple[int, int, int, int]
"""A log index, the position of that entry's first message, and the positions [low, high) to read from it."""


class Prefilter:
    """Rules out messages without decoding them. This base class, which threads of the node use, rules out none."""

    def learn(self, header: bytes) -> None:
        """Take note of the content header of a message that had to be examined."""

    def find(self, hints: tuple[bytes, ...], payloads: list[bytes | memoryview]) -> list[int] | None:
        """Return an offset in the joined ``payloads`` for each message that may match, or None if any may."""
        return None


@dataclass
class ScanJob(Generic[AnySink]):
    """Passes to ``sink`` the messages that ``mask``, which starts at ``first``, and their content select."""

    prefilter: ClassVar[Prefilter] = Prefilter()
    selection: MessageSelection
    newest_first: bool
    first: int
    mask: bytes
    index_columns: Sequence[Sequence[int]]
    """See ``PositionIndex.columns``."""
    parts: Sequence[EntryPart]
    """The entries to read instead, in order, if ``index_columns`` is empty."""
    sink: AnySink
    matches_original_key: bool = True

    def __call__(self, view: LogView) -> tuple[int, AnySink, Counter[str]]:
        """Return the boundary between searched and remaining positions, the sink, and the search gaps.

        The job stops before an entry that it cannot read.
        """
        selection = self.selection
        deadline = thread_time() + JOB_CPU_S
        gaps = Counter[str]()
        criteria = HistoryFilter.of(selection, matches_original_key=self.matches_original_key)
        is_filtered = not criteria.matches_all or bool(selection.causes)
        reached = self.first + len(self.mask) if self.newest_first else self.first
        for parts, payloads in self._read_chunks(view):
            for message in self._find_candidates(parts, payloads, criteria.hints):
                if not is_filtered or self._matches(message, criteria, gaps):
                    self.sink.add(message)
                if self.sink.is_full or ((is_filtered or self.sink.decodes) and thread_time() > deadline):
                    reached = message.position if self.newest_first else message.position + 1
                    return reached, self.sink, gaps
            reached = parts[-1][2 if self.newest_first else 3]
            if thread_time() > deadline:
                break
        return reached, self.sink, gaps

    def _list_parts(self) -> Iterator[EntryPart]:
        yield from self.parts
        first = self.first
        mask = self.mask
        step = -1 if self.newest_first else 1
        end = first + len(mask)
        is_dense = 0 not in mask
        for start, index, stride, size, entries in zip(
            *(column[::step] for column in self.index_columns), strict=True
        ):
            numbers = range(entries)
            if start < first or start + entries * size > end:
                numbers = numbers[max(0, first - start) // size : (end - 1 - start) // size + 1]
            for number in numbers[::step]:
                low = base = start + number * size
                high = base + size
                if low < first or high > end:
                    low, high = max(low, first), min(high, end)
                if is_dense or mask.find(SELECTED, low - first, high - first) >= 0:
                    yield index + number * stride, base, low, high

    def _read_chunks(self, view: LogView) -> Iterator[tuple[list[EntryPart], list[bytes | memoryview]]]:
        all_parts, to_read = tee(self._list_parts())
        parts = []
        payloads = []
        size = 0
        for part, payload in zip(all_parts, view.read(map(itemgetter(0), to_read)), strict=False):
            if payload[0] in (LOST, GAP):
                break
            parts.append(part)
            payloads.append(payload)
            if (size := size + len(payload)) >= CHUNK_BYTES:
                yield parts, payloads
                parts = []
                payloads = []
                size = 0
        if parts:
            yield parts, payloads

    def _find_candidates(
        self, parts: list[EntryPart], payloads: list[bytes | memoryview], hints: tuple[bytes, ...]
    ) -> Iterator[StoredMessage]:
        hits = self.prefilter.find(hints, payloads)
        if hits is None:
            for part, payload in zip(parts, payloads, strict=True):
                yield from self._split(part, payload, None)
        elif hits:
            starts = [0, *accumulate(map(len, payloads))]
            offsets: dict[int, list[int]] = {}
            for hit in sorted(hits):
                number = bisect_right(starts, hit) - 1
                offsets.setdefault(number, []).append(hit - starts[number])
            for number, entry_offsets in offsets.items():
                yield from self._split(parts[number], payloads[number], entry_offsets)

    def _split(
        self, part: EntryPart, payload: bytes | memoryview, offsets: list[int] | None
    ) -> Iterator[StoredMessage]:
        """Yield the selected messages of an entry, or only those that contain one of the byte ``offsets``."""
        _, base, low, high = part
        entry = EntryMessages(bytes(payload))
        since = self.selection.since
        until = self.selection.until
        at = entry.stamp / 1000
        if (since is not None and at < since) or (until is not None and at >= until):
            return
        positions: Sequence[int] = range(low, high)
        if offsets is None:
            messages = split_messages(*entry.slice(low - base, high - base))
        else:
            slots = sorted({bisect_right(entry.ends, offset - entry.start) for offset in offsets})
            positions = [base + slot for slot in slots if base + slot in positions]
            messages = [
                split_messages(*entry.slice(position - base, position - base + 1))[0]
                for position in positions
            ]
        step = -1 if self.newest_first else 1
        for position, message in zip(positions[::step], messages[::step], strict=True):
            if self.mask[position - self.first]:
                yield StoredMessage(position, entry.stamp, *message)

    def _matches(self, message: StoredMessage, criteria: HistoryFilter, gaps: Counter[str]) -> bool:
        self.prefilter.learn(message.header)
        try:
            is_match, gap = criteria.examine(*message[2:])
        except WorkLimitExceeded:
            is_match = False
            gap = SearchGap.TOO_MANY_OCCURRENCES
        causes = self.selection.causes
        if not (is_match or gap) or (causes and cause_of(*message[2:]).identity not in causes):
            return False
        if gap is not None:
            gaps[gap] += 1
        return is_match


class JournalSink(Protocol):
    """Collects the events of the messages at positions [``first``, ``end``)."""

    first: int
    end: int
    complete: bool

    def add_older(self, journals: Iterable[Journal]) -> None:
        """Add ``journals``, which are in log order, and precede all that were added before."""


AnyJournalSink = TypeVar("AnyJournalSink", bound=JournalSink)


@dataclass
class JournalJob(Generic[AnyJournalSink]):
    """Reads journal entries backward, because each one links only to its predecessor."""

    ranges: list[tuple[int, int]]
    """The first and last log index of each chain of journals that is still to be read, in log order."""
    pending: list[bytes]
    """The newest journals, which are not in the log yet."""
    sink: AnyJournalSink

    def __call__(self, view: LogView) -> Self:
        """Return the job that continues this one. ``view`` must start at the last of the ``ranges``."""
        payloads = self.pending[::-1]
        self.pending = []
        deadline = thread_time() + JOB_CPU_S
        size = 0
        is_first = True
        while self.ranges and (is_first or (size < CHUNK_BYTES and thread_time() < deadline)):
            first, last = self.ranges[-1]
            payload = bytes(next(view.read([last]), b""))
            previous = 0
            if payload and payload[0] == JOURNAL:
                previous, low, high = journal_link(payload)
                if low < self.sink.end and high > self.sink.first:
                    payloads.append(payload)
                    size += len(payload)
            elif is_first:
                self.sink.complete = False
            else:
                break
            self.ranges[-1:] = [(first, previous)] if first <= previous < last else []
            is_first = False
        self.sink.add_older(map(decode_journal, reversed(payloads)))
        return self
