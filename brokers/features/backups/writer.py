"""Write a backup in steps, recording progress in the database so that any process can resume it."""

from __future__ import annotations

import json
import time
from array import array
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final

from django.db import transaction
from django.utils import timezone

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.adapters.interfaces.shovels import without_console_objects
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import (
    DEFINITIONS_FILE,
    ConsoleDatabase,
    File,
    Manifest,
    SavedQueue,
    SkippedQueue,
    position_at,
    unavailable_queue_entry,
)
from brokers.backup_storage.parts import TARGET_PART_BYTES, part_path, put_blocks, put_file
from brokers.backup_storage.selection import BackupScope, Selection
from brokers.backup_storage.store import Store
from brokers.domain.content import MAX_POSITION, MAX_STATISTICS_AGE_S, Chunk, SourceKey
from brokers.domain.definition_items import mask_definitions
from brokers.domain.entries import BlockReader, MessageBlock
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    OutcomeUnknown,
    RequestRejected,
)
from brokers.domain.stream_gaps import Gap, clip, count_messages, describe_gaps, merge
from brokers.domain.types import Queue
from brokers.features.backups import console_database
from brokers.features.backups.consistent_cut import take_consistent_cut
from brokers.models import Backup, BackupQueue
from brokers.system import clock
from brokers.text.translatable import gettext as _

MAX_PENDING_PARTS: Final = 2
"""Message files that are compressed and stored concurrently while the next ones are read."""
HEARTBEAT_INTERVAL_S: Final = 2.0
"""Interval between progress reports. An operation that stops reporting is considered lost."""
HOLD_RENEWAL_INTERVAL_S: Final = 30.0
"""Interval at which the nodes are asked again to retain the messages that the backup has yet to read."""
READ_GRACE_S: Final = 30.0
"""The time for which unreadable queues are retried at the end, before the backup finishes as partial."""
RETRY_INTERVAL_S: Final = 1.0
READ_ERRORS: Final = (ClusterUnavailable, OutcomeUnknown, NotFound, RequestRejected)


class _QueueUnreadable(Exception):
    """No replica of one queue can be read. Unlike an error of the store, this does not affect other queues."""


@dataclass(slots=True)
class _Part:
    """The messages of one backup file, and the progress that is saved in the database with it."""

    blocks: list[MessageBlock] = field(default_factory=list)
    remaining_ranges: list[int] = field(default_factory=list)
    """The message position ranges that remain to be read after this file, as a flat list of first, end."""
    gone: int = 0
    gaps: list[Gap] = field(default_factory=list)
    converted: int = 0

    def __bool__(self) -> bool:
        return bool(self.blocks or self.gone or self.gaps)


