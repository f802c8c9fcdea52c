"""Write an archive in rounds, each of which advances all logs to the time the round started.

Like a backup (``brokers.features.backups.consistent_cut``), a round asks the leaders for their log positions twice:
settlements apply up to the first position and publishes up to the second. Every message confirmed before the
round started is therefore included unless it was already settled, and a message that a consumer moved between
queues is never missing from both. The topology is checked after the first positions, so it has every queue to which
such a message can have moved.

A queue counts as archived only if the checksum of its archived log equals the leader's. Otherwise the cluster has
another history than the archive, for example after a rollback of its data, and a new timeline starts. So does
every promotion of a site.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Final

from brokers.adapters.control.logs import (
    MAX_FULL_LOG_ENTRIES,
    METADATA_GROUP,
    LoggedQueue,
    LogHead,
    LogPoll,
    ReadPosition,
    TopologySnapshot,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.archiver.base_snapshots import BaseSnapshotJob, BaseSnapshotWriter
from brokers.archiver.retention import Pruner
from brokers.backup_storage.archive.chunks import RoundFile, chunk_path
from brokers.backup_storage.archive.coverage import (
    ALL_QUEUES,
    MAX_STALENESS_S,
    Gap,
    Key,
    Reason,
)
from brokers.backup_storage.archive.manifest import (
    ArchivedLogStart,
    ArchiveHead,
    BaseSnapshot,
    Deletion,
    Round,
)
from brokers.backup_storage.archive.manifest_writer import ManifestWriter
from brokers.backup_storage.archive.queue_index import ArchivedLog
from brokers.backup_storage.archive.scan import IntegrityScan
from brokers.backup_storage.archive.store import ArchiveStore, Fence
from brokers.backup_storage.errors import BackupError, StoreFailed, StoreFull
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import File
from brokers.backup_storage.parts import put_file
from brokers.domain.definition_items import mask_definitions
from brokers.domain.entries import decode_entries, extend_checksum
from brokers.domain.errors import ClusterError, ClusterUnavailable
from brokers.domain.types import DELETED_PREFIX
from brokers.system import clock
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MAX_POLL_BYTES: Final = 16 << 20
"""The log entries that one node returns in a round. If more remain, the next round starts immediately."""
SNAPSHOT_RETRY_DELAY_S: Final = 10.0
FULL_STORE_RETRY_DELAY_S: Final = 60.0
"""The delay after a base snapshot that did not fit. Each attempt reads the queue until the store is full."""
READ_RETRY_S: Final = 30.0
"""A log that its leader cannot read for this long, as after damage to an entry, restarts from a snapshot."""

_Polls = Mapping[str, LogPoll]
"""The answers of the nodes that responded to a poll."""


class SiteChanged(ClusterError):
    """The site is not the primary of the archiver's epoch. Only a new ``Archiver`` can continue."""


@dataclass(frozen=True, slots=True)
class ArchiveSettings:
    """The interval between base snapshots of a changing queue, and the retention period."""

    snapshot_interval_s: float
    retention_s: float


