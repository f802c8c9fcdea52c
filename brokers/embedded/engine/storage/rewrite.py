"""Compact segments by copying their live records to a new file.

Besides live entries, the copy retains removal, truncation and repair markers, and the latest hard states and
snapshots. Once synced, the new file replaces the last source segment. The swap is queued on the writer
thread, like segment deletion, so every record that made the omitted entries obsolete is durable by then.
Readers of the old file are not affected.

When adjacent segments are merged, the earlier ones become obsolete and ``reclaim`` deletes them. A restart
before then replays the same records twice, which is idempotent.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.batch import (
    Item,
    control_record,
    frame_batch,
    hard_state_record,
    index_item,
    item_size,
    snapshot_record,
)
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.copies import append_copies, copy_path, pack_batch_copies
from brokers.embedded.engine.storage.disk import Disk
from brokers.embedded.engine.storage.errors import LogFailed
from brokers.embedded.engine.storage.files import TEMP_SUFFIX, seal_segment
from brokers.embedded.engine.storage.groups import Extent
from brokers.embedded.engine.storage.reading import read_entry_at, read_snapshot_at
from brokers.embedded.engine.storage.segment import SUSPECT_SUFFIX, Segment, SegmentHandle, sidecar_path
from brokers.embedded.engine.storage.sidecar import pack_sidecar
from brokers.embedded.engine.storage.table import GroupSummary, SegmentTable
from brokers.embedded.engine.storage.writer import Writer, WriteRequest

CHUNK_BYTES = 256 << 10
"""Bytes copied per step. The thread then sleeps for as long as the step took, to leave the GIL to the event loop.
"""


class SegmentRewriter:
    """Rewrites adjacent, closed and intact segments as one segment."""

    def __init__(
        self,
        folder: Path,
        catalog: Catalog,
        writer: Writer,
        disk: Disk,
        sources: list[tuple[Segment, SegmentHandle]],
    ) -> None:
        self._folder = folder
        self._catalog = catalog
        self._writer = writer
        self._disk = disk
        self._segments = [segment for segment, _ in sources]
        self._handles = {segment.number: handle for segment, handle in sources}
        self._target = self._segments[-1]
        """The segment that the new file replaces."""
        self._salt = secrets.randbits(32)
        self._size = fmt.SEGMENT_HEADER_BYTES
        self._table = SegmentTable()
        sidecar = sidecar_path(folder, self._target.number)
        self._files = [
            (path.with_name(path.name + TEMP_SUFFIX), path) for path in (self._target.path, sidecar)
        ]
        self._copy_file = copy_path(self._files[0][0])
        self._swap_done = threading.Event()
        self._is_swapped = False

    def run(self) -> int:
        """Rewrite the segments and return the bytes freed. See ``Compactor.compact`` for errors."""
        size_before = sum(segment.size for segment in self._segments)
        try:
            self._copy(self._files[0][0])
            sidecar = pack_sidecar(self._table, self._target.number, self._salt, self._size)
            self._write_sidecar(self._files[1][0], sidecar)
            with self._catalog.lock:
                self._writer.check_open()
                # An empty request acts as a barrier: the swap runs only after all earlier appends are
                # durable.
                self._writer.enqueue(
                    WriteRequest([], 0, None, time.monotonic(), self._install_compacted_file)
                )
        except BaseException:
            for path in (self._copy_file, *(path for path, _ in self._files)):
                path.unlink(missing_ok=True)
            raise
        while not self._swap_done.wait(0.1):
            if self._writer.failure is not None:
                raise LogFailed(self._writer.failure)
        return size_before - self._size if self._is_swapped else 0

    def _write_sidecar(self, path: Path, data: bytes) -> None:
        fd = self._disk.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        try:
            self._disk.write(fd, (data,), 0)
            self._disk.sync_all(fd, path)
        finally:
            self._disk.close(fd)

    def _copy(self, path: Path) -> None:
        fd = self._disk.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        try:
            self._disk.write(fd, (fmt.pack_segment_header(self._target.number, self._salt),), 0)
            chunk = list[Item]()
            size = 0
            started_at = time.monotonic()
            for item in self._live_items():
                chunk.append(item)
                size += item_size(item)
                if size > CHUNK_BYTES:
                    self._write_batch(fd, chunk)
                    self._disk.sync(fd, path)  # One large sync at the end would delay the writer's syncs.
                    with self._catalog.lock:
                        self._writer.check_open()
                    time.sleep(time.monotonic() - started_at)
                    chunk = []
                    size = 0
                    started_at = time.monotonic()
            self._write_batch(fd, chunk)
            self._size = seal_segment(self._disk, fd, path, self._size, self._salt)
        finally:
            self._disk.close(fd)

    def _write_batch(self, fd: int, items: list[Item]) -> None:
        batch = frame_batch(items, self._size, self._salt)
        self._disk.write(fd, batch.buffers, self._size)
        append_copies(self._disk, self._files[0][0], self._salt, pack_batch_copies(batch), sync=False)
        for location in batch.placed_items:
            index_item(self._table, location)
        self._size = batch.end

    def _live_items(self) -> Iterator[Item]:
        """Yield the records for the new file, one group at a time."""
        catalog = self._catalog
        handles = self._handles
        for group in sorted({group for handle in handles.values() for group in handle.index.groups()}):
            summary = _merge_summaries(
                [
                    handle.index.summary(group)
                    for handle in handles.values()
                    if handle.index.contains_group(group)
                ]
            )
            if summary.is_removed:
                yield control_record(fmt.REMOVED, group)
            with catalog.lock:
                state = catalog.groups.get(group)
                if state is None:  # removed in these segments or later
                    continue
                spans = [
                    (span.first, span.last, handles[span.segment])
                    for span in state.spans
                    if span.segment in handles
                ]
                hard_state = state.written_hard_state if state.hard_state_segment in handles else None
                snapshot = handles.get(state.snapshot_segment)
                location = state.snapshot
            if summary.truncated_from is not None:
                yield control_record(fmt.TRUNCATE, group, summary.truncated_from)
            for first, last, handle in spans:
                for index in range(first, last + 1):
                    offset, length = handle.index.locate(group, index)
                    yield read_entry_at(catalog, (handle, offset, length), group, index)
            if snapshot is not None and location is not None:
                yield snapshot_record(read_snapshot_at(catalog, snapshot, group, location))
            if hard_state is not None:
                yield hard_state_record(hard_state)
            if summary.is_repaired:
                yield control_record(fmt.REPAIRED, group)
            if summary.damaged_from is not None:
                yield control_record(fmt.DAMAGED, group, summary.damaged_from)

    # The methods below run on the writer thread.

    def _install_compacted_file(self) -> None:
        """Replace the last source segment with the compacted file, unless a source is corrupt or being deleted."""
        catalog = self._catalog
        target = self._target
        with catalog.lock:
            self._is_swapped = not any(
                segment.has_unidentified_loss
                or segment.number in catalog.pending_deletion
                or catalog.segments.get(segment.number) is not segment
                for segment in self._segments
            )
            if self._is_swapped:
                # readers must not pair the new file with the old index
                target.handle = self._handles[target.number]
        if self._is_swapped:
            self._writer.deleted_files.add(target)
            # A crash between the two renames is safe: recovery ignores an index file whose salt differs from
            # its segment's.
            for path, final_path in self._files:
                self._disk.rename(path, final_path)
            # The old segment needs its copy file until it is replaced. Recovery completes the last rename.
            self._disk.sync_folder(self._folder)
            if self._copy_file.exists():
                self._disk.rename(self._copy_file, copy_path(target.path))
            else:  # A full disk has prevented the copies.
                copy_path(target.path).unlink(missing_ok=True)
            self._disk.sync_folder(self._folder)
            target.path.with_suffix(SUSPECT_SUFFIX).unlink(missing_ok=True)
            old_id_index = target.id_index_path
            with catalog.lock:
                self._update_catalog()
            old_id_index.unlink(missing_ok=True)  # After the update: see ``IdIndexFiles.write``.
        else:
            for path, _ in self._files:
                self._disk.remove(path)
            self._copy_file.unlink(missing_ok=True)
        self._swap_done.set()

    def _update_catalog(self) -> None:
        """Update the in-memory segment and snapshot locations to refer to the compacted file."""
        catalog = self._catalog
        target = self._target
        tables = self._table.tables
        target.salt = self._salt
        target.size = self._size
        target.table = None
        target.handle = None
        catalog.open_segments.drop(target.number)
        catalog.suspects.discard(target.number)
        for group, table in tables.items():
            state = catalog.groups.get(group)
            if state is not None and state.snapshot_segment in self._handles:
                state.snapshot = table.snapshot
                state.snapshot_segment = target.number
        if len(self._segments) > 1:
            self._release_merged_segments()
        catalog.needs_reclaim = True

    def _release_merged_segments(self) -> None:
        """Transfer all references to the target segment, so that the earlier segments can be reclaimed."""
        catalog = self._catalog
        target = self._target
        tables = self._table.tables
        for segment in self._segments:
            segment.live_spans = 0
            segment.removed_groups = set()
            segment.truncated_groups = set()
            segment.repaired_groups = set()
        target.removed_groups = {group for group, table in tables.items() if table.is_removed}
        target.truncated_groups = {
            group for group, table in tables.items() if table.truncated_from is not None
        }
        target.repaired_groups = {group for group, table in tables.items() if table.is_repaired}
        for group in tables:
            state = catalog.groups.get(group)
            if state is not None:
                if state.hard_state_segment in self._handles:
                    state.hard_state_segment = target.number
                state.spans = self._relocate_spans(state.spans)

    def _relocate_spans(self, spans: list[Extent]) -> list[Extent]:
        """Return a group's entry ranges, with those in the merged segments reassigned to the new segment."""
        target = self._target
        relocated = list[Extent]()
        for span in spans:
            if span.segment in self._handles:
                if (
                    relocated
                    and relocated[-1].segment == target.number
                    and relocated[-1].last == span.first - 1
                ):
                    relocated[-1].last = span.last
                    continue
                span.segment = target.number
                target.live_spans += 1
            relocated.append(span)
        return relocated


def _merge_summaries(summaries: list[GroupSummary]) -> GroupSummary:
    """Combine a group's removal, truncation, damage and repair markers from summaries in log order."""
    summary = summaries[0]
    for later in summaries[1:]:
        if later.is_removed:
            summary = later
            continue
        truncations = [index for index in (summary.truncated_from, later.truncated_from) if index is not None]
        damaged_from = (
            later.damaged_from
            if later.is_repaired or later.damaged_from is not None
            else summary.damaged_from
        )
        summary = later._replace(
            is_removed=summary.is_removed,
            is_repaired=summary.is_repaired or later.is_repaired,
            damaged_from=damaged_from,
            truncated_from=min(truncations, default=None),
        )
    return summary
