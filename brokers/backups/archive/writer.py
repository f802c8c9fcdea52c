"""Write an archive in rounds, each of which advances all logs to the time the round started.

Like a backup (``brokers.backups.consistent_cut``), a round asks the leaders for their log positions twice:
settlements apply up to the first position and publishes up to the second. Every message confirmed before the
round started is therefore included unless it was already settled, and a message that a consumer moved between
queues is never missing from both.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from brokers.adapters.errors import ClusterError
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.logs import LoggedQueue, TopologySnapshot
from brokers.backups.archive.base_snapshots import BaseSnapshotJob, BaseSnapshotWriter
from brokers.backups.archive.chunks import RoundFile, chunk_path
from brokers.backups.archive.log_reader import EntryCompacted, LogReader
from brokers.backups.archive.manifest import BaseSnapshot, Round, TrackStart
from brokers.backups.archive.manifest_writer import ManifestWriter
from brokers.backups.archive.queue_index import Track
from brokers.backups.archive.retention import prune
from brokers.backups.archive.store import ArchiveStore
from brokers.backups.errors import BackupError
from brokers.backups.keys import Keys
from brokers.backups.manifest import File
from brokers.backups.parts import put_file

logger = logging.getLogger(__name__)

MAX_ROUND_BYTES: Final = 32 << 20
"""Maximum bytes of log entries per archiving round. If more remain, the next round starts immediately."""
MAX_FULL_LOG_ENTRIES: Final = 4_096
"""A log up to this length is archived from its first entry; a longer one starts with a base snapshot."""
PRUNE_INTERVAL_S: Final = 3600.0
SNAPSHOT_RETRY_DELAY_S: Final = 10.0

_Heads = Mapping[int, tuple[str, int]]
"""Group -> (leader node, last applied index)."""
DeletionListener = Callable[[Sequence[Track], float, float], None]
"""Receives the deleted queues, the last archived time, and the time of the round that found them missing."""


@dataclass(frozen=True, slots=True)
class ArchiveSettings:
    """The interval between base snapshots of a changing queue, and the retention period."""

    snapshot_interval_s: float
    retention_s: float


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The progress of an archive after an archiving round.

    ``complete`` is the time up to which all queues are archived, or None if they never were. ``has_more``
    means that the next round should start immediately.
    """

    complete: float | None
    earliest: float | None
    round: int
    behind: int
    queues: int
    written: int
    has_more: bool


