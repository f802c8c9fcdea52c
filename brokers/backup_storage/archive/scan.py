"""Find missing and corrupt files of an archive while it is written, and heal the archive.

A listing of the store reveals missing and truncated files within seconds. Checksums are verified at a limited
rate, newest segment first.
"""

from __future__ import annotations

import hashlib
import logging
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from brokers.backup_storage.archive.base_snapshots import BaseSnapshotReader, base_snapshot_folder
from brokers.backup_storage.archive.coverage import Gap
from brokers.backup_storage.archive.manifest import ArchiveSegment, BaseSnapshot, read_segment, segment_path
from brokers.backup_storage.archive.manifest_writer import ManifestWriter, load_segment
from brokers.backup_storage.archive.queue_index import ArchivedLogs
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError, StoreUnavailable
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import File
from brokers.system import clock

logger = logging.getLogger(__name__)

TIME_SLICE_S: Final = 0.25
"""Approximate time for which the scan may delay a round."""
MIN_LISTING_INTERVAL_S: Final = 3.0
LISTED_FILES_PER_S: Final = 500
VERIFIED_BYTES_PER_S: Final = 512 << 10
MIN_READ_COST_BYTES: Final = 16 << 10
"""A smaller read counts as this many bytes, which limits the number of requests."""
MAX_BURST_S: Final = 10.0
PATH_HASH: Final = struct.Struct("<q")
FILE_RECORD: Final = struct.Struct("<qq")
"""The hash of a file's path, and its size. Hashes differ between processes, so a record is never stored."""


@dataclass(frozen=True, slots=True)
class _Extent:
    """A byte range of an archive file to verify. A recovery to ``moment`` or later may need it."""

    path: str
    offset: int
    size: int
    sha256: str
    moment: float


@dataclass(slots=True)
class _Damage:
    """The damaged archive files that a scan found. Recovery to times up to ``start`` is not affected."""

    start: float
    paths: set[str] = field(default_factory=set)
    log_segment: int = 0
    """The last segment that has lost log entries."""

    def affected_groups(self, archived_logs: ArchivedLogs) -> set[int]:
        """Return the Raft groups in ``archived_logs`` whose recovery may need a damaged file."""
        folders = {path.rpartition("/")[0] for path in self.paths}
        return {
            group
            for group, archived_log in archived_logs.queues.items()
            if (base := archived_log.base) is None
            or base_snapshot_folder(base) in folders
            or (archived_log.end > base.index and base.segment <= self.log_segment)
        }

    def affects(self, archived_logs: ArchivedLogs) -> bool:
        has_definitions = (
            archived_logs.definitions is None or archived_logs.definitions.path not in self.paths
        )
        return not has_definitions or bool(self.affected_groups(archived_logs))


class _Listing:
    """The sizes of the store's files, in one ``FILE_RECORD`` for each file.

    Each round can add a file for the whole retention period, and a dict of paths needs 120 bytes for each. If
    the hashes of two paths collide, the checksums still reveal any damage.
    """

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)
        """The records by their first byte."""
        self.count = 0

    def add(self, path: str, size: int) -> None:
        record = FILE_RECORD.pack(hash(path), size)
        self._buckets[record[0]] += record
        self.count += 1

    def get_size(self, path: str) -> int | None:
        key = PATH_HASH.pack(hash(path))
        bucket = self._buckets[key[0]]
        offset = bucket.find(key)
        return None if offset < 0 or offset % FILE_RECORD.size else FILE_RECORD.unpack_from(bucket, offset)[1]

    def select(self, paths: Iterable[str]) -> bytes:
        """Return the records of the ``paths`` that are listed."""
        sizes = ((path, self.get_size(path)) for path in paths)
        return b"".join(FILE_RECORD.pack(hash(path), size) for path, size in sizes if size is not None)

    def has_all(self, records: bytes) -> bool:
        """Return whether the files that an earlier listing has selected are listed with the same sizes."""
        return all(
            records[offset : offset + FILE_RECORD.size] in self._buckets[records[offset]]
            for offset in range(0, len(records), FILE_RECORD.size)
        )


def _read_or_none[T](read: Callable[[], T], log_level: int = logging.INFO) -> T | None:
    """Return the result of ``read``, or None if a file is missing, corrupt or unreadable."""
    try:
        return read()
    except StoreUnavailable:
        raise
    except BackupError as error:
        logger.log(log_level, "%s", error)
        return None


