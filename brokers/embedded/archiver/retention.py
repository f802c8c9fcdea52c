"""Archive retention: delete data older than the retention period, but never a queue's last base snapshot."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from brokers.backup_storage.archive.base_snapshots import base_snapshot_folder
from brokers.backup_storage.archive.manifest import ArchiveSegment
from brokers.backup_storage.archive.manifest_writer import ManifestWriter, load_segment
from brokers.backup_storage.archive.queue_index import ArchivedLogs
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys

FILE_NUMBER_PATTERN: Final = re.compile(r"/([0-9]+)")


def prune(
    store: ArchiveStore,
    keys: Keys,
    manifest: ManifestWriter,
    since: float,
    folders_in_progress: Callable[[], Collection[str]],
) -> None:
    """Delete data that is not needed to restore any time from ``since`` (seconds since the epoch).

    Unreferenced files are deleted too. ``folders_in_progress`` returns the base snapshot folders that are
    still being written.
    """
    archive, head = manifest.segment.archive, manifest.head
    pivot, first, bases, definitions = _scan_segments(store, keys, manifest, since)
    manifest.check_head()  # a store that was not mounted would make every file look unreferenced
    if pivot is not None and head.earliest is not None and pivot.number > head.pivot:
        earliest = max(head.earliest, pivot.rounds[0].moment)
        gaps = tuple(gap for gap in head.gaps if gap.end is None or gap.end > earliest)
        head = replace(head, first=max(first, head.first), pivot=pivot.number, earliest=earliest, gaps=gaps)
        manifest.update_head(head)
    first, loaded = head.first, load_segment(store, keys, archive, head.first)
    first_round = 0 if loaded is None else loaded[0].head.round - len(loaded[0].rounds) + 1
    for folder, low in (("segments", first), ("carry", first), ("chunks", first_round)):
        store.remove(
            archive, [path for path in store.list_folder(archive, folder) if _file_number(path) < low]
        )
    store.remove(archive, [p for p in store.list_folder(archive, "definitions") if p not in definitions])
    base_folders = store.list_folder(archive, "bases")
    # Must be called after listing: otherwise a snapshot started in between would look orphaned.
    in_progress = folders_in_progress()
    for folder in base_folders:
        if folder not in bases and folder not in in_progress:
            store.remove_base_snapshot(archive, folder)


def _scan_segments(
    store: ArchiveStore, keys: Keys, manifest: ManifestWriter, since: float
) -> tuple[ArchiveSegment | None, int, set[str | None], set[str]]:
    """Return the segment that covers ``since``, and the first segment, snapshots and definitions still needed."""
    head = manifest.head
    pivot, first = None, head.first
    bases: set[str | None] = set()
    definitions: set[str] = set()

    def keep(archived_logs: ArchivedLogs) -> None:
        bases.update(
            base_snapshot_folder(base)
            for archived_log in archived_logs.queues.values()
            if (base := archived_log.base)
        )
        definitions.update([archived_logs.definitions.path] if archived_logs.definitions else [])

    for number in range(head.pivot, head.segment + 1):
        if (loaded := load_segment(store, keys, head.archive, number)) is None:
            continue
        segment, carry = loaded
        is_old = head.earliest is not None and segment.rounds and segment.rounds[0].moment <= since
        if is_old and not head.needs_earlier_round(segment.rounds[0]):
            pivot, first = segment, number
            bases.clear()
            definitions.clear()
            for archived_log in carry.queues.values():
                base = archived_log.base
                if base is None or archived_log.end > base.index:
                    first = min(first, head.first if base is None else base.segment)
        keep(carry)
        for round_ in segment.rounds:
            bases |= {base_snapshot_folder(base) for base in round_.bases}
            if round_.definitions is not None:
                definitions.add(round_.definitions.path)
    keep(manifest.archived_logs)
    return pivot, first, bases, definitions


def _file_number(path: str) -> int:
    match = FILE_NUMBER_PATTERN.search(path)
    return int(match[1]) if match is not None else 0