class Archiver:
    """Creates or resumes the archive ``name`` and copies new Raft log entries into it."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        cluster_name: str,
        keys: Keys,
        store: ArchiveStore,
        on_deleted: DeletionListener | None = None,
    ) -> None:
        self._on_deleted = on_deleted
        self._cluster_name = cluster_name
        self._logs = cluster.logs()
        self._reader = LogReader(self._logs)
        self._snapshot_writer = BaseSnapshotWriter(cluster, store, keys, name)
        self._jobs: dict[int, BaseSnapshotJob] = {}
        self._canceled_jobs: list[BaseSnapshotJob] = []
        """Jobs that were asked to stop but may still be writing."""
        self._retry_at: dict[int, float] = {}
        """Group -> monotonic time after which a failed snapshot may be retried."""
        self._keys = keys
        self._store = store
        self._name = name
        self._manifest: ManifestWriter | None = None
        self._declared: TopologySnapshot | None = None
        self._written_index = -1
        """The topology index of the last archived definitions."""
        self._gaps: set[int] = set()
        """Groups with a gap in their log. They restart from a new base snapshot."""
        self._needs_snapshot: set[int] = set()
        """Groups whose log cannot be read from the first entry."""
        self._rotation_offset = 0
        self._next_prune_at = 0.0

    def resume(self, last_known_round: int = 0) -> None:
        """Open the existing archive. ``last_known_round`` is the last archiving round that this console wrote.

        Raises BackupError if the archive is corrupt, signed with another key, or has lost rounds.
        """
        self._manifest = ManifestWriter.open(self._store, self._keys, self._name, last_known_round)

    def close(self) -> None:
        """Stop the archiver and abandon any base snapshots in progress."""
        for job in self._jobs.values():
            job.stop_requested = True
        self._snapshot_writer.close()

    def write_round(self, settings: ArchiveSettings) -> ArchiveStatus:
        """Archive the new entries of all logs.

        Raises ClusterError if the cluster or the store is unavailable; the next round catches up.
        """
        moment = math.floor(time.time() * 1000) / 1000
        tracks = self._manifest.tracks.queues if self._manifest is not None else {}
        read_indexes = {group: track.end for group, track in tracks.items()}
        declared = self._declared or self._refresh_topology()
        topology, first_heads = self._reader.heads(declared.nodes, read_indexes)
        if topology != declared.index:  # can decrease after ``mqconsole cluster recover``
            declared = self._refresh_topology()
        manifest = self._manifest or self._create_manifest(declared)
        heads = self._reader.heads(declared.nodes, read_indexes)[1]
        round_, has_more = self._build_round(manifest, declared, moment, first_heads, heads, settings)
        # Before the round is stored, so that a crash in between repeats the report instead of losing it.
        self._report_deletions(manifest, declared, round_)
        written = manifest.append(round_)
        if round_.definitions is not None:
            self._written_index = declared.index
        if time.monotonic() >= self._next_prune_at:
            self._next_prune_at = time.monotonic() + PRUNE_INTERVAL_S
            prune(self._store, self._keys, manifest, moment - settings.retention_s, self._folders_in_progress)
        head = manifest.head
        queues = len(manifest.tracks.queues)
        return ArchiveStatus(head.complete, head.earliest, head.round, head.behind, queues, written, has_more)

    def _report_deletions(self, manifest: ManifestWriter, declared: TopologySnapshot, round_: Round) -> None:
        if self._on_deleted is None or not round_.gone:
            return
        groups = {queue.group for queue in declared.queues}
        tracks = [manifest.tracks.queues[group] for group in round_.gone if group not in groups]
        if deleted := [track for track in tracks if not track.delayed and track.base() is not None]:
            self._on_deleted(deleted, manifest.head.moment, round_.moment)

    def _refresh_topology(self) -> TopologySnapshot:
        self._declared = declared = self._logs.topology_snapshot()
        if self._manifest is not None and declared.cluster != self._manifest.segment.cluster_id:
            raise BackupError(
                f"archive {self._name} belongs to cluster {self._manifest.segment.cluster_id}, but this "
                f"cluster is {declared.cluster}; start a new archive"
            )
        return declared

    def _create_manifest(self, declared: TopologySnapshot) -> ManifestWriter:
        cluster = declared.cluster, self._cluster_name
        self._manifest = ManifestWriter.create(self._store, self._keys, self._name, cluster)
        return self._manifest

    def _build_round(
        self,
        manifest: ManifestWriter,
        declared: TopologySnapshot,
        moment: float,
        first_heads: _Heads,
        heads: _Heads,
        settings: ArchiveSettings,
    ) -> tuple[Round, bool]:
        """Store the new log entries. Return their manifest record and whether more entries are waiting."""
        queues = {q.group: q for q in declared.queues}
        gone = [group for group in manifest.tracks.queues if group not in queues or group in self._gaps]
        self._gaps.clear()
        existing = {group: track for group, track in manifest.tracks.queues.items() if group not in gone}
        started = self._start_tracks(
            [q for group, q in queues.items() if group not in existing], heads, manifest
        )
        tracks = existing | {item.group: Track.from_start(item) for item in started}
        chunk = RoundFile.empty(self._name, self._keys)
        settled: dict[str, int] = {}
        lagging = set(queues) - set(tracks)
        has_more = False
        for track in self._round_robin(tracks):
            group, end, cut_index = track.group, track.end, track.cut
            leader, last_index = heads.get(group, ("", -1))
            if group in first_heads and end <= first_heads[group][1] <= last_index:
                end = self._read_entries(chunk, queues[group], leader, end, last_index)
                cut_index = min(first_heads[group][1], end)
                has_more = has_more or (end < last_index and group not in self._gaps)
            if end != last_index:
                lagging.add(group)
            if cut_index < end:
                settled[str(group)] = cut_index
        bases = [
            BaseSnapshot(item.group, 0, moment, manifest.segment.number) for item in started if item.end == 0
        ]
        bases += self._collect_snapshots(queues, tracks)
        self._schedule_snapshots(queues, existing, manifest, moment - settings.snapshot_interval_s)
        lagging |= (
            set(tracks) - {base.group for base in bases} - {g for g, track in tracks.items() if track.bases}
        )
        number = manifest.head.round + 1
        if chunk.frames:
            self._store.write(self._name, chunk_path(number), bytes(chunk.data))
        item = Round(
            number=number,
            moment=moment,
            chunk=chunk_path(number) if chunk.frames else "",
            frames=tuple(chunk.frames),
            settled=settled,
            behind=tuple(sorted(lagging)),
            gone=tuple(gone),
            begun=tuple(started),
            bases=tuple(bases),
            definitions=self._store_definitions(declared, number),
        )
        return item, has_more

    def _start_tracks(
        self, queues: list[LoggedQueue], heads: _Heads, manifest: ManifestWriter
    ) -> list[TrackStart]:
        """Start archiving new queues, from the first log entry or from a base snapshot's index."""
        started = []
        for queue in queues:
            group = queue.group
            job = self._jobs.get(group)
            if job is not None:
                if job.index is not None:
                    started.append(_track_start(queue, job.index))
            elif (
                group in heads
                and heads[group][1] <= MAX_FULL_LOG_ENTRIES
                and group not in self._needs_snapshot
            ):
                started.append(_track_start(queue, 0))
            else:
                self._start_snapshot(queue, manifest)
        return started

    def _read_entries(
        self, chunk: RoundFile, queue: LoggedQueue, leader: str, end: int, last_index: int
    ) -> int:
        """Add the log entries in (``end``, ``last_index``] up to ``MAX_ROUND_BYTES``. Return the last index."""
        remaining_bytes = MAX_ROUND_BYTES - sum(frame.raw for frame in chunk.frames)
        if end == last_index or remaining_bytes <= 0:
            return end
        nodes = sorted(queue.nodes, key=lambda node: (node == leader, (hash(node) ^ queue.group) & 1, node))
        try:
            for raw, first, last in self._reader.frames(queue.group, nodes, end + 1, last_index):
                chunk.add(queue.group, first, last, raw)
                end, remaining_bytes = last, remaining_bytes - len(raw)
                if remaining_bytes <= 0:
                    break
        except EntryCompacted as error:
            if end:
                logger.warning(
                    "archiving of queue %r in vhost %r restarts from a new base snapshot: %s",
                    queue.name,
                    queue.vhost,
                    error,
                )
            self._gaps.add(queue.group)
            self._needs_snapshot.add(queue.group)
            self._cancel_snapshot(queue.group)
        except ClusterError as error:
            logger.info("cannot read the log of queue %r in vhost %r: %s", queue.name, queue.vhost, error)
        return end

    # -- base snapshots

    def _collect_snapshots(
        self, queues: Mapping[int, LoggedQueue], tracks: Mapping[int, Track]
    ) -> list[BaseSnapshot]:
        """Return the base snapshots completed since the last call."""
        completed = []
        for group, job in list(self._jobs.items()):
            if not job.is_finished:
                continue
            if job.base is not None and group in queues and group not in tracks:
                continue  # It finished in the round that started it. The next round starts its track.
            del self._jobs[group]
            job.raise_if_crashed()
            if job.base is not None:
                if group in tracks:
                    completed.append(job.base)
                continue
            logger.warning(
                "base snapshot of queue %r in vhost %r failed: %s", job.queue.name, job.queue.vhost, job.error
            )
            self._retry_at[group] = time.monotonic() + SNAPSHOT_RETRY_DELAY_S
        return completed

    def _schedule_snapshots(
        self,
        queues: Mapping[int, LoggedQueue],
        tracks: Mapping[int, Track],
        manifest: ManifestWriter,
        stale_before: float,
    ) -> None:
        """Start a base snapshot of each queue that has none, or that has changed and whose snapshot is too old."""
        for group, track in tracks.items():
            newest = max(track.bases, key=lambda base: base.index, default=None)
            if newest is None or (newest.made <= stale_before and track.end > newest.index):
                self._start_snapshot(queues[group], manifest)

    def _start_snapshot(self, queue: LoggedQueue, manifest: ManifestWriter) -> None:
        if queue.group in self._jobs or time.monotonic() < self._retry_at.get(queue.group, 0.0):
            return
        track = manifest.tracks.queues.get(queue.group)
        archived_index = 0 if track is None else track.end
        self._jobs[queue.group] = self._snapshot_writer.start(queue, manifest.segment.number, archived_index)

    def _cancel_snapshot(self, group: int) -> None:
        job = self._jobs.pop(group, None)
        if job is not None:
            job.stop_requested = True
            self._canceled_jobs.append(job)

    def _folders_in_progress(self) -> set[str]:
        """Return the snapshot folders that are being written or are not yet recorded in the manifest."""
        self._canceled_jobs = [job for job in self._canceled_jobs if not job.is_finished]
        return {job.folder for job in (*self._jobs.values(), *self._canceled_jobs)}

    # -- helpers

    def _round_robin(self, tracks: Mapping[int, Track]) -> Iterator[Track]:
        """Yield all archived queues, rotating the order so that a long log cannot starve others."""
        groups = list(tracks)
        self._rotation_offset = (self._rotation_offset + 1) % max(1, len(groups))
        for group in groups[self._rotation_offset :] + groups[: self._rotation_offset]:
            yield tracks[group]

    def _store_definitions(self, declared: TopologySnapshot, number: int) -> File | None:
        if self._written_index == declared.index:
            return None
        raw = json.dumps(declared.definitions).encode()
        return put_file(self._store, self._keys, self._name, f"definitions/{number:010}.json.zst", raw)


def _track_start(queue: LoggedQueue, end: int) -> TrackStart:
    return TrackStart(queue.group, queue.vhost, queue.name, dict(queue.arguments), end, queue.delayed)