class BackupWriter:
    """Writes the backup for one ``Backup`` row. It omits each queue's messages before ``first_positions``."""

    def __init__(
        self,
        cluster: Cluster,
        backup: Backup,
        keys: Keys,
        store: Store,
        first_positions: Mapping[SourceKey, int] | None = None,
    ) -> None:
        self._first_positions = first_positions or {}
        self._cluster = cluster
        self._content: Content = cluster.content()
        self._backup = backup
        self._keys = keys
        self._store = store
        self._holds_renewed_at = clock.monotonic()

    def steps(self, selection: Selection) -> Iterator[tuple[int, str]]:
        """Resume from the recorded progress, yielding (bytes saved, progress note) after each step."""
        if self._backup.cut is None:
            self._take_consistent_cut(selection)
            yield 0, "selected the messages to back up"
        done = sum(self._backup.queues.values_list("size", flat=True))
        with ThreadPoolExecutor(MAX_PENDING_PARTS) as pool, ThreadPoolExecutor(1) as fetcher:
            for size, note in self._save_queues(pool, fetcher):
                done += size
                yield done, note
        console = None
        if console_database.is_included(self._backup.cluster, selection):
            progress = done, _("saving the console's database")
            console = yield from console_database.save(self._store, self._keys, self._backup.name, progress)
        finish(
            self._backup,
            self._backup.cluster.name,
            self._keys,
            self._store,
            console,
            is_selective=bool(selection),
        )

    def _save_queues(
        self, pool: ThreadPoolExecutor, fetcher: ThreadPoolExecutor
    ) -> Iterator[tuple[int, str]]:
        """Save the remaining queues, yielding (bytes saved, progress note). All failures share one grace period."""
        deadline: float | None = None
        while True:
            is_last_pass = deadline is not None and clock.monotonic() >= deadline
            errors: dict[BackupQueue, str] = {}
            for queue in self._backup.queues.filter(done=False):
                try:
                    for size in self._save_queue(queue, pool, fetcher):
                        if size:
                            deadline = None
                        yield size, f"saving {queue}"
                except _QueueUnreadable as error:
                    errors[queue] = str(error)
            if not errors:
                return
            # This raises if the whole cluster is unreachable. The worker then waits for the cluster instead.
            self._cluster.status()
            if deadline is None:
                deadline = clock.monotonic() + READ_GRACE_S
            elif is_last_pass:
                self._mark_unavailable(errors)
                return
            yield 0, _("waiting: %s") % next(iter(errors.values()))
            clock.sleep(RETRY_INTERVAL_S)

    @transaction.atomic
    def _mark_unavailable(self, errors: Mapping[BackupQueue, str]) -> None:
        """Record that these queues could not be read. Files that are already stored stay in the backup."""
        for row, error in errors.items():
            reason = _("No replica could be read: %s") % error
            self._backup.skipped_queues.append(
                unavailable_queue_entry(row.key, max(0, row.depth - row.messages), reason)
            )
            if row.parts:
                row.done = True
                row.runs = b""
                row.save(update_fields=["done", "runs"])
            else:
                row.delete()
        self._backup.save(update_fields=["skipped_queues"])

    def _take_consistent_cut(self, selection: Selection) -> None:
        backup = self._backup
        backup.queues.all().delete()
        scope = BackupScope(selection)
        queues = self._cluster.snapshot().queues
        backup.skipped_queues = [asdict(row) for row in list_skipped_queues(queues, self._content, scope)]
        result = take_consistent_cut(self._cluster, queues, self._content, scope)
        reason = _("The queue had no reachable leader.")
        backup.skipped_queues += [
            unavailable_queue_entry(source.key, source.message_count.known_part, reason)
            for source in result.unavailable
        ]
        uid, definitions = self._content.definitions()
        later_queues = self._cluster.snapshot().queues
        message_counts = {queue.key: queue.message_count.known_part for queue in later_queues}
        reason = _("The queue's node was down, so the backup can lack its bindings.")
        backup.skipped_queues += [
            unavailable_queue_entry(key, 0, reason)
            for key in dict.fromkeys(
                queue.key
                for queue in chain(queues, later_queues)
                if scope.includes_queue(queue) and self._content.may_omit_bindings(queue)
            )
        ]
        if self._keys.encrypting is None and self._content.pauses_restored_links:
            definitions = mask_definitions(definitions)
        raw = json.dumps(without_console_objects(definitions)).encode()
        file = put_file(self._store, self._keys, backup.name, DEFINITIONS_FILE, raw)
        BackupQueue.objects.bulk_create(
            BackupQueue(
                backup=backup,
                number=number,
                vhost=item.source.key[0],
                name=item.source.key[1],
                delayed=len(item.source.key) > 2,
                arguments=item.source.arguments,
                identity=item.identity,
                nodes=list(item.nodes),
                depth=message_counts.get(item.source.key[:2], 0),
                runs=_pack(
                    _ranges_from(list(chain(*item.runs)), self._first_positions.get(item.source.key, 0))
                ),
            )
            for number, item in enumerate(result.queues, 1)
        )
        backup.definitions = asdict(file)
        backup.cluster_uid = uid
        backup.encrypted = self._keys.encrypting is not None
        backup.key_id = self._keys.id
        backup.cut = datetime.fromtimestamp(result.time, UTC)
        backup.save()

    def _save_queue(
        self, row: BackupQueue, pool: ThreadPoolExecutor, fetcher: ThreadPoolExecutor
    ) -> Iterator[int]:
        """Save one queue, yielding the body bytes of each file once it is stored and recorded.

        Yields 0 as a heartbeat. Raises ``_QueueUnreadable``; another call resumes after the last stored file.
        """
        assert self._backup.cut is not None  # noqa: S101  set by _take_consistent_cut
        if not row.parts:
            moments_future = fetcher.submit(
                self._content.time_index, row.key, int(self._backup.cut.timestamp())
            )
            while wait([moments_future], HEARTBEAT_INTERVAL_S).not_done:
                yield 0
            try:
                moments = moments_future.result()
            except READ_ERRORS as error:
                raise _QueueUnreadable(str(error)) from error
            if moments:
                row.time_index = list(moments)
                row.save(update_fields=["time_index"])
        yield from self._store_parts(row, pool, fetcher)
        row.done = True
        row.runs = b""
        row.save(update_fields=["done", "runs"])

    def _store_parts(
        self, row: BackupQueue, pool: ThreadPoolExecutor, fetcher: ThreadPoolExecutor
    ) -> Iterator[int]:
        failure: _QueueUnreadable | None = None
        pending: deque[tuple[Future[File], _Part]] = deque()
        parts = self._read_parts(row, fetcher)
        number = len(row.parts)
        is_exhausted = False
        while not is_exhausted or pending:
            while (
                not is_exhausted
                and len(pending) <= MAX_PENDING_PARTS
                and not (pending and pending[0][0].done())
            ):
                try:
                    part = next(parts, None)
                except _QueueUnreadable as error:
                    # Record the pending parts first: a retry would otherwise write to the same paths.
                    part = None
                    failure = error
                if part is None:
                    is_exhausted = True
                    break
                if not part:
                    yield 0
                    continue
                number += 1
                path = part_path(row.number, number)
                storing = pool.submit(
                    put_blocks, self._store, self._keys, self._backup.name, path, part.blocks
                )
                pending.append((storing, part))
            if pending:
                future, stored = pending.popleft()
                file = future.result()
                size = sum(block.body_bytes for block in stored.blocks)
                row.parts.append(asdict(file))
                row.runs = _pack(stored.remaining_ranges)
                row.removed_messages += stored.gone
                row.gaps = merge([*_gaps(row), *stored.gaps])
                row.converted += stored.converted
                row.messages += file.messages
                row.size += size
                row.save(
                    update_fields=[
                        "parts",
                        "runs",
                        "removed_messages",
                        "gaps",
                        "converted",
                        "messages",
                        "size",
                    ]
                )
                yield size
        if failure is not None:
            raise failure

    def _read_parts(self, row: BackupQueue, fetcher: ThreadPoolExecutor) -> Iterator[_Part]:
        """Yield the queue's messages one file at a time, and an empty ``_Part`` as a heartbeat when slow."""
        reader = BlockReader()
        part = _Part()
        size = 0
        remaining_ranges = _unpack(row.runs)
        last_heartbeat = clock.monotonic()
        for chunk in self._read_chunks(row, fetcher):
            if clock.monotonic() - last_heartbeat > HEARTBEAT_INTERVAL_S:
                yield _Part()
                last_heartbeat = clock.monotonic()
            part.gone += chunk.gone
            part.gaps += chunk.gaps
            part.converted += chunk.converted
            for block in reader.feed(chunk.data):
                part.blocks.append(block)
                size += len(block.data)
                if size >= TARGET_PART_BYTES:
                    end = block.first + len(block.ends)
                    remaining_ranges = part.remaining_ranges = _ranges_from(remaining_ranges, end)
                    later = clip(part.gaps, end, MAX_POSITION)
                    part.gaps = clip(part.gaps, 0, end)
                    yield part
                    part = _Part(gaps=later)
                    size = 0
        reader.finish()
        if part:
            yield part

    def _read_chunks(self, row: BackupQueue, fetcher: ThreadPoolExecutor) -> Iterator[Chunk]:
        """Yield the queue's remaining data, one read response at a time, prefetching the next one."""
        runs = _unpack(row.runs)
        skip = 0
        prefetch = None if not runs else fetcher.submit(self._read_chunk, row, runs, skip)
        while prefetch is not None:
            self._renew_holds()
            chunk = prefetch.result()
            runs = _ranges_from(runs, chunk.at)
            skip = chunk.skip
            prefetch = None if chunk.done else fetcher.submit(self._read_chunk, row, runs, skip)
            yield chunk

    def _read_chunk(self, row: BackupQueue, runs: list[int], skip: int) -> Chunk:
        """Read from the first replica that responds, and prefer that replica from now on."""
        pairs = list(zip(runs[0::2], runs[1::2], strict=True))
        nodes: list[str] = list(row.nodes)
        last_error: ClusterError = ClusterUnavailable(f"no node has a replica of queue {row}")
        for node in nodes:
            try:
                chunk = self._content.read(node, row.key, row.identity, pairs, skip)
            except READ_ERRORS as error:
                last_error = error
            else:
                row.nodes = [node, *(other for other in nodes if other != node)]
                return chunk
        raise _QueueUnreadable(str(last_error)) from last_error

    def _renew_holds(self) -> None:
        now = clock.monotonic()
        if now - self._holds_renewed_at < HOLD_RENEWAL_INTERVAL_S:
            return
        self._holds_renewed_at = now
        by_node: dict[str, dict[str, int]] = defaultdict(dict)
        for row in self._backup.queues.filter(done=False):
            if row.runs:
                by_node[row.nodes[0]][row.identity] = _unpack(row.runs)[0]
        for node, positions in by_node.items():
            # A node that is down discards nothing. Any loss is detected when its queues are read.
            with suppress(ClusterError):
                self._content.hold(node, positions)