class Archiver:
    """Creates or resumes the archive ``name`` and copies new Raft log entries into it."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        cluster_name: str,
        keys: Keys,
        store: ArchiveStore,
        fence: Fence | None = None,
    ) -> None:
        self.has_more = False
        """True if the next round should start immediately."""
        self._fence = fence or Fence()
        self._cluster_name = cluster_name
        self._logs = cluster.logs()
        self._boots: Mapping[str, str] = {}
        """The boot IDs of the nodes that responded in the last round."""
        self._snapshot_writer = BaseSnapshotWriter(cluster, store, keys, name)
        self._jobs: dict[int, BaseSnapshotJob] = {}
        self._canceled_jobs: list[BaseSnapshotJob] = []
        """Jobs that were asked to stop but may still be writing."""
        self._retry_at: dict[int, float] = {}
        """Group -> monotonic time after which a failed snapshot may be retried."""
        self._store_errors: dict[int, str] = {}
        """Group -> the error with which the store rejected its last snapshot."""
        self._keys = keys
        self._store = store
        self._name = name
        self._open_archive: tuple[ManifestWriter, IntegrityScan] | None = None
        self._last_known_round = 0
        self._declared: TopologySnapshot | None = None
        self._declared_by: tuple[str, str] | None = None
        """The metadata leader that returned ``_declared``, and its boot ID."""
        self._written: TopologySnapshot | None = None
        """The topology of the last round, whose definitions are archived."""
        self._restarts: dict[int, Reason] = {}
        """Groups whose archived log cannot be continued. The next round starts them again."""
        self._unreadable_since: dict[int, float] = {}
        self._needs_snapshot: set[int] = set()
        """Groups whose log cannot be read from the first entry."""
        self._pruner = Pruner(store, keys, self._folders_in_progress)
        self._head_before_failure: ArchiveHead | None = None
        """The head at the start of the last round, if that could not be stored."""

    @property
    def problem(self) -> str:
        """The reason why base snapshots or pruning fail although rounds are stored, or an empty string."""
        if error := next(iter(self._store_errors.values()), ""):
            return _("cannot store a base snapshot: %(error)s") % {"error": error}
        return self._pruner.error and _("cannot prune the archive: %(error)s") % {"error": self._pruner.error}

    @property
    def is_pruning(self) -> bool:
        return self._pruner.is_in_progress

    def resume(self, last_known_round: int = 0) -> None:
        """Open the existing archive. ``last_known_round`` is the last archiving round known to be written.

        Raises BackupError if the store does not have the archive, or it is signed with another key.
        """
        self._last_known_round = last_known_round
        self._open()

    def _open(self) -> tuple[ManifestWriter, IntegrityScan]:
        for group in list(self._jobs):
            self._cancel_snapshot(group)
        self._written = None
        manifest = ManifestWriter.open(
            self._store, self._keys, self._name, self._cluster_name, self._last_known_round, self._fence
        )
        if manifest.head != self._head_before_failure:
            self._pruner.restart()
            self._store_errors.clear()  # The store may have recorded a snapshot in the round that failed.
        self._open_archive = manifest, IntegrityScan(self._store, self._keys, manifest)
        return self._open_archive

    def close(self) -> None:
        """Stop the archiver and abandon any base snapshots in progress."""
        for job in self._jobs.values():
            job.stop_requested = True
        self._snapshot_writer.close()

    def write_round(self, settings: ArchiveSettings) -> ArchiveHead:
        """Archive the new entries of all logs, and return the new head.

        Raises ClusterError if the cluster or the store is unavailable; the next round catches up.
        """
        manifest, scan = self._open_archive or self._open()
        is_urgent = self._head_before_failure is not None or bool(self._store_errors)
        head = self._head_before_failure = None
        try:
            manifest.check_head()
            # This precedes the round, because only pruning can end the failures of a full store.
            self._prune(manifest, settings, is_urgent=is_urgent)
            head = manifest.head
            groups = set(manifest.archived_logs.queues)
            scan.check()
            for group in groups - set(manifest.archived_logs.queues):
                self._cancel_snapshot(group)
            self._write_round(manifest, settings)
        except BackupError:
            self._open_archive = None  # The round may be partly written, so only the store knows the state.
            self._head_before_failure = head
            raise
        self._last_known_round = manifest.head.round
        return manifest.head

    def _prune(self, manifest: ManifestWriter, settings: ArchiveSettings, *, is_urgent: bool) -> None:
        try:
            self._pruner.run(manifest, settings.retention_s, is_urgent=is_urgent)
        except BackupError as error:
            # A failed round would cancel the base snapshots in progress, so fail it only if the head is uncertain.
            manifest.check_head()
            self._pruner.error = str(error)
            logger.warning("cannot prune archive %s: %s", self._name, error)

    def _write_round(self, manifest: ManifestWriter, settings: ArchiveSettings) -> None:
        moment = _next_round_time(manifest)
        nodes = (self._declared or self._logs.topology_snapshot()).nodes
        first_polls = self._poll(nodes, manifest.archived_logs.queues, 0)
        declared, head_polls, has_definitions = self._poll_topology(manifest, first_polls)
        if not declared.is_writable or declared.epoch != self._fence.epoch:
            raise SiteChanged(_("the role of this site has changed; only the primary site archives"))
        # The step from epoch 0 to 1 only adds a standby. Every other step is a promotion.
        is_promoted = declared.epoch > max(manifest.head.epoch, 1)
        manifest.head = replace(manifest.head, epoch=declared.epoch)
        if is_promoted or declared.cluster != manifest.segment.cluster_id:
            self._change_cluster(manifest, declared.cluster)
        self._boots = {node: poll.boot for node, poll in head_polls.items()}
        self._forget_deleted_queues(declared)
        restarts = self._find_restarts(manifest, declared)
        round_, self.has_more = self._build_round(
            manifest, declared, moment, first_polls, head_polls, restarts, settings
        )
        if not has_definitions:
            round_ = replace(round_, behind=(METADATA_GROUP, *round_.behind))
        deletions = _find_deletions(manifest, declared, round_, is_promoted=is_promoted)
        keys: dict[int, Key] = {METADATA_GROUP: ALL_QUEUES} | {
            queue.group: queue.key for queue in declared.queues
        }
        # A queue whose archived state is dropped has no recent state either, however short its gap is.
        dropped = {manifest.archived_logs.queues[group].key for group in round_.gone}
        lagging: dict[Key, Reason] = {
            keys[group]: "restart" if keys[group] in dropped or group in self._restarts else "lag"
            for group in round_.behind
        }
        is_new_timeline = "timeline" in restarts.values()
        if is_new_timeline:
            logger.warning("archive %s starts a new timeline: the cluster's history has changed", self._name)
        manifest.append(round_, lagging, deletions=deletions, is_new_timeline=is_new_timeline)
        self._written = declared
        for base in round_.bases:
            self._store_errors.pop(base.group, None)

    def _poll(
        self, nodes: Collection[str], archived_logs: Mapping[int, ArchivedLog], max_bytes: int
    ) -> _Polls:
        """Poll ``nodes`` concurrently, and skip those that do not respond."""
        positions = [ReadPosition(group, log.end, log.checksum) for group, log in archived_logs.items()]
        with ThreadPoolExecutor(max(1, len(nodes))) as pool:
            tasks = {node: pool.submit(self._logs.poll, node, positions, max_bytes) for node in nodes}
        polls = {}
        for node, task in tasks.items():
            try:
                polls[node] = task.result()
            except ClusterError as error:
                logger.debug("cannot poll the logs of %s: %s", node, error)
        return polls

    def _poll_topology(
        self, manifest: ManifestWriter, polls: _Polls
    ) -> tuple[TopologySnapshot, _Polls, bool]:
        """Return the topology after ``polls``, the ends of its logs, and whether the topology is current."""
        archived_logs = manifest.archived_logs.queues
        # The index in ``polls`` is too old: a queue may have been declared before the last log was polled.
        leaders = self._poll([node for node, poll in polls.items() if poll.metadata_index], archived_logs, 0)
        index, node = max(((poll.metadata_index, node) for node, poll in leaders.items()), default=(0, ""))
        declared = self._declared
        if not index:
            nodes = self._logs.topology_snapshot().nodes
            if declared is not None and nodes != declared.nodes:
                self._declared = replace(declared, nodes=nodes)
            if declared is None or not polls:
                raise ClusterUnavailable(
                    "the cluster's metadata has no leader; start a majority of the nodes"
                )
        # A rollback restarts the nodes, and can lead to the same index with other definitions.
        elif declared is None or (index, (node, leaders[node].boot)) != (declared.index, self._declared_by):
            declared = self._declared = self._logs.topology_snapshot(node)
            self._declared_by = node, leaders[node].boot
            polls = self._poll(declared.nodes, archived_logs, 0)
        return declared, polls, bool(index)

    def _change_cluster(self, manifest: ManifestWriter, cluster_id: str) -> None:
        if manifest.head.round:
            self._restarts |= dict.fromkeys((METADATA_GROUP, *manifest.archived_logs.queues), "timeline")
            manifest.start_segment(cluster_id)
        else:
            manifest.segment = replace(manifest.segment, cluster_id=cluster_id)

    def _forget_deleted_queues(self, declared: TopologySnapshot) -> None:
        groups = {queue.group for queue in declared.queues}
        self._needs_snapshot &= groups
        for by_group in (self._retry_at, self._unreadable_since, self._store_errors):
            for group in by_group.keys() - groups:
                del by_group[group]

    def _find_restarts(self, manifest: ManifestWriter, declared: TopologySnapshot) -> dict[int, Reason]:
        """Return the Raft groups that must be archived from scratch, with the reason for each.

        Also cancels the base snapshots in progress whose queue's log may have been replaced.
        """
        restarts, self._restarts = self._restarts, {}
        queues = {queue.group: queue for queue in declared.queues}
        for group, archived_log in manifest.archived_logs.queues.items():
            if group in queues and not _is_same_queue(queues[group], archived_log):
                # Either a deleted queue has a new name for its dead letters, or the group ID was used again.
                if queues[group].name.startswith(DELETED_PREFIX) and archived_log.uid in (
                    "",
                    queues[group].uid,
                ):
                    restarts.setdefault(group, "restart")
                else:
                    restarts[group] = "timeline"
        for group, job in list(self._jobs.items()):
            # A queue's history can be replaced only if all of its nodes restart.
            has_restarted = not any(
                job.boots.get(node, "") == self._boots.get(node) for node in job.queue.nodes
            )
            if (
                has_restarted
                or group in restarts
                or group not in queues
                or not _is_same_queue(queues[group], job.queue)
            ):
                self._cancel_snapshot(group)
        return restarts

    def _build_round(
        self,
        manifest: ManifestWriter,
        declared: TopologySnapshot,
        moment: float,
        first_polls: _Polls,
        head_polls: _Polls,
        restarts: Collection[int],
        settings: ArchiveSettings,
    ) -> tuple[Round, bool]:
        """Store the new log entries. Return their manifest record and whether more work is waiting.

        ``first_polls`` precede ``declared`` and limit the settlements. ``head_polls`` also have its new queues.
        """
        number = manifest.head.round + 1
        queues = {q.group: q for q in declared.queues}
        gone = [group for group in manifest.archived_logs.queues if group not in queues or group in restarts]
        existing = {
            group: archived_log
            for group, archived_log in manifest.archived_logs.queues.items()
            if group not in gone
        }
        started = self._start_archiving_logs(
            [q for group, q in queues.items() if group not in existing], head_polls, manifest
        )
        archived_logs = existing | {item.group: ArchivedLog.from_start(item, number) for item in started}
        self._schedule_snapshots(queues, existing, manifest, moment - settings.snapshot_interval_s)
        polls = self._poll(head_polls, archived_logs, MAX_POLL_BYTES)
        first_ends = self._find_first_ends(declared, first_polls, polls, moment - manifest.head.moment)
        logs = _merge_logs(polls.values())
        is_truncated = sum(len(data) for _head, data in logs.values()) >= MAX_POLL_BYTES
        chunk = RoundFile.empty(self._name, self._keys)
        # The groups that this round archives completely, and the index up to which their settlements apply.
        cuts: dict[int, int] = {}
        for group in sorted(archived_logs.keys() & first_ends.keys() & logs.keys()):
            archived_log = archived_logs[group]
            head, data = logs[group]
            if self._copy_log(chunk, archived_log, head, data, is_truncated=is_truncated):
                cuts[group] = max(archived_log.cut, min(first_ends[group], head.index))
        bases = [
            BaseSnapshot(item.group, 0, moment, manifest.segment.number) for item in started if item.end == 0
        ]
        bases += self._collect_snapshots(cuts)
        with_base = {base.group for base in bases}
        behind = {
            group
            for group in queues
            if group not in cuts or not (group in with_base or archived_logs[group].base)
        }
        if chunk.frames:
            self._store.write(self._name, chunk_path(number), bytes(chunk.data))
        item = Round(
            number=number,
            moment=moment,
            chunk=chunk_path(number) if chunk.frames else "",
            frames=tuple(chunk.frames),
            settled={str(group): cut for group, cut in cuts.items() if cut < logs[group][0].index},
            behind=tuple(sorted(behind)),
            gone=tuple(gone),
            begun=tuple(started),
            bases=tuple(bases),
            definitions=self._store_definitions(manifest, declared, number),
        )
        return item, bool(self._restarts) or is_truncated

    def _find_first_ends(
        self, declared: TopologySnapshot, first_polls: _Polls, polls: _Polls, elapsed_s: float
    ) -> dict[int, int]:
        """Return the end of each log at the first poll. The last round was ``elapsed_s`` before this one."""
        # A node that has restarted between the polls may have had another history in the first one.
        valid = [
            poll for node, poll in first_polls.items() if node in polls and polls[node].boot == poll.boot
        ]
        next_group = max((poll.next_group for poll in valid), default=0)
        empty = {queue.group for queue in declared.queues if queue.group >= next_group > 0}
        # A new queue that no node led was still electing its first leader. If it had just lost one instead, its
        # settlements apply one round later.
        if self._written is not None and len(valid) == len(declared.nodes) and elapsed_s <= MAX_STALENESS_S:
            empty |= {queue.group for queue in declared.queues} - {
                queue.group for queue in self._written.queues
            }
        return dict.fromkeys(empty, 0) | {
            group: head.index for group, (head, _data) in _merge_logs(valid).items()
        }

    def _start_archiving_logs(
        self, queues: list[LoggedQueue], polls: _Polls, manifest: ManifestWriter
    ) -> list[ArchivedLogStart]:
        """Start archiving new queues, from the first log entry or from a base snapshot's index."""
        started = []
        logs = _merge_logs(polls.values())
        for queue in queues:
            if queue.group not in logs:
                continue
            job = self._jobs.get(queue.group)
            head = logs[queue.group][0]
            if job is not None:
                # A snapshot that was opened after the poll can be ahead of the head.
                if job.index is not None and job.index <= head.index:
                    started.append(_build_log_start(queue, job.index, job.checksum))
            elif head.index <= MAX_FULL_LOG_ENTRIES and queue.group not in self._needs_snapshot:
                started.append(_build_log_start(queue, 0, 0))
            else:
                self._start_snapshot(queue, manifest, head.index)
        return started

    def _copy_log(
        self, chunk: RoundFile, log: ArchivedLog, head: LogHead, data: bytes, *, is_truncated: bool
    ) -> bool:
        """Add the entries in ``data``. Return whether the log then equals the leader's."""
        group = log.group
        end = log.end
        checksum = log.checksum
        job = self._jobs.get(log.group)
        for entry in decode_entries(data, group):
            end = entry.index
            checksum = extend_checksum(checksum, entry)
            if job is not None:
                job.record_checksum(end, checksum)
        if data:
            chunk.add(group, log.end + 1, end, data, checksum)
        outcome = head.compare(end, checksum)
        unreadable_since = self._unreadable_since.pop(group, clock.monotonic())
        if outcome == "behind" and not (data or is_truncated):
            if clock.monotonic() - unreadable_since < READ_RETRY_S:
                self._unreadable_since[group] = unreadable_since
            else:
                outcome = "released"
        if outcome == "released" and end:
            text = "archiving of queue %r in vhost %r restarts from a new base snapshot: cannot read entry %d"
            logger.warning(text, log.name, log.vhost, end + 1)
        if outcome in ("released", "diverged"):
            self._restarts[group] = "restart" if outcome == "released" else "timeline"
            if outcome == "released" or not log.verified:  # Reading it from its start again would not help.
                self._needs_snapshot.add(group)
        return outcome == "current"

    # -- base snapshots

    def _collect_snapshots(self, cuts: Mapping[int, int]) -> list[BaseSnapshot]:
        """Return the finished base snapshots that are ready for the manifest, and schedule retries of failed ones.

        A snapshot waits until its queue's log is archived and verified up to the snapshot's index.
        """
        completed = []
        for group, job in list(self._jobs.items()):
            if not job.is_finished or (job.base is not None and job.base.index > cuts.get(group, -1)):
                continue
            del self._jobs[group]
            job.raise_if_crashed()
            if job.base is not None and job.matches_archived_log(job.base.index):
                completed.append(job.base)
                continue
            reason = job.error or "the replica has another history than the archived log"
            logger.warning(
                "base snapshot of queue %r in vhost %r failed: %s", job.queue.name, job.queue.vhost, reason
            )
            if job.base is not None:
                self._snapshot_writer.discard(job)
            if isinstance(job.error, StoreFailed):
                self._store_errors[group] = str(job.error)
            delay_s = FULL_STORE_RETRY_DELAY_S if isinstance(job.error, StoreFull) else SNAPSHOT_RETRY_DELAY_S
            self._retry_at[group] = clock.monotonic() + delay_s
        return completed

    def _schedule_snapshots(
        self,
        queues: Mapping[int, LoggedQueue],
        archived_logs: Mapping[int, ArchivedLog],
        manifest: ManifestWriter,
        stale_before: float,
    ) -> None:
        """Start a base snapshot of each queue that has none, or that has changed and whose snapshot is too old."""
        for group, archived_log in archived_logs.items():
            newest = archived_log.base
            if newest is None or (newest.made <= stale_before and archived_log.end > newest.index):
                self._start_snapshot(queues[group], manifest, archived_log.end, archived_log.checksum)

    def _start_snapshot(
        self, queue: LoggedQueue, manifest: ManifestWriter, min_index: int, checksum: int | None = None
    ) -> None:
        """Start a snapshot at ``min_index`` or later. ``checksum`` identifies the archived log there."""
        if queue.group in self._jobs or clock.monotonic() < self._retry_at.get(queue.group, 0.0):
            return
        segment = manifest.segment.number
        boots = self._boots
        job = self._jobs[queue.group] = self._snapshot_writer.start(
            queue, segment, min_index, boots, manifest.head.moment
        )
        if checksum is not None:
            job.record_checksum(min_index, checksum)

    def _cancel_snapshot(self, group: int) -> None:
        job = self._jobs.pop(group, None)
        if job is not None:
            self._snapshot_writer.discard(job)
            self._canceled_jobs.append(job)

    def _folders_in_progress(self) -> set[str]:
        """Return the snapshot folders that are being written or are not yet recorded in the manifest."""
        self._canceled_jobs = [job for job in self._canceled_jobs if not job.is_finished]
        return {job.folder for job in (*self._jobs.values(), *self._canceled_jobs)}

    # -- helpers

    def _store_definitions(
        self, manifest: ManifestWriter, declared: TopologySnapshot, number: int
    ) -> File | None:
        # Many metadata entries, such as a standby's progress, do not change the definitions.
        is_unchanged = self._written is declared or (
            # Unlike the encoded form, Python's equality does not distinguish 1 from true.
            self._written is not None
            and json.dumps(self._written.definitions) == json.dumps(declared.definitions)
        )
        if is_unchanged and manifest.archived_logs.definitions is not None:
            return None
        definitions = (
            declared.definitions if self._keys.encrypting else mask_definitions(declared.definitions)
        )
        raw = json.dumps(definitions).encode()
        return put_file(self._store, self._keys, self._name, f"definitions/{number:010}.json.zst", raw)


