"""The backup manifest: a signed list of every file with its size and SHA-256.

The manifest is validated before any other file is used. Reading stops at an invalid signature, an unsupported
format, an unexpected file name or an excessive size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import msgspec

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.signing import MAX_UNVERIFIED_BYTES, find_key_id, sign_document, verify_document
from brokers.backup_storage.store import FILE_PATTERN, Store
from brokers.domain.content import DELAYED, MAX_POSITION, SourceKey, TimeIndex
from brokers.domain.stream_gaps import Gap, clip, count_messages
from brokers.text.translatable import gettext as _

FORMAT_VERSION: Final = 6
"""Format 2 added delayed exchanges and ``left_out``, format 3 histories, format 4 partial backups, format 5
the console's database and keyed digests, and format 6 the gaps of streams and ``is_selective``."""
MANIFEST_FILE: Final = "manifest.json"
PAYLOAD_KEY: Final = "manifest"
MAX_MANIFEST_BYTES: Final = 256 << 20
MAX_UNCOMPRESSED_BYTES: Final = 512 << 20
"""The decompressed size limit for a file. Message files are normally much smaller."""
MAX_STORED_BYTES: Final = MAX_UNCOMPRESSED_BYTES + (1 << 20)
DEFINITIONS_FILE: Final = "definitions.json.zst"


@dataclass(frozen=True, slots=True)
class File:
    """A file of a backup. ``size`` and ``sha256`` describe it as stored, and ``raw`` is its uncompressed size."""

    path: str
    size: int
    raw: int
    sha256: str
    messages: int = 0
    digest: str = ""


@dataclass(frozen=True, slots=True)
class SavedQueue:
    """A backed-up queue: its declaration, its message files and the node they were read from.

    If ``delayed`` is set, these are the pending messages of the delayed exchange ``name``. Each is due
    ``x-delay`` after its stored publish time. ``gone`` counts messages removed before they could be read.
    """

    vhost: str
    name: str
    arguments: Mapping[str, Any]
    messages: int
    bytes: int
    gone: int
    node: str
    parts: tuple[File, ...]
    delayed: bool = False
    moments: tuple[tuple[int, int], ...] = ()
    """For a RabbitMQ stream or queue history, pairs of (publish time, message position). Otherwise empty."""
    waiting: int = 0
    """For a queue history, the position of the oldest message still in the queue, assuming in-order acks."""
    gaps: tuple[Gap, ...] = ()
    """The messages that could not be read. ``Manifest.left_out`` lists the queue too."""
    converted: int = 0
    """The number of messages that RabbitMQ converted from AMQP 1.0."""

    @property
    def key(self) -> SourceKey:
        """The key of the source queue or delayed exchange."""
        return (self.vhost, self.name, DELAYED) if self.delayed else (self.vhost, self.name)

    def position_range(self, since: int | None, until: int | None) -> tuple[int, int]:
        """Return the message positions [first, end) that cover a time range, possibly with a small margin.

        Without a time range, return the positions that the queue held. A queue that is not a history always
        returns the full range.
        """
        if not self.moments:
            return 0, MAX_POSITION
        first = self.waiting if since is None and until is None else position_at(self.moments, since or 0)
        later = (position for second, position in self.moments if until is not None and second >= until)
        return first, next(later, MAX_POSITION)

    def count_in_range(self, first: int, end: int) -> int:
        """Return the number of messages in [first, end). A stream's internal records can make it inexact."""
        if not self.moments or (first, end) == (0, MAX_POSITION):
            return self.messages
        oldest = self.moments[0][1]
        first, end = max(first, oldest), min(end, oldest + self.messages + count_messages(self.gaps))
        return max(0, end - first - count_messages(clip(self.gaps, first, end)))


def position_at(moments: TimeIndex, second: int) -> int:
    """Look up the last message position at or before the Unix time ``second`` in the time index ``moments``.

    Returns the oldest position if all entries are later.
    """
    return max((position for timestamp, position in moments if timestamp <= second), default=moments[0][1])


@dataclass(frozen=True, slots=True)
class SkippedQueue:
    """A requested queue whose messages the backup does not contain, and the reason."""

    vhost: str
    name: str
    messages: int
    why: str
    unavailable: bool = False
    """True if the queue is normally saved but could not be read, which makes the backup partial.

    If the queue failed while it was being read, ``Manifest.queues`` also lists it, with its oldest messages.
    """
    delayed: bool = False

    @property
    def key(self) -> SourceKey:
        """The key of the queue or delayed exchange."""
        return (self.vhost, self.name, DELAYED) if self.delayed else (self.vhost, self.name)


