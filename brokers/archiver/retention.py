"""Archive retention: delete data older than the retention period, but never a queue's last base snapshot.

Pruning runs in time slices between rounds. The head excludes the expired times before any of their files is
deleted, so a pass can be abandoned at any step.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Generator, Iterator
from dataclasses import replace
from typing import Final

from brokers.backup_storage.archive.base_snapshots import base_snapshot_folder
from brokers.backup_storage.archive.coverage import retention_start
from brokers.backup_storage.archive.manifest import ArchiveSegment
from brokers.backup_storage.archive.manifest_writer import ManifestWriter, load_segment
from brokers.backup_storage.archive.queue_index import ArchivedLogs
from brokers.backup_storage.archive.store import FILE_PATTERN, FOLDER_PATTERN, ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.store import PARTIAL_SUFFIX
from brokers.system import clock
from brokers.text.translatable import gettext as _

PRUNE_INTERVAL_S: Final = 3600.0
URGENT_PRUNE_INTERVAL_S: Final = 60.0
"""The interval between passes while the store may be full."""
TIME_SLICE_S: Final = 0.25
"""Approximate time for which pruning may delay a round."""
URGENT_TIME_SLICE_S: Final = 2.0
"""The time slice while the store may be full, or once a pass has taken longer than ``PRUNE_INTERVAL_S``."""
FILE_NUMBER_PATTERN: Final = re.compile(r"/([0-9]+)")

_Loaded = tuple[ArchiveSegment, ArchivedLogs]


class Pruner:
    """Deletes the expired and the unreferenced files of one archive.

    ``folders_in_progress`` returns the base snapshot folders that the manifest does not record yet.
    """

    def __init__(
        self, store: ArchiveStore, keys: Keys, folders_in_progress: Callable[[], Collection[str]]
    ) -> None:
        self._store = store
        self._keys = keys
        self._folders_in_progress = folders_in_progress
        self._manifest: ManifestWriter
        self._steps: Iterator[None] | None = None
        """The pass in progress."""
        self.error = ""
        """The error that ended a pass, until another one completes."""
        self._started_at = -math.inf
        self._retention_s = 0.0
        self._last_references: dict[str, int] = {}
        """The last segment that refers to each base snapshot folder, among those that were read."""
        self._first_read = 0
        self._last_read = 0, ""
        """The number of the last segment in ``_last_references``, and the hash of all rounds before it."""

    @property
    def is_in_progress(self) -> bool:
        return self._steps is not None

    def restart(self) -> None:
        """Start the pass in progress again, because the archive may have changed."""
        if self._steps is not None:
            self._steps = None
            self._started_at = -math.inf

    def run(self, manifest: ManifestWriter, retention_s: float, *, is_urgent: bool) -> None:
        """Prune for one time slice, if that is due. The store must have the head of ``manifest``.

        Raises BackupError, which ends the pass.
        """
        self._manifest = manifest
        now = clock.monotonic()
        is_due = now - self._started_at >= (URGENT_PRUNE_INTERVAL_S if is_urgent else PRUNE_INTERVAL_S)
        if retention_s != self._retention_s or (is_due and self._steps is None):
            self._steps = self._prune()
            self._started_at = now
            self._retention_s = retention_s
        is_overdue = now - self._started_at > PRUNE_INTERVAL_S
        deadline = now + (URGENT_TIME_SLICE_S if is_urgent or is_overdue else TIME_SLICE_S)
        steps, self._steps = self._steps, None
        for _step in steps or ():
            if clock.monotonic() >= deadline:
                self._steps = steps
                return

    def _prune(self) -> Iterator[None]:
        """Run one pass. Rounds are written at each ``yield``, and may replace the manifest and its head."""
        problem = yield from self._advance_pivot()
        head = self._manifest.head
        first = self._load(head.first)
        pivot = self._load(head.pivot)
        yield
        yield from self._delete_below("chunks", _first_round(first))
        yield from self._delete_below("segments", head.first)
        yield from self._delete_below("carry", head.first)
        # A definitions file has the number of its round. Only the pivot's initial one can be older and needed.
        initial = pivot[1].definitions if pivot is not None else None
        yield from self._delete_below("definitions", _first_round(pivot), initial.path if initial else "")
        yield from self._delete_base_snapshots(pivot)
        self.error = problem

    def _load(self, number: int) -> _Loaded | None:
        arguments = self._store, self._keys, self._manifest.head.archive, number
        if (loaded := load_segment(*arguments)) is None:
            self._manifest.check_head()  # a store that was not mounted would make files look unreferenced
            return load_segment(*arguments)
        return loaded

    def _advance_pivot(self) -> Generator[None, None, str]:
        """Find the last segment that covers the start of the retention period, and make it the pivot.

        Return the reason if only an operator may delete the expired segments, or else an empty string.
        """
        head = self._manifest.head
        if head.earliest is None:
            return ""
        since = retention_start(head.gaps, head.moment, self._retention_s)
        low, high = head.pivot, head.segment
        while low < high:
            middle = (low + high + 1) // 2
            is_old = False
            for number in range(middle, high + 1):
                loaded = self._load(number)
                yield
                if loaded is not None and loaded[0].rounds:
                    is_old = loaded[0].rounds[0].moment <= since
                    break
            low, high = (number, high) if is_old else (low, middle - 1)
        if low > head.pivot and (yield from self._has_lost_cluster(head.pivot, low)):
            return _(
                "it has the last data of an earlier cluster ID. Restore any data that you need, then start a new "
                "archive with 'mqconsole archive on --new'"
            )
        for number in range(low, head.pivot, -1):
            if (loaded := self._load(number)) is not None and self._try_pivot(*loaded, since):
                break
            yield
        return ""

    def _has_lost_cluster(self, first: int, last: int) -> Generator[None, None, bool]:
        """Return whether the cluster ID changes in these segments, except by a promotion, which keeps the data."""
        cluster_id = ""
        epoch = 0
        for number in range(first, last + 1):
            if (loaded := self._load(number)) is not None:
                if cluster_id not in ("", loaded[0].cluster_id) and loaded[0].head.epoch <= max(epoch, 1):
                    return True
                cluster_id = loaded[0].cluster_id
                epoch = loaded[0].head.epoch
            yield
        return False

    def _try_pivot(self, segment: ArchiveSegment, carry: ArchivedLogs, since: float) -> bool:
        """Exclude the times before ``segment`` from the head, unless recovery needs an earlier round."""
        head = self._manifest.head
        first = segment.number
        is_old = segment.rounds and segment.rounds[0].moment <= since
        if head.earliest is None or not is_old or head.needs_earlier_round(segment.rounds[0]):
            return False
        for archived_log in carry.queues.values():
            base = archived_log.base
            if base is None or archived_log.end > base.index:
                first = min(first, head.first if base is None else base.segment)
        earliest = max(head.earliest, segment.rounds[0].moment)
        gaps = tuple(gap for gap in head.gaps if gap.end is None or gap.end > earliest)
        self._manifest.check_head()
        self._manifest.update_head(
            replace(head, first=max(first, head.first), pivot=segment.number, earliest=earliest, gaps=gaps)
        )
        return True

    def _delete_below(self, folder: str, low: int, retained: str = "") -> Iterator[None]:
        """Delete the files with a number below ``low``, and the temporary files of a writer that was killed."""
        archive = self._manifest.head.archive
        for path, _size in self._store.walk(archive, folder):
            is_archive_file = FILE_PATTERN.fullmatch(path.removesuffix(PARTIAL_SUFFIX))
            if (
                is_archive_file
                and path != retained
                and (path.endswith(PARTIAL_SUFFIX) or _file_number(path) < low)
            ):
                self._store.remove(archive, [path])
            yield

    def _delete_base_snapshots(self, pivot: _Loaded | None) -> Iterator[None]:
        archive = self._manifest.head.archive
        folders: set[str] = set()
        for path, _size in self._store.walk(archive, "bases"):
            folders.add("/".join(path.split("/")[:2]))
            yield
        # The order matters. A listed folder that is not in progress now is in the manifest, or never will be.
        folders.difference_update(self._folders_in_progress())
        if not (yield from self._read_references()):
            return
        # The pivot may have been unreadable when its references were read.
        folders -= _base_folders(*pivot) if pivot is not None else set()
        for folder in sorted(folders - self._last_references.keys()):
            if FOLDER_PATTERN.fullmatch(folder):
                self._store.remove_base_snapshot(archive, folder)
                yield

    def _read_references(self) -> Generator[None, None, bool]:
        """Extend ``_last_references`` to the current segment. Return False if that one is unreadable."""
        pivot = self._manifest.head.pivot
        number, chain = self._last_read
        loaded = self._load(number) if pivot <= number <= self._manifest.head.segment else None
        # The segments that were read still count, unless the store was rolled back since then.
        if loaded is None or loaded[0].chain != chain or pivot < self._first_read:
            number = pivot
            self._last_references = {}
            self._last_read = (0, "")
        self._first_read = pivot
        self._last_references = {
            folder: last for folder, last in self._last_references.items() if last >= pivot
        }
        has_skipped = False
        while True:
            if (loaded := self._load(number)) is None:
                has_skipped = True  # The next pass tries this segment again.
            else:
                self._last_references |= dict.fromkeys(_base_folders(*loaded), number)
                self._last_read = self._last_read if has_skipped else (number, loaded[0].chain)
            if number >= self._manifest.head.segment:
                current = _base_folders(self._manifest.segment, self._manifest.archived_logs)
                self._last_references |= dict.fromkeys(current, number)
                return loaded is not None
            number += 1
            yield


def _base_folders(segment: ArchiveSegment, archived_logs: ArchivedLogs) -> set[str]:
    bases = [archived_log.base for archived_log in archived_logs.queues.values() if archived_log.base]
    bases += (base for round_ in segment.rounds for base in round_.bases)
    return set(filter(None, map(base_snapshot_folder, bases)))


def _first_round(loaded: _Loaded | None) -> int:
    """Return the number of a segment's first round, or 0 if the segment is unreadable."""
    return 0 if loaded is None else loaded[0].head.round - len(loaded[0].rounds) + 1


def _file_number(path: str) -> int:
    match = FILE_NUMBER_PATTERN.search(path)
    return int(match[1]) if match is not None else 0
