"""Point-in-time recovery: compute which queues existed and which messages were unsettled.

Queue states are computed by applying the archived entries as a node does. Bodies are read in a second pass
and never cached, so memory use does not grow with the queue length.
"""

from __future__ import annotations

import json
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from struct import error as StructError

from brokers.adapters.entries import KIND_DATA, KIND_NOOP, MOVE, PUBLISH_KINDS, Entry, QueueState
from brokers.adapters.interfaces.content import Definitions
from brokers.backups.archive.base_snapshots import BaseSnapshotReader
from brokers.backups.archive.chunks import read_frame
from brokers.backups.archive.manifest import (
    ArchiveHead,
    ArchiveSegment,
    BaseSnapshot,
    Frame,
    Round,
    read_head,
    read_segment,
)
from brokers.backups.archive.manifest_writer import apply_round, read_carried_tracks
from brokers.backups.archive.queue_index import Track, Tracks
from brokers.backups.archive.recovered_queue import FrameList, RecoveredQueue
from brokers.backups.archive.store import ArchiveStore
from brokers.backups.errors import BackupError
from brokers.backups.keys import Keys
from brokers.backups.parts import get_file
from brokers.utils.translatable import gettext as _


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """A restorable state in an archive. ``moment`` is the last archived time before the requested time.

    ``lagging`` queues are not fully archived up to that time. ``missing`` queues cannot be recovered because
    they had no complete base snapshot.
    """

    moment: float
    tracks: Tracks
    segment: int
    round: int
    cluster_id: str
    cluster_name: str

    @property
    def queues(self) -> list[Track]:
        """The recoverable queues, sorted by virtual host and name."""
        recoverable = [track for track in self.tracks.queues.values() if track.base() is not None]
        return sorted(recoverable, key=lambda track: track.key)

    @property
    def missing(self) -> list[Track]:
        """The queues that have no usable base snapshot yet."""
        return [track for track in self.tracks.queues.values() if track.base() is None]

    @property
    def lagging(self) -> list[Track]:
        """The queues that are not fully archived up to this point."""
        behind = set(self.tracks.behind)
        return [track for track in self.queues if track.group in behind]