def finish(
    backup: Backup,
    cluster_name: str,
    keys: Keys,
    store: Store,
    console: ConsoleDatabase | None = None,
    *,
    is_selective: bool = False,
) -> None:
    """Write the manifest and mark the backup complete. All message files must already be stored."""
    queues = list(backup.queues.all())
    assert backup.cut is not None  # noqa: S101  set before any message is saved
    backup.skipped_queues += [
        unavailable_queue_entry(queue.key, count_messages(gaps), describe_gaps(gaps))
        for queue in queues
        if (gaps := _gaps(queue))
    ]
    manifest = Manifest(
        name=backup.name,
        cluster_id=backup.cluster_uid,
        cluster_name=cluster_name,
        began=backup.created.timestamp(),
        cut=backup.cut.timestamp(),
        ended=time.time(),
        encrypted=backup.encrypted,
        definitions=File(**backup.definitions),
        queues=tuple(_to_saved_queue(queue, int(backup.cut.timestamp())) for queue in queues),
        left_out=tuple(SkippedQueue(**row) for row in backup.skipped_queues),
        partial=bool(backup.unavailable),
        console=console,
        is_selective=is_selective,
    )
    manifest.write(store, keys)
    backup.messages = manifest.messages
    backup.size = manifest.bytes
    backup.stored = manifest.stored
    backup.removed_messages = sum(queue.removed_messages for queue in queues)
    backup.partial = manifest.partial
    backup.key_id = keys.id
    backup.completed = timezone.now()
    backup.save()


