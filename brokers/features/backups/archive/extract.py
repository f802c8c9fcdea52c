"""Extract a point in time from an archive into a regular backup of the unsettled messages.

The result can be restored, verified, copied and retained like any other backup.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Generator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from itertools import islice

from brokers.backup_storage.archive.queue_index import ArchivedLog
from brokers.backup_storage.archive.recovery import ArchiveReader, RecoveryPoint
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import DEFINITIONS_FILE
from brokers.backup_storage.parts import part_path, put_blocks, put_file, split_into_parts
from brokers.backup_storage.store import Store
from brokers.domain.definition_items import items_of
from brokers.domain.entries import EXPORTED_PAUSE_FIELD, MessageBlock
from brokers.features.backups.writer import finish
from brokers.framework.generators import map_yields
from brokers.models import Backup, BackupQueue
from brokers.text.translatable import gettext


@dataclass(frozen=True, slots=True)
class ExtractProgress:
    """Extraction progress: the number of finished queues and a status text.

    ``is_mid_queue`` means that a queue is partly written; its state would have to be recomputed if the run
    stopped here.
    """

    queues: int
    note: str
    is_mid_queue: bool = True


def extract(
    archive: ArchiveReader,
    point: RecoveryPoint,
    archived_logs: Sequence[ArchivedLog],
    backup: Backup,
    keys: Keys,
) -> Generator[ExtractProgress]:
    """Write the backup, resuming from the progress recorded in its database rows.

    Raises BackupError if any archive data is corrupt; the backup then stays incomplete.
    """
    store = Store()
    cut = datetime.fromtimestamp(point.moment, UTC)
    if backup.cut not in (None, cut):
        raise BackupError(f"the gaps of archive {archive.name} changed during this recovery; start a new one")
    backup.cut = cut
    backup.save(update_fields=["cut"])
    done = backup.queues.filter(done=True).count()
    remaining = archived_logs[done:]
    frame_lists = yield from _with_progress(
        archive.locate_frames(point, remaining), done, _scan_progress_text(point)
    )
    for number, archived_log in enumerate(remaining, done + 1):
        row, _ = BackupQueue.objects.get_or_create(
            backup=backup,
            number=number,
            defaults={
                "vhost": archived_log.vhost,
                "name": archived_log.name,
                "arguments": dict(archived_log.arguments),
                "delayed": archived_log.delayed,
            },
        )
        recovered = yield from _with_progress(
            archive.recover_queue(archived_log, frame_lists[archived_log.group]),
            number - 1,
            _replay_progress_text(archived_log.name),
        )
        # Replay is deterministic, so parts stored by an earlier run can be skipped.
        for part_blocks in islice(split_into_parts(recovered.blocks()), len(row.parts), None):
            _save_part(row, part_blocks, store, keys)
            note = gettext("saving %(queue)s: %(done)s of %(count)s messages")
            numbers = {
                "queue": archived_log.name,
                "done": f"{row.messages:,}",
                "count": f"{recovered.messages:,}",
            }
            yield ExtractProgress(number - 1, note % numbers)
        if row.messages != recovered.messages:
            raise BackupError(
                f"found only {row.messages} of {recovered.messages} messages of {archived_log.name!r}"
            )
        row.pause = recovered.pause(archived_log.arguments)
        row.done = True
        row.save()
        yield ExtractProgress(
            number, gettext("saved %(queue)s") % {"queue": archived_log.name}, is_mid_queue=False
        )
    _finish_backup(archive, point, backup, store, keys)


def _with_progress[T](
    work: Generator[int, None, T], done: int, note: Callable[[int], str]
) -> Generator[ExtractProgress, None, T]:
    """Run ``work``, convert each yielded value to a progress report, and return its result."""
    return map_yields(work, lambda reached: ExtractProgress(done, note(reached)))


def _scan_progress_text(point: RecoveryPoint) -> Callable[[int], str]:
    text = gettext("scanning archive segment %(number)s of %(count)s")
    return lambda number: text % {"number": f"{number:,}", "count": f"{point.segment:,}"}


def _replay_progress_text(queue: str) -> Callable[[int], str]:
    text = gettext("replaying the log of %(queue)s, entry %(number)s")
    return lambda number: text % {"queue": queue, "number": f"{number:,}"}


def _save_part(row: BackupQueue, blocks: Sequence[MessageBlock], store: Store, keys: Keys) -> None:
    """Store one file of a queue's messages and record it in the queue's database row."""
    path = part_path(row.number, len(row.parts) + 1)
    file = put_blocks(store, keys, row.backup.name, path, blocks)
    row.parts.append(asdict(file))
    row.messages += file.messages
    row.size += sum(len(block.data) for block in blocks)
    row.save()


def _finish_backup(
    archive: ArchiveReader, point: RecoveryPoint, backup: Backup, store: Store, keys: Keys
) -> None:
    definitions = archive.definitions(point)
    if pauses := {row.key: row.pause for row in backup.queues.filter(pause__isnull=False)}:
        queues = [
            {**item.row, EXPORTED_PAUSE_FIELD: pause}
            if (pause := pauses.get((item.vhost, item.name)))
            else item.row
            for item in items_of(definitions, "queues")
        ]
        definitions = {**definitions, "queues": queues}
    raw = json.dumps(definitions).encode()
    backup.definitions = asdict(put_file(store, keys, backup.name, DEFINITIONS_FILE, raw))
    backup.cluster_uid = point.cluster_id
    finish(backup, point.cluster_name, keys, store)