class IntegrityScan:
    """Compares the files in the store with the manifest, a little in each round."""

    def __init__(self, store: ArchiveStore, keys: Keys, manifest: ManifestWriter) -> None:
        self._store = store
        self._keys = keys
        self._manifest = manifest
        self._name = manifest.head.archive
        self._sizes: dict[int, bytes] = {}
        """The expected file records of the closed segments that have been read."""
        self._base_files: dict[File, list[File]] = {}
        self._known: set[tuple[int, str]] = set()
        """The damaged files, with their segments, that have been handled."""
        self._new_damage: dict[int, _Damage] = {}
        self._listing = self._compare_sizes()
        self._verification = self._verify_checksums()
        self._next_listing_at = self._next_read_at = 0.0

    def check(self) -> None:
        """Scan the next few files. Record any damage as a gap, and archive the affected queues from scratch."""
        deadline = clock.monotonic() + TIME_SLICE_S
        while self._next_listing_at <= clock.monotonic() < deadline:
            next(self._listing)
        now = clock.monotonic()
        self._next_read_at = max(self._next_read_at, now - MAX_BURST_S)
        while self._next_read_at <= clock.monotonic() < now + TIME_SLICE_S:
            self._next_read_at += max(next(self._verification), MIN_READ_COST_BYTES) / VERIFIED_BYTES_PER_S
        if self._new_damage:
            self._manifest.check_head()  # all files are missing from a store that is not mounted
            self._record_damage()

    def _segments(self) -> Iterator[int]:
        """Yield the retained segments, newest first. Retention may advance between two of them."""
        number = self._manifest.head.segment
        while number >= self._manifest.head.first:
            yield number
            number -= 1

    def _compare_sizes(self) -> Iterator[None]:
        while True:
            head = self._manifest.head
            listed = _Listing()
            for path, size in self._store.walk(self._name):
                listed.add(path, size)
                yield
            # The files of the other segments change with every round, or with retention.
            self._sizes = {number: sizes for number, sizes in self._sizes.items() if number > head.pivot}
            self._base_files = {
                file: parts
                for file, parts in self._base_files.items()
                if listed.get_size(file.path) is not None
            }
            for number in self._segments():
                yield
                # The rounds that were written during the listing, or merged since, are left to the next one.
                if number >= head.segment and head.segment != self._manifest.head.segment:
                    continue
                if number in self._sizes and listed.has_all(self._sizes[number]):
                    continue
                extents = self._extents(number)
                sizes = {extent.path: extent.offset + extent.size for extent in extents}
                for extent in extents:
                    if extent.moment <= head.moment and listed.get_size(extent.path) != sizes[extent.path]:
                        self._verify(number, extent)  # the listing may be older than the file
                if number < head.segment:
                    self._sizes[number] = listed.select((segment_path(number), *sizes))
            interval_s = max(MIN_LISTING_INTERVAL_S, listed.count / LISTED_FILES_PER_S)
            self._next_listing_at = clock.monotonic() + interval_s
            yield

    def _verify_checksums(self) -> Iterator[int]:
        """Verify all files repeatedly, and yield the size of each read."""
        while True:
            for number in self._segments():
                for extent in self._extents(number):
                    # Since the extents were listed, their file may have been merged or pruned.
                    if not self._is_intact(number, extent, logging.DEBUG) and extent in self._extents(number):
                        self._verify(number, extent)
                    yield extent.size
                yield 0
            yield int(MIN_LISTING_INTERVAL_S * VERIFIED_BYTES_PER_S)

    def _extents(self, number: int) -> list[_Extent]:
        """Verify the manifest segment ``number``, and return the byte ranges of the files that it refers to."""
        head = self._manifest.head
        if number < head.first or not head.round:
            return []
        loaded = self._load_segment(number)
        if loaded is None or not self._continues_hash_chain(loaded[0]):
            self._report(number, segment_path(number), self._last_round_time_before(number))
            return []
        segment, carry = loaded
        start = segment.rounds[0].moment if segment.rounds else head.moment
        files = [(segment.carry, start)]
        extents = []
        # Snapshots and definitions belong to the segment that recorded them, as long as that one is usable.
        if number == head.pivot or (
            number > head.pivot and (number - 1, segment_path(number - 1)) in self._known
        ):
            files += [(carry.definitions, start)] if carry.definitions else []
            for archived_log in carry.queues.values():
                files += [(file, start) for file in self._files_of(segment, archived_log.base)]
        for round_ in segment.rounds:
            extents += [
                _Extent(round_.chunk, f.offset, f.size, f.sha256, round_.moment) for f in round_.frames
            ]
            if number >= head.pivot:
                files += [(round_.definitions, round_.moment)] if round_.definitions else []
                for base in round_.bases:
                    files += [(file, round_.moment) for file in self._files_of(segment, base)]
        return extents + [_Extent(file.path, 0, file.size, file.sha256, moment) for file, moment in files]

    def _continues_hash_chain(self, segment: ArchiveSegment) -> bool:
        """Return whether the next segment continues this one. That is false if this file is an outdated version."""
        if segment.number == self._manifest.head.segment:
            return segment.head.chain == self._manifest.head.chain
        following = self._read_segment(segment.number + 1)
        return following is None or following.chain == segment.head.chain

    def _load_segment(self, number: int) -> tuple[ArchiveSegment, ArchivedLogs] | None:
        return _read_or_none(lambda: load_segment(self._store, self._keys, self._name, number))

    def _read_segment(self, number: int) -> ArchiveSegment | None:
        return _read_or_none(lambda: read_segment(self._store, self._keys, self._name, number))

    def _last_round_time_before(self, number: int) -> float:
        head = self._manifest.head
        for earlier in range(number - 1, head.first - 1, -1):
            if (segment := self._read_segment(earlier)) is not None and segment.rounds:
                return segment.rounds[-1].moment
        return head.earliest or head.moment

    def _files_of(self, segment: ArchiveSegment, base: BaseSnapshot | None) -> list[File]:
        if base is None or base.listing is None:
            return []
        if base.listing not in self._base_files:
            reader = _read_or_none(
                lambda: BaseSnapshotReader(
                    self._store, self._keys, self._name, base, encrypted=segment.encrypted
                )
            )
            if reader is None:  # reported when the listing is verified
                return [base.listing]
            self._base_files[base.listing] = reader.files
        return [base.listing, *self._base_files[base.listing]]

    def _is_intact(self, number: int, extent: _Extent, log_level: int = logging.INFO) -> bool:
        """Return whether ``extent`` is undamaged, or its damage has already been reported."""
        if (number, extent.path) in self._known:
            return True
        # A file that is read as a whole must not be longer either.
        end = extent.offset + extent.size + (0 if extent.path.startswith("chunks/") else 1)
        data = _read_or_none(
            lambda: self._store.read_slice(self._name, extent.path, extent.offset, end), log_level
        )
        return data is not None and hashlib.sha256(data).hexdigest() == extent.sha256

    def _verify(self, number: int, extent: _Extent) -> None:
        if not self._is_intact(number, extent):
            # A file is reported only once, so the gap must include all of its frames.
            frames = [other.moment for other in self._extents(number) if other.path == extent.path]
            self._report(number, extent.path, min(frames, default=extent.moment))

    def _report(self, number: int, path: str, moment: float) -> None:
        if (number, path) in self._known:
            return
        self._known.add((number, path))
        self._sizes.pop(number + 1, None)
        damage = self._new_damage.setdefault(number, _Damage(moment))
        damage.start = min(damage.start, round(moment - 0.001, 3))
        damage.paths.add(path)
        if not path.startswith(("bases/", "definitions/")):
            damage.log_segment = number

    def _record_damage(self) -> None:
        """Record a gap from each damaged file to the first later segment that does not depend on it."""
        damage_by_segment, self._new_damage = self._new_damage, {}
        paths = sorted(path for damage in damage_by_segment.values() for path in damage.paths)
        logger.error("archive %s has %d missing or corrupt files: %s", self._name, len(paths), paths[:10])
        gaps: list[Gap] = []
        current: _Damage | None = None
        for number in range(min(damage_by_segment), self._manifest.head.segment + 1):
            if current is not None and (loaded := self._load_segment(number)):
                segment, carry = loaded
                if (
                    segment.rounds
                    and not current.affects(carry)
                    and not self._manifest.head.needs_earlier_round(segment.rounds[0])
                ):
                    gaps.append(Gap(current.start, segment.rounds[0].moment, "damage"))
                    current = None
            if (damage := damage_by_segment.get(number)) is not None:
                current = current or damage
                current.start = min(current.start, damage.start)
                current.paths |= damage.paths
                current.log_segment = max(current.log_segment, damage.log_segment)
        self._manifest.add_gaps(gaps)
        if current is not None:
            self._manifest.restart(current.affected_groups(self._manifest.archived_logs), current.start)