def _gaps(row: BackupQueue) -> tuple[Gap, ...]:
    return tuple(Gap(*gap) for gap in row.gaps)


def _to_saved_queue(row: BackupQueue, cut: int) -> SavedQueue:
    # A stream holds everything that was read from it, whatever its statistics said.
    is_history = bool(row.time_index) and row.arguments.get("x-queue-type") != "stream"
    return SavedQueue(
        vhost=row.vhost,
        name=row.name,
        arguments=row.arguments,
        messages=row.messages,
        bytes=row.size,
        gone=row.removed_messages,
        node=row.nodes[0] if row.nodes else "",
        parts=tuple(File(**part) for part in row.parts),
        delayed=row.delayed,
        moments=row.time_index,
        # Messages published after the queue depth was sampled may also still be in the queue.
        waiting=max(0, position_at(row.time_index, cut - MAX_STATISTICS_AGE_S) - row.depth)
        if is_history
        else 0,
        gaps=_gaps(row),
        converted=row.converted,
    )


def list_skipped_queues(queues: Sequence[Queue], content: Content, scope: BackupScope) -> list[SkippedQueue]:
    """Return the queues in ``scope`` that cannot be backed up, with the reason for each."""
    saved = {queue.key for queue in content.readable_queues(queues)}
    return [
        SkippedQueue(queue.vhost, queue.name, queue.message_count.known_part, reason)
        for queue in queues
        if queue.key not in saved and scope.includes_queue(queue) and (reason := content.skip_reason(queue))
    ]


def _ranges_from(runs: list[int], position: int) -> list[int]:
    """Return the message position ranges ``runs`` (a flat list of first, end), trimmed to start at ``position``."""
    return [
        value
        for first, end in zip(runs[0::2], runs[1::2], strict=True)
        if end > position
        for value in (max(first, position), end)
    ]


def _pack(values: list[int]) -> bytes:
    return array("Q", values).tobytes()


def _unpack(data: Any) -> list[int]:
    return array("Q", bytes(data)).tolist()