def _merge_logs(polls: Iterable[LogPoll]) -> dict[int, tuple[LogHead, bytes]]:
    """Return the logs of all nodes. If a queue's leader has changed during the poll, the longer log counts."""
    return dict(
        sorted((item for poll in polls for item in poll.logs.items()), key=lambda item: item[1][0].index)
    )


def _find_deletions(
    manifest: ManifestWriter, declared: TopologySnapshot, round_: Round, *, is_promoted: bool
) -> list[Deletion]:
    """Return the restorable queues that ``round_`` found missing. After a promotion, they have other uids."""
    queues = {queue.key: queue for queue in declared.queues}
    return [
        Deletion(log.group, log.vhost, log.name, manifest.head.moment, round_.moment)
        for log in (manifest.archived_logs.queues[group] for group in round_.gone)
        if not (log.delayed or log.name.startswith(DELETED_PREFIX)) and log.base is not None
        if log.key not in queues or not (is_promoted or _is_same_queue(queues[log.key], log))
    ]


def _next_round_time(manifest: ManifestWriter) -> float:
    """Return the time of the next round.

    Round times must increase. If the clock was set back, the repeated time range is recorded as a gap.
    """
    now = math.floor(clock.time() * 1000) / 1000
    head = manifest.head
    is_recorded = any(gap.reason == "clock" and gap.overlaps(now, now) for gap in head.gaps)
    if head.moment - now > MAX_STALENESS_S and not is_recorded:
        logger.error(
            "the clock is %.0f s behind the last round of archive %s", head.moment - now, head.archive
        )
        manifest.add_gaps([Gap(now - MAX_STALENESS_S, head.moment, "clock")])
    return max(now, round(head.moment + 0.001, 3))


def _is_same_queue(queue: LoggedQueue, other: LoggedQueue | ArchivedLog) -> bool:
    # Earlier releases archived no ``uid``. The checksum of the log then reveals another queue.
    return (queue.group, queue.key) == (other.group, other.key) and other.uid in ("", queue.uid)


def _build_log_start(queue: LoggedQueue, end: int, checksum: int) -> ArchivedLogStart:
    return ArchivedLogStart(
        queue.group, queue.vhost, queue.name, dict(queue.arguments), end, checksum, queue.delayed, queue.uid
    )
