"""Base snapshots: a queue's state at one log index, plus the messages unsettled at that index."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from brokers.backup_storage.archive.manifest import BaseSnapshot
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import File
from brokers.backup_storage.parts import decode_blocks, get_file
from brokers.domain.entries import MessageBlock, QueueState
from brokers.text.json_input import load_json


class BaseSnapshotReader:
    """Reads a stored base snapshot. Raises BackupError if it fails validation."""

    def __init__(
        self, store: ArchiveStore, keys: Keys, archive: str, base: BaseSnapshot, *, encrypted: bool
    ) -> None:
        if base.listing is None:
            raise ValueError(f"group {base.group} is archived from its declaration and has no snapshot files")
        self._store = store
        self._keys = keys
        self._archive = archive
        self._encrypted = encrypted
        try:
            listing = load_json(self._get(base.listing))
            self._state = msgspec.convert(listing["state"], File)
            self._parts = msgspec.convert(listing["parts"], list[File])
        except (ValueError, KeyError, TypeError) as error:
            raise BackupError(f"cannot parse {base.listing.path} of archive {archive}: {error}") from error

    @property
    def files(self) -> list[File]:
        """The files that the snapshot's listing names."""
        return [self._state, *self._parts]

    def state(self) -> QueueState:
        """Return the queue state at the snapshot's index."""
        try:
            return QueueState.load(self._get(self._state))
        except (ValueError, KeyError, TypeError, IndexError) as error:
            raise BackupError(f"{self._state.path} does not contain a valid queue state: {error}") from error

    def messages(self) -> Iterator[MessageBlock]:
        """Yield the snapshot's unsettled messages in queue order."""
        for part in self._parts:
            yield from decode_blocks(self._get(part), part, self._keys)

    def _get(self, file: File) -> bytes:
        return get_file(self._store, self._keys, self._archive, file, encrypted=self._encrypted)


def base_snapshot_folder(base: BaseSnapshot) -> str | None:
    """Return the base snapshot's folder, or None if the base is the queue's initial empty state."""
    return None if base.listing is None else base.listing.path.rpartition("/")[0]
