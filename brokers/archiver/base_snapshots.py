"""Writes base snapshots in a background thread, because copying a long queue would delay new log entries."""

from __future__ import annotations

import json
import secrets
from array import array
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field

from brokers.adapters.control.logs import LoggedQueue
from brokers.adapters.interfaces.cluster import Cluster
from brokers.backup_storage.archive.manifest import BaseSnapshot
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.parts import put_blocks, put_file, split_into_parts
from brokers.domain.entries import BlockReader, MessageBlock, QueueState
from brokers.domain.errors import ClusterError, NotFound
from brokers.system import clock


@dataclass(slots=True)
class BaseSnapshotJob:
    """A base snapshot in progress. ``index`` and ``checksum`` are set once it starts, ``base`` once it completes.

    ``boots`` has the boot IDs of the nodes when it was scheduled, and ``moment`` is the archive's time then.
    """

    queue: LoggedQueue
    segment: int
    archived_index: int
    boots: Mapping[str, str]
    moment: float
    archived_checksums: array[int] = field(default_factory=lambda: array("I"), repr=False)
    """The checksums of the archived log from ``archived_index`` on. Empty if the snapshot starts that log."""
    checksum: int = 0
    folder: str = ""
    index: int | None = None
    base: BaseSnapshot | None = None
    error: ClusterError | None = None
    stop_requested: bool = False
    task: Future[None] | None = field(default=None, repr=False)

    @property
    def is_finished(self) -> bool:
        """True if the job has stopped writing, successfully or not."""
        return self.task is not None and self.task.done()

    def record_checksum(self, index: int, checksum: int) -> None:
        """Record the archived log's checksum at ``index``, to compare the finished snapshot with it later.

        Indexes at which the snapshot cannot be are ignored.
        """
        is_next = index == self.archived_index + len(self.archived_checksums)
        if is_next and (self.index is None or index <= self.index):
            self.archived_checksums.append(checksum)

    def matches_archived_log(self, index: int) -> bool:
        """Return whether the snapshot's log checksum at ``index`` matches the archived one, if any was recorded."""
        checksums = self.archived_checksums
        return not checksums or checksums[index - self.archived_index] == self.checksum

    def raise_if_crashed(self) -> None:
        """Re-raise any unexpected exception from the worker thread."""
        if self.task is not None:
            self.task.result(0)


class BaseSnapshotWriter:
    """Writes base snapshots in a background thread."""

    def __init__(self, cluster: Cluster, store: ArchiveStore, keys: Keys, archive: str) -> None:
        self._logs = cluster.logs()
        self._content = cluster.content()
        self._store = store
        self._keys = keys
        self._archive = archive
        self._pool = ThreadPoolExecutor(1, "bases")

    def start(
        self, queue: LoggedQueue, segment: int, archived_index: int, boots: Mapping[str, str], moment: float
    ) -> BaseSnapshotJob:
        """Schedule a base snapshot of ``queue``. ``segment`` is the number of the current manifest file.

        The queue's log is archived up to ``archived_index``; later entries are in this segment or a later
        one.
        """
        job = BaseSnapshotJob(queue, segment, archived_index, boots, moment)
        job.task = self._pool.submit(self._run, job)
        return job

    def discard(self, job: BaseSnapshotJob) -> None:
        """Stop a job whose snapshot the manifest has not recorded, and delete its files in the background."""
        job.stop_requested = True
        self._pool.submit(self._delete_files, job)

    def _delete_files(self, job: BaseSnapshotJob) -> None:
        if job.folder:
            with suppress(ClusterError):  # Pruning deletes them later.
                self._store.remove_base_snapshot(self._archive, job.folder)

    def close(self) -> None:
        """Cancel pending jobs and wait for the running one, which exits on ``stop_requested``."""
        self._pool.shutdown(wait=True, cancel_futures=True)

    def _run(self, job: BaseSnapshotJob) -> None:
        # Start with a random replica, because one with a damaged message would fail every time.
        nodes = job.queue.nodes
        offset = secrets.randbits(16) % len(job.queue.nodes)
        for node in (*nodes[offset:], *nodes[:offset]):
            try:
                self._write_snapshot(job, node)
            except ClusterError as error:
                job.error = error
                if job.index is not None:
                    self._delete_files(job)
                    return
            else:
                return

    def _write_snapshot(self, job: BaseSnapshotJob, node: str) -> None:
        queue = job.queue
        # A snapshot's age is measured in the times of rounds, which do not follow a clock that is set back.
        started_at = max(clock.time(), job.moment)
        identity, dump = self._logs.open_snapshot(node, queue.group, job.archived_index)
        state = QueueState.load(dump)
        job.error = None
        # Never reuse a folder: an earlier round may refer to its files.
        folder = job.folder = f"bases/{queue.group}-{state.applied}-{secrets.token_hex(4)}"
        job.checksum = state.checksum
        job.index = state.applied
        files = []
        size = 0
        for number, part_blocks in enumerate(split_into_parts(self._blocks(job, node, identity, state)), 1):
            path = f"{folder}/{number:06}.mqb.zst"
            files.append(put_blocks(self._store, self._keys, self._archive, path, part_blocks))
            size += sum(len(block.data) for block in part_blocks)
        state_file = put_file(self._store, self._keys, self._archive, f"{folder}/state.zst", dump)
        listing = json.dumps({"state": asdict(state_file), "parts": [asdict(file) for file in files]})
        listing_file = put_file(
            self._store, self._keys, self._archive, f"{folder}/list.json.zst", listing.encode()
        )
        stored = sum(file.size for file in (*files, state_file, listing_file))
        count = sum(file.messages for file in files)
        job.base = BaseSnapshot(
            queue.group, state.applied, started_at, job.segment, count, size, stored, listing_file
        )

    def _blocks(
        self, job: BaseSnapshotJob, node: str, identity: str, state: QueueState
    ) -> Iterator[MessageBlock]:
        queue = job.queue
        runs = list(state.settled.gaps(state.settled.floor, state.next_position))
        reader = BlockReader()
        skip = 0
        done = not runs
        while not done:
            if job.stop_requested:
                raise BackupError("the archiver is shutting down")
            chunk = self._content.read(node, queue.key, identity, runs, skip)
            if chunk.gone:
                raise NotFound(
                    f"{chunk.gone} messages of {queue.name!r} were removed before they could be read"
                )
            done = chunk.done
            skip = chunk.skip
            runs = [(max(first, chunk.at), end) for first, end in runs if end > chunk.at]
            yield from reader.feed(chunk.data)
        reader.finish()
