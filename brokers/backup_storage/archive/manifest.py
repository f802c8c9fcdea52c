"""The archive manifest: hash-chained rounds, grouped into signed segments.

Each *round* advances all logs to one point in time. A segment holds about two minutes of rounds and is
rewritten in full after each round, so a crash loses only the round in progress. The *head* identifies the
last round; together with the hash chain it reveals any deleted, modified or inserted round.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

import msgspec
import zstandard

from brokers.backup_storage.archive.coverage import Gap, latest_covered
from brokers.backup_storage.archive.store import HEAD_FILE, IDENTITY_FILE, ArchiveStore
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import File
from brokers.backup_storage.parts import decompress
from brokers.backup_storage.signing import canonical_json, sign_document, verify_document

FIRST_FORMAT_VERSION: Final = 3
"""The version of release 0.9.0. Archives since then stay readable, and keep their identity file."""
FORMAT_VERSION: Final = 3
PAYLOAD_KEY: Final = "content"
MAX_FILE_BYTES: Final = 256 << 20
INITIAL_CHAIN_HASH: Final = "0" * 64
"""The start value of the hash chain that links all archiving rounds."""


@dataclass(frozen=True, slots=True)
class Frame:
    """A compressed batch of a Raft group's log entries, ``first`` to ``last``, and its place in a chunk file.

    ``size`` is the stored size, ``raw`` the uncompressed size, and ``sha256`` the digest of the stored bytes.
    ``checksum`` identifies the group's log up to ``last``.
    """

    group: int
    first: int
    last: int
    offset: int
    size: int
    raw: int
    sha256: str
    checksum: int = 0


@dataclass(frozen=True, slots=True)
class BaseSnapshot:
    """A queue's state at log ``index``, to which later entries can be applied.

    ``listing`` is the file that lists the message files, or None for the queue's initial state at index 0.
    ``segment`` was the current segment when the snapshot started, so no later entry is in an earlier segment.
    ``made`` is the start time, in seconds since the epoch.
    """

    group: int
    index: int
    made: float
    segment: int
    messages: int = 0
    bytes: int = 0
    stored: int = 0
    listing: File | None = None


@dataclass(frozen=True, slots=True)
class ArchivedLogStart:
    """The manifest record that starts the archiving of a queue's Raft log.

    Archiving begins after log index ``end``, where the log has ``checksum``. If ``delayed`` is set, the log holds
    the pending messages of the delayed exchange ``name``.
    """

    group: int
    vhost: str
    name: str
    arguments: Mapping[str, Any]
    end: int
    checksum: int
    delayed: bool = False
    uid: str = ""
    """The queue's unique ID. Empty in the rounds of earlier releases."""


@dataclass(frozen=True, slots=True)
class Round:
    """The log entries, snapshots and definitions that one pass of the archiver stored.

    Every message confirmed before ``moment`` (seconds since the epoch) is included. ``settled`` maps a group
    to the index up to which all entries apply; after it only publishes apply (see
    ``backups.consistent_cut``). For groups that are not listed, all entries apply. ``behind`` lists
    the groups that are not archived up to ``moment``; their new entries do not apply yet, because they may belong
    to another history. ``begun`` lists the queues whose archiving
    starts in this round, and ``gone`` the groups that were deleted or must restart from a new base snapshot.
    """

    number: int
    moment: float
    chunk: str = ""
    frames: tuple[Frame, ...] = ()
    settled: Mapping[str, int] = field(default_factory=dict)
    behind: tuple[int, ...] = ()
    gone: tuple[int, ...] = ()
    begun: tuple[ArchivedLogStart, ...] = ()
    bases: tuple[BaseSnapshot, ...] = ()
    definitions: File | None = None

    def chain_hash(self, previous_hash: str) -> str:
        """Return the hash of this round and all earlier ones. File locations are excluded: merging changes them."""
        bare = replace(self, chunk="", frames=tuple(replace(frame, offset=0) for frame in self.frames))
        content = asdict(bare, dict_factory=lambda items: {k: v for k, v in items if (k, v) != ("uid", "")})
        return hashlib.sha256(previous_hash.encode() + canonical_json(content)).hexdigest()


@dataclass(frozen=True, slots=True)
class Deletion:
    """A queue that existed in the round at ``last_archived``, and was missing in the round at ``moment``."""

    group: int
    vhost: str
    name: str
    last_archived: float
    moment: float