class ArchiveReader:
    """Reads one archive. Raises BackupError if its head file is corrupt or has an invalid signature."""

    def __init__(self, store: ArchiveStore, name: str, keys: Keys) -> None:
        self.name = name
        self.head: ArchiveHead = read_head(store, keys, name)
        self._store = store
        self._keys = keys
        last = self._read_segment(self.head.segment)
        if last.encrypted and keys.encrypting is None:
            raise BackupError(
                _("archive %s is encrypted: set MQ_BACKUP_KEY to the key it was created with") % name
            )
        self.encrypted = last.encrypted
        self.cluster_name = last.cluster_name

    def point_at(self, timestamp: float) -> RecoveryPoint:
        """Return the recovery point for ``timestamp`` (seconds since the epoch).

        Raises BackupError if the time is outside the archived range or the required data is corrupt.
        """
        head = self.head
        if head.earliest is None or head.complete is None:
            raise BackupError(
                _("archive %s is not complete yet: it has no restorable point in time") % self.name
            )
        if not head.earliest <= timestamp <= head.moment:
            start, end = (datetime.fromtimestamp(at, UTC) for at in (head.earliest, head.moment))
            raise BackupError(
                f"archive {self.name} covers {start:%Y-%m-%d %H:%M:%S} to {end:%Y-%m-%d %H:%M:%S} UTC "
                f"(Unix time {head.earliest:.3f} to {head.moment:.3f}), but {timestamp:.3f} was requested"
            )
        segment = self._segment_at(timestamp)
        tracks = read_carried_tracks(self._store, self._keys, segment)
        last_round: Round | None = None
        for round_ in segment.rounds:
            if round_.moment > timestamp:
                break
            apply_round(tracks, round_)
            last_round = round_
        if last_round is None:
            raise BackupError(
                f"archive {self.name} has no round before {timestamp:.3f} in segment {segment.number}"
            )
        return RecoveryPoint(
            last_round.moment,
            tracks,
            segment.number,
            last_round.number,
            segment.cluster_id,
            segment.cluster_name,
        )

    def definitions(self, point: RecoveryPoint) -> Definitions:
        """Return the cluster definitions at ``point``."""
        file = point.tracks.definitions
        if file is None:
            raise BackupError(f"archive {self.name} has no definitions at that point in time")
        raw = get_file(self._store, self._keys, self.name, file, encrypted=self.encrypted)
        try:
            definitions = json.loads(raw)
        except ValueError as error:
            raise BackupError(f"{file.path} of archive {self.name} is corrupt: {error}") from error
        if not isinstance(definitions, dict):
            raise BackupError(f"{file.path} of archive {self.name} does not contain definitions")
        return definitions

    def locate_frames(
        self, point: RecoveryPoint, queues: Sequence[Track]
    ) -> Generator[int, None, dict[int, FrameList]]:
        """Locate each queue's log entries from its base snapshot up to ``point``, and return them by Raft group.

        Yields the number of each scanned segment. Raises BackupError if data is missing, modified or out of
        order.
        """
        bases = {track.group: _require_base(track) for track in queues}
        frame_lists = {group: FrameList(base.index) for group, base in bases.items()}
        low = min((base.segment for base in bases.values()), default=point.segment)
        chain: str | None = None
        for number in range(max(low, self.head.first), point.segment + 1):
            segment = self._read_segment(number)
            if chain is not None and segment.chain != chain:
                raise BackupError(
                    f"segment {number} of archive {self.name} does not follow the previous segment"
                )
            chain = segment.final_hash
            for round_ in segment.rounds:
                if round_.number > point.round:
                    break
                for frame in round_.frames:
                    if frame.group in frame_lists:
                        frame_lists[frame.group].add(round_.chunk, frame)
            yield number
        for track in queues:
            if frame_lists[track.group].end < track.end:
                raise BackupError(
                    f"archive {self.name} has no entry {frame_lists[track.group].end + 1} "
                    f"of queue {track.name!r} of "
                    f"vhost {track.vhost!r}"
                )
        return frame_lists

    def recover_queue(self, track: Track, frames: FrameList) -> Generator[int, None, RecoveredQueue]:
        """Replay a queue's entries onto its base snapshot and return the result.

        Yields the last applied index after each batch of entries, for progress reporting. Raises BackupError.
        """
        base = _require_base(track)
        reader = None
        if base.listing is not None:
            reader = BaseSnapshotReader(self._store, self._keys, self.name, base, encrypted=self.encrypted)
        state = QueueState.from_arguments(dict(track.arguments)) if reader is None else reader.state()
        start = state.next_position
        try:
            for chunk, frame in frames:
                for entry in self.entries(chunk, frame):
                    if entry.index > base.index:
                        _apply_entry(state, entry, track.cut)
                state.keep_from()
                yield frame.last
        except (ValueError, StructError) as error:
            raise BackupError(
                f"cannot replay the log of queue {track.name!r} of {track.vhost!r}: {error}"
            ) from error
        return RecoveredQueue(self.entries, state, start, reader, frames)

    def entries(self, chunk: str, frame: Frame) -> Iterator[Entry]:
        """Yield one stored batch of log entries. Raises BackupError if they do not match the manifest."""
        yield from read_frame(self._store, self._keys, self.name, chunk, frame, encrypted=self.encrypted)

    def _read_segment(self, number: int) -> ArchiveSegment:
        return read_segment(self._store, self._keys, self.name, number)

    def _segment_at(self, timestamp: float) -> ArchiveSegment:
        """Return the last manifest segment that starts at or before ``timestamp``."""
        low, high = self.head.first, self.head.segment
        best = self._read_segment(low)
        while low <= high:
            middle = (low + high) // 2
            segment = self._read_segment(middle)
            if segment.rounds and segment.rounds[0].moment <= timestamp:
                best, low = segment, middle + 1
            else:
                high = middle - 1
        return best


def _require_base(track: Track) -> BaseSnapshot:
    base = track.base()
    if base is None:
        raise BackupError(
            f"the archive has no base snapshot of queue {track.name!r} of {track.vhost!r} at that point in "
            "time"
        )
    return base


def _apply_entry(state: QueueState, entry: Entry, cut: int) -> None:
    """Apply an entry as a node does, except that only publishes apply after the log index ``cut``.

    MOVE entries are skipped: the archive has each message at its original entry or in the base snapshot.
    """
    if entry.kind == KIND_DATA:
        if entry.payload[0] == MOVE:
            state.applied = entry.index
        elif entry.index <= cut or entry.payload[0] in PUBLISH_KINDS:
            state.apply(entry.index, entry.payload)
    elif entry.kind == KIND_NOOP:
        state.open_term(entry.index)
    else:
        state.applied = entry.index