def unavailable_queue_entry(key: Sequence[str], messages: int, reason: str) -> dict[str, Any]:
    """Return the ``Backup.skipped_queues`` entry for a queue that could not be read."""
    return asdict(SkippedQueue(key[0], key[1], messages, reason, unavailable=True, delayed=len(key) > 2))


@dataclass(frozen=True, slots=True)
class ConsoleDatabase:
    """The console's SQLite database. Only encrypted backups contain it."""

    parts: tuple[File, ...]
    key_id: str
    """Identifies the ``MQ_SECRET_KEY`` that encrypts the secrets in the database."""
    secret_key: File | None
    """That key, encrypted with the backup key. None if the key came from the environment."""

    @property
    def files(self) -> list[File]:
        """The database files and the secret key file."""
        return [*self.parts, *filter(None, [self.secret_key])]


@dataclass(frozen=True, slots=True)
class Manifest:
    """The contents of a backup. Times are in seconds since the epoch."""

    name: str
    cluster_id: str
    cluster_name: str
    began: float
    cut: float
    ended: float
    encrypted: bool
    definitions: File
    queues: tuple[SavedQueue, ...] = ()
    left_out: tuple[SkippedQueue, ...] = ()
    partial: bool = False
    """True if any entry of ``left_out`` was unavailable."""
    console: ConsoleDatabase | None = None
    is_selective: bool = False
    """True if the backup was made of selected queues. It holds all definitions nevertheless."""
    format: int = field(default=FORMAT_VERSION)

    @property
    def read_failures(self) -> list[SkippedQueue]:
        """The entries of ``left_out`` that make the backup partial. A queue can have several."""
        return [row for row in self.left_out if row.unavailable]

    @property
    def unavailable(self) -> list[SourceKey]:
        """The queues whose messages are missing or incomplete because they could not be read."""
        return list(dict.fromkeys(row.key for row in self.read_failures))

    @property
    def messages(self) -> int:
        return sum(queue.messages for queue in self.queues)

    @property
    def bytes(self) -> int:
        """The total size of all message bodies."""
        return sum(queue.bytes for queue in self.queues)

    @property
    def files(self) -> list[File]:
        """All files except the manifest itself."""
        console = [] if self.console is None else self.console.files
        return [self.definitions, *(part for queue in self.queues for part in queue.parts), *console]

    @property
    def stored(self) -> int:
        """The stored size of all files, in bytes."""
        return sum(file.size for file in self.files)

    def write(self, store: Store, keys: Keys) -> None:
        """Sign and store the manifest. It is written last, and its presence marks the backup complete."""
        store.write(self.name, MANIFEST_FILE, sign_document(asdict(self), keys, PAYLOAD_KEY))


def read_manifest(store: Store, name: str, keys: Keys) -> Manifest:
    """Read and verify a manifest. Raises BackupError if it is corrupt, has another key or is too new."""
    raw = store.read(name, MANIFEST_FILE, MAX_MANIFEST_BYTES)
    names = {"name": name}
    description = _("the manifest of backup %(name)s") % names
    parent_description = _("backup %(name)s") % names
    manifest = verify_document(
        raw, keys, _parse_manifest, PAYLOAD_KEY, FORMAT_VERSION, description, parent_description
    )
    if manifest.name != name:
        raise BackupError(
            _("the manifest in %(name)s belongs to backup %(other)s")
            % {"name": name, "other": manifest.name[:100]}
        )
    return manifest


def read_key_id(store: Store, name: str) -> str:
    """Return the unverified key ID in a manifest, or an empty string if it is corrupt. Raises BackupError."""
    return find_key_id(store.read_slice(name, MANIFEST_FILE, 0, MAX_UNVERIFIED_BYTES))


def _parse_manifest(content: Mapping[str, Any]) -> Manifest:
    manifest = msgspec.convert(content, Manifest)
    for file in manifest.files:
        if not FILE_PATTERN.fullmatch(file.path) or file.path == MANIFEST_FILE:
            raise ValueError(f"{file.path!r:.100} is not a valid backup file name")
        if not 0 <= file.raw <= MAX_UNCOMPRESSED_BYTES or not 0 <= file.size <= MAX_STORED_BYTES:
            raise ValueError(f"{file.path} exceeds the size limit of {MAX_UNCOMPRESSED_BYTES} bytes")
    return manifest
