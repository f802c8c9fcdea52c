"""Search the messages in a backup without restoring it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from brokers.adapters.exported_messages import to_exported
from brokers.adapters.interfaces.messages import Message, MessageSearch
from brokers.backup_storage.manifest import SavedQueue
from brokers.backup_storage.reader import BackupReader, select_queues
from brokers.backup_storage.selection import Selection
from brokers.domain.entries import split_messages


def search_backup(
    backup: BackupReader, selection: Selection, search: MessageSearch, gaps: Counter[str]
) -> Iterator[tuple[SavedQueue, Message]]:
    """Yield the matching messages in the format of an export, each with its queue.

    ``gaps`` counts the messages that could not be searched completely, by ``SearchGap``. Raises BackupError.
    """
    for queue in select_queues(backup.manifest, selection):
        for block in (block for part in queue.parts for block in backup.read_part(part)):
            for position, message in enumerate(split_messages(block.ends, block.data), block.first):
                result = search.examine(*message)
                if result.is_match:
                    yield queue, {"position": position, "at": block.stamp / 1000, **to_exported(*message)}
                elif result.gap is not None:
                    gaps[result.gap] += 1
