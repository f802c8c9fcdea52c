"""Chunk files, which hold archived Raft log entries in separately compressed and encrypted batches (frames)."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

import zstandard

from brokers.backup_storage.archive.manifest import Frame, Round
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError, StoreUnavailable
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.parts import decompress
from brokers.domain.entries import Entry, decode_entries

logger = logging.getLogger(__name__)

COMPRESSION_LEVEL: Final = 3
MAX_MERGED_CHUNK_BYTES: Final = 32 << 20
"""Chunks are merged into one file only up to this total size."""


@dataclass(slots=True)
class RoundFile:
    """The file that collects the log entries of the current archiving round."""

    archive: str
    keys: Keys
    data: bytearray
    frames: list[Frame]

    @classmethod
    def empty(cls, archive: str, keys: Keys) -> RoundFile:
        return cls(archive, keys, bytearray(), [])

    def add(self, group: int, first: int, last: int, raw: bytes, checksum: int) -> None:
        """Compress, encrypt and append the log entries ``first`` to ``last`` of a Raft group as one frame."""
        packed = zstandard.ZstdCompressor(level=COMPRESSION_LEVEL).compress(raw)
        packed = self.keys.encrypt(packed, _associated_data(self.archive, group, first, last))
        digest = hashlib.sha256(packed).hexdigest()
        self.frames.append(Frame(group, first, last, len(self.data), len(packed), len(raw), digest, checksum))
        self.data += packed


def chunk_path(number: int, last: int | None = None) -> str:
    """Return the path of the file with the log entries of one archiving round, or of several merged rounds."""
    return f"chunks/{number:010}.mqa" if last is None else f"chunks/{number:010}-{last:010}.mqa"


def read_frame(
    store: ArchiveStore, keys: Keys, archive: str, chunk: str, frame: Frame, *, encrypted: bool
) -> Iterator[Entry]:
    """Read one stored batch (frame), and decode its entries on demand. Raises BackupError if they are corrupt."""
    description = (
        f"entries {frame.first} to {frame.last} of group {frame.group} in {chunk} of archive {archive}"
    )
    packed = store.read_range(archive, chunk, frame.offset, frame.size)
    if not _is_intact(packed, frame):
        raise BackupError(f"{description} are corrupt or were modified: SHA-256 mismatch")
    if encrypted:
        packed = keys.decrypt(packed, _associated_data(archive, frame.group, frame.first, frame.last))
    return _decode_frame(decompress(packed, description, frame.raw), frame, description)


def _is_intact(packed: bytes | bytearray, frame: Frame) -> bool:
    return hashlib.sha256(packed).hexdigest() == frame.sha256


def _decode_frame(raw: bytes, frame: Frame, description: str) -> Iterator[Entry]:
    expected_index = frame.first
    try:
        for entry in decode_entries(raw, frame.group):
            if entry.index != expected_index:
                raise ValueError(f"expected entry {expected_index}, got entry {entry.index}")
            yield entry
            expected_index += 1
    except ValueError as error:
        raise BackupError(f"{description} cannot be decoded: {error}") from error
    if expected_index != frame.last + 1:
        raise BackupError(f"{description} end prematurely at entry {expected_index - 1}")


def merge_chunks(store: ArchiveStore, archive: str, rounds: tuple[Round, ...]) -> tuple[Round, ...]:
    """Merge the log entry files of several archiving rounds into one, if they are small and intact.

    Return the rounds with their new file locations. The caller deletes the original files.
    """
    with_chunk = [round_ for round_ in rounds if round_.chunk]
    size = sum(frame.size for round_ in with_chunk for frame in round_.frames)
    if len(with_chunk) < 2 or size > MAX_MERGED_CHUNK_BYTES:
        return rounds
    path = chunk_path(with_chunk[0].number, with_chunk[-1].number)
    data = bytearray()
    moved: dict[int, Round] = {}
    for round_ in with_chunk:
        chunk_size = sum(frame.size for frame in round_.frames)
        # The offset is not 0 if an archiver was killed after it had merged this round.
        offset = round_.frames[0].offset
        frames = tuple(replace(frame, offset=frame.offset - offset + len(data)) for frame in round_.frames)
        moved[round_.number] = replace(round_, chunk=path, frames=frames)
        try:
            data += store.read_range(archive, round_.chunk, offset, chunk_size)
        except StoreUnavailable:
            raise
        except BackupError as error:
            # Every later round would fail here too, and restart the integrity scan before it finds the damage.
            logger.warning("cannot merge the chunks of archive %s: %s", archive, error)
            return rounds
        # A chunk that was replaced with a link would otherwise copy a local file into the store.
        if not all(_is_intact(data[frame.offset : frame.offset + frame.size], frame) for frame in frames):
            logger.warning("cannot merge the chunks of archive %s: %s is damaged", archive, round_.chunk)
            return rounds
    store.write(archive, path, bytes(data))
    return tuple(moved.get(round_.number, round_) for round_ in rounds)


def _associated_data(archive: str, group: int, first: int, last: int) -> str:
    return f"{archive}/{group}/{first}-{last}"
