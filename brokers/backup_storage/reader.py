"""Read a backup's files, definitions and messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import File, Manifest, SavedQueue, read_manifest
from brokers.backup_storage.parts import decode_blocks, fetch_verified, get_file, split_block
from brokers.backup_storage.selection import Selection
from brokers.backup_storage.store import Store
from brokers.domain.content import Definitions
from brokers.domain.entries import MessageBlock
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _


class BackupReader:
    """Reads one backup. Raises BackupError if its manifest fails validation."""

    def __init__(self, store: Store, name: str, keys: Keys) -> None:
        self.manifest: Manifest = read_manifest(store, name, keys)
        self._store = store
        self.keys = keys
        if self.manifest.encrypted and keys.encrypting is None:
            raise BackupError(
                _("backup %(name)s is encrypted: set MQ_BACKUP_KEY to the key it was created with")
                % {"name": name}
            )

    def verify_file(self, file: File) -> None:
        """Raise BackupError if the file is missing, truncated or modified."""
        fetch_verified(self._store, self.manifest.name, file)

    def definitions(self) -> Definitions:
        raw = self._get(self.manifest.definitions)
        try:
            definitions = load_json(raw)
        except ValueError as error:
            raise BackupError(
                _("the definitions in backup %(name)s are corrupt: %(error)s")
                % {"name": self.manifest.name, "error": error}
            ) from error
        if not isinstance(definitions, dict):
            raise BackupError(
                _("the definitions in backup %(name)s are corrupt: %(error)s")
                % {"name": self.manifest.name, "error": _("expected a JSON object")}
            )
        return definitions

    def read_part(self, file: File) -> list[MessageBlock]:
        """Return the verified message blocks of one file."""
        return decode_blocks(self._get(file), file, self.keys)

    def _get(self, file: File) -> bytes:
        encrypted = self.manifest.encrypted
        return get_file(self._store, self.keys, self.manifest.name, file, encrypted=encrypted)


def select_queues(manifest: Manifest, selection: Selection) -> list[SavedQueue]:
    """Return the saved queues that match ``selection``. Raises BackupError if one is missing."""
    if selection is None:
        return list(manifest.queues)
    by_key: dict[tuple[str, ...], SavedQueue] = {queue.key: queue for queue in manifest.queues}
    queues = []
    for key in selection:
        queue = by_key.get(tuple(key))
        if queue is None:
            text = (
                _("backup %(backup)s has no delayed exchange %(name)r in vhost %(vhost)r")
                if key[2:]
                else _("backup %(backup)s has no queue %(name)r in vhost %(vhost)r")
            )
            raise BackupError(text % {"backup": manifest.name, "name": key[1], "vhost": key[0]})
        queues.append(queue)
    return queues


def regroup_blocks(
    message_blocks: Iterator[MessageBlock], counts: Sequence[int]
) -> Iterator[list[MessageBlock]]:
    """Regroup message blocks into groups of ``counts`` messages, then yield any surplus blocks singly.

    The last groups are short if there are too few messages.
    """
    rest: MessageBlock | None = None
    for count in counts:
        group: list[MessageBlock] = []
        remaining = count
        while remaining:
            block = rest or next(message_blocks, None)
            rest = None
            if block is None:
                break
            if len(block.ends) > remaining:
                block, rest = split_block(block, remaining)
            group.append(block)
            remaining -= len(block.ends)
        yield group
    if rest is not None:
        yield [rest]
    for block in message_blocks:
        yield [block]
