"""Builds the identifier index of each log segment in the background.

See docs/design/messages.md#identifier-index.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from math import inf
from pathlib import Path
from time import monotonic, thread_time
from typing import Final, NamedTuple

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP
from brokers.embedded.engine.management.reading import jobs
from brokers.embedded.engine.management.reading.id_keys import WHOLE_ENTRY, list_entry_keys
from brokers.embedded.engine.management.reading.process import Reader
from brokers.embedded.engine.storage.format import ENTRY
from brokers.embedded.engine.storage.id_index import (
    BlockBuilder,
    IdIndexFiles,
    IdIndexReader,
    SegmentId,
    create_hasher,
    read_records,
)
from brokers.embedded.engine.storage.view import LogView

ID_INDEX_FORMAT: Final = 19
"""Older releases would not delete an index with its segment. From this format on, they cannot start any more."""
UPDATE_INTERVAL_S: Final = 2.0
MIN_BACKLOG_BYTES = 4 << 20
"""Searching fewer unindexed bytes is fast, so they do not justify starting the reader."""
BUSY_PAUSE_S: Final = 60.0
"""The pause if no CPU is idle, unless a lookup needs the index."""
FAILURE_PAUSE_S: Final = 60.0
DEMAND_TIMEOUT_S: Final = 10.0
"""For this long after a lookup has met unindexed records, indexing has the priority of a search."""

_log = logging.getLogger(__name__)


def encode_location(record_offset: int, slot: int) -> int:
    """Return an offset within a record that stands for one of its messages, or for ``WHOLE_ENTRY``."""
    return record_offset + slot - WHOLE_ENTRY


class NewBlock(NamedTuple):
    file_offset: int
    data: bytes
    """Empty if no further record can be indexed."""
    indexed_end: int


@dataclass
class IndexJob:
    """Builds the next block for the first ``size`` bytes of a segment, which is the only file of the view."""

    path: Path
    salt: int
    size: int
    verified_end: int
    """The blocks for the records before this offset need not be verified again."""

    def __call__(self, view: LogView) -> NewBlock:
        [descriptor] = view.descriptors
        with IdIndexReader(self.path, descriptor) as index:
            index.verify(self.verified_end)
        deadline = thread_time() + jobs.JOB_CPU_S
        block = BlockBuilder(index.indexed_end)
        hasher_for = cache(partial(create_hasher, self.salt))
        for offset, header, payload in read_records(descriptor, self.salt, block.start, self.size):
            block.cover(offset, header)
            if (header.type, header.kind) == (ENTRY, KIND_DATA) and header.group != METADATA_GROUP:
                hash_key = hasher_for(header.group)
                for slot, key in list_entry_keys(payload):
                    block.add(hash_key(key), encode_location(offset, slot))
            if thread_time() > deadline:
                break
        if (
            block.end == block.start
        ):  # After a damaged header, the rest is indexed when compaction has copied it.
            return NewBlock(index.valid_bytes, b"", max(block.end, self.size))
        return NewBlock(index.valid_bytes, block.pack(descriptor), block.end)


class IdIndexer:
    """Keeps the indexes close to the end of the log, while ``is_allowed()``. Call ``update`` periodically."""

    def __init__(self, files: IdIndexFiles, reader: Reader, is_allowed: Callable[[], bool]) -> None:
        self.files = files
        self._reader = reader
        self._is_allowed = is_allowed
        self._indexed_ends: dict[SegmentId, int] = {}
        """The indexing progress of each segment. It only schedules work: lookups verify the files themselves."""
        self._is_due = False
        self._expected_job_count = reader.job_count
        """The reader's ``job_count``, unless a search has used the reader meanwhile."""
        self._demanded_until = -inf
        self._busy_until = -inf
        self._failed_until = -inf

    def report_unindexed(self, segment: SegmentId, indexed_end: int) -> None:
        """Record that a lookup found no valid index for the records from the offset ``indexed_end`` on."""
        self._demanded_until = monotonic() + DEMAND_TIMEOUT_S
        if segment in self._indexed_ends:
            self._indexed_ends[segment] = min(self._indexed_ends[segment], indexed_end)

    async def update(self) -> None:
        """Index the records that the log has now, if they are many. The newest segment is the first."""
        sizes = self.files.list_segments()
        self._indexed_ends = {segment: self._indexed_ends.get(segment, 0) for segment in sizes}
        has_backlog = sum(sizes.values()) - sum(self._indexed_ends.values()) >= MIN_BACKLOG_BYTES
        self._is_due |= has_backlog
        if not self._is_due:
            return
        for segment in sorted(sizes, reverse=True):
            while self._indexed_ends[segment] < sizes[segment]:
                if not self._may_work():
                    return
                await self._extend(segment, sizes[segment])
        self._is_due = has_backlog  # One more round indexes the end of a burst, while the reader is running.

    def _may_work(self) -> bool:
        now = monotonic()
        if now < self._failed_until or not self._is_allowed():
            return False
        if self._reader.has_normal_priority:
            self._busy_until = now + BUSY_PAUSE_S
        is_searching = self._reader.job_count != self._expected_job_count
        self._expected_job_count = self._reader.job_count
        return now < self._demanded_until or (now >= self._busy_until and not is_searching)

    async def _extend(self, segment: SegmentId, size: int) -> None:
        try:
            self._indexed_ends[segment] = await self._add_block(segment, size)
        except (OSError, ControlError) as error:
            _log.warning(
                "cannot write %s, so lookups by ID are slower; indexing resumes in %d s: %s",
                self.files.path_of(segment),
                FAILURE_PAUSE_S,
                error,
            )
            self._failed_until = monotonic() + FAILURE_PAUSE_S
            self._indexed_ends[segment] = (
                size  # The other segments go first. The next lookup reports this one.
            )

    async def _add_block(self, segment: SegmentId, size: int) -> int:
        """Write the next block of a segment's index, and return the offset of the first record after it."""
        job = IndexJob(self.files.path_of(segment), segment.salt, size, self._indexed_ends[segment])
        async with self._reader.slots:
            handle = await asyncio.to_thread(self.files.open_segment, segment)
            if handle is None:
                return size
            view = LogView(METADATA_GROUP, descriptors=[handle.fd], handles=[handle])
            self._expected_job_count += 1
            block = await self._reader.run(job, view, is_small=False)
        if block.data:
            await asyncio.to_thread(self.files.write, segment, block.file_offset, block.data)
        return block.indexed_end