@dataclass(frozen=True, slots=True)
class ArchiveHead:
    """The content of an archive's head file, which records how far the archive extends.

    The last archiving round is ``round`` of ``segment``. Later rounds up to ``moment`` found no changes. ``first``
    is the first retained segment. ``earliest`` is the earliest restorable time (None if there is none yet), and
    ``pivot`` the first segment with restorable times. ``behind`` is the number of queues that lag ``moment``.
    ``timeline`` counts the histories that the archive has seen. ``epoch`` is that of the site that wrote the head.
    ``queues`` and ``written`` (bytes) are statistics, and ``last_deletion`` is the time of the latest ``Deletion``.
    """

    archive: str
    segment: int
    round: int
    chain: str
    moment: float
    first: int = 1
    pivot: int = 1
    earliest: float | None = None
    behind: int = 0
    timeline: int = 1
    gaps: tuple[Gap, ...] = ()
    epoch: int = 0
    queues: int = 0
    written: int = 0
    last_deletion: float = 0.0
    format: int = FORMAT_VERSION

    @property
    def complete(self) -> float | None:
        """The latest time to which all queues can be restored."""
        moment = latest_covered(self.gaps, self.moment)
        return moment if self.earliest is not None and moment >= self.earliest else None

    def needs_earlier_round(self, round_: Round) -> bool:
        """Return whether recovery must skip ``round_``, because queues lag in it and no gap reports that.

        Such a round lacks the messages that a consumer has moved from an archived queue to a lagging one.
        """
        moment = round_.moment
        return bool(round_.behind) and not any(gap.overlaps(moment, moment) for gap in self.gaps)


@dataclass(frozen=True, slots=True)
class ArchiveSegment:
    """A manifest file that lists consecutive archiving rounds.

    ``carry`` is the file with the state of all archived queues before the first of these rounds, and ``chain`` is
    the hash of all earlier rounds. ``head`` is the head after the last of them, and replaces a lost head file.
    """

    archive: str
    cluster_id: str
    cluster_name: str
    encrypted: bool
    number: int
    chain: str
    carry: File
    head: ArchiveHead
    rounds: tuple[Round, ...] = ()
    deletions: tuple[Deletion, ...] = ()
    format: int = FORMAT_VERSION


def identity_file_content(keys: Keys, name: str) -> bytes:
    """Return the content of the file that marks a folder as the archive ``name``, whose name is unique."""
    return f"{name} format {FIRST_FORMAT_VERSION} key {keys.id}\n".encode()


def create_archive(store: ArchiveStore, keys: Keys, name: str) -> None:
    """Create the folder of an archive. The archiver writes only to a store that has it."""
    store.write(name, IDENTITY_FILE, identity_file_content(keys, name))


def segment_path(number: int) -> str:
    return f"segments/{number:08}.json.zst"


def write_segment(store: ArchiveStore, keys: Keys, segment: ArchiveSegment) -> None:
    """Sign and store a manifest segment, replacing any previous version."""
    text = sign_document(asdict(segment), keys, PAYLOAD_KEY)
    store.write(segment.archive, segment_path(segment.number), zstandard.ZstdCompressor(3).compress(text))


def read_segment(store: ArchiveStore, keys: Keys, name: str, number: int) -> ArchiveSegment:
    """Read and verify a manifest segment. Raises BackupError if it is corrupt, has another key or is too new."""
    description = f"segment {number} of archive {name}"
    packed = store.read(name, segment_path(number), MAX_FILE_BYTES)
    raw = decompress(packed, description)
    segment = _read_document(raw, keys, ArchiveSegment, description)
    if (segment.archive, segment.number) != (name, number):
        raise BackupError(
            f"expected {description}, but the file contains segment {segment.number} of "
            f"{segment.archive!r:.100}"
        )
    return segment


def write_head(store: ArchiveStore, keys: Keys, head: ArchiveHead) -> None:
    """Sign and store the head file, which identifies the archive's last round."""
    store.write(head.archive, HEAD_FILE, sign_document(asdict(head), keys, PAYLOAD_KEY))


def read_head(store: ArchiveStore, keys: Keys, name: str) -> ArchiveHead:
    """Read and verify the head file, which identifies the archive's last round. Raises BackupError."""
    raw = store.read(name, HEAD_FILE, MAX_FILE_BYTES)
    head = _read_document(raw, keys, ArchiveHead, f"the head of archive {name}")
    if head.archive != name:
        raise BackupError(
            f"the head file in {name} belongs to archive {head.archive!r:.100}; check whether it was renamed"
        )
    return head


def _read_document[Document](
    raw: bytes, keys: Keys, document_type: type[Document], description: str
) -> Document:
    def parse(content: Mapping[str, Any]) -> Document:
        if content["format"] < FIRST_FORMAT_VERSION:
            raise ValueError(f"format {content['format']} is no longer supported; start a new archive")
        return msgspec.convert(content, document_type)

    return verify_document(raw, keys, parse, PAYLOAD_KEY, FORMAT_VERSION, description)
