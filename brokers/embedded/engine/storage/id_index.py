"""The identifier index of a segment, ``00000001.<salt>.ids``: a hash table from keys to locations in the segment.

The file is a sequence of blocks. Each covers the next range of the segment's records, so the index of the active
segment grows by appending. It is derived data and is never synced: a reader verifies every byte that it uses, and
treats the records from the first invalid block on as not indexed. Integers are u32 in the machine's byte order::

    crc32 | version | start and end of the covered records | offset of the last covered record
    directory, for each bucket: end of its rows, crc32 of its rows
    rows, by bucket: hash, location

The first checksum covers the block up to its rows. It is seeded with the header of the last covered record, which
ties the block to the content of the segment, and not only to its name and its salt.
"""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from hashlib import blake2s
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog
from brokers.embedded.engine.storage.segment import Segment, SegmentHandle, id_index_path

VERSION: Final = 1
"""Increment it if the layout, the hash or the keys of a message change. All files are then rebuilt."""
BUCKET_COUNT: Final = 64
"""A lookup of one key reads one bucket of each block."""
_HEAD: Final = Struct(f"={5 + 2 * BUCKET_COUNT}I")
_CRC_BYTES: Final = 4


class SegmentId(NamedTuple):
    """Identifies the content of a segment. Compaction retains the number, but changes the salt."""

    number: int
    salt: int


def create_hasher(salt: int, group: int) -> Callable[[bytes], int]:
    """Return the hash function for the keys of one Raft group in one segment.

    Publishers do not know the salt, so they cannot choose colliding keys. The group separates the keys of
    different queues, so the duration of a lookup reveals nothing about another queue.
    """
    empty = blake2s(digest_size=4, salt=salt.to_bytes(8), person=group.to_bytes(8))

    def hash_key(key: bytes) -> int:
        state = empty.copy()
        state.update(key)
        return int.from_bytes(state.digest())

    return hash_key


def _read(descriptor: int, size: int, offset: int) -> bytes:
    """Read from a file. An unreadable sector gives no data, which fails every checksum."""
    try:
        return os.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def read_records(
    descriptor: int, salt: int, start: int, end: int
) -> Iterator[tuple[int, fmt.Header, bytes | None]]:
    """Yield (offset, header, payload) for the records in [start, end) of a segment, up to a damaged header.

    The payload is None if it is damaged, and empty unless the record is an entry.
    """
    offset = start
    while offset < end:
        header = fmt.unpack_header(_read(descriptor, fmt.HEADER_BYTES, offset), 0, salt + offset)
        if header is None:
            return
        if header.type == fmt.ENTRY:
            payload = _read(descriptor, header.length, offset + fmt.HEADER_BYTES)
            yield offset, header, payload if crc32(payload) == header.payload_crc else None
        else:
            yield offset, header, b""
        offset += fmt.HEADER_BYTES + header.length


def _checksum_of_head(head: bytes, segment_descriptor: int, last_record: int) -> int:
    return crc32(head[_CRC_BYTES:], crc32(_read(segment_descriptor, fmt.HEADER_BYTES, last_record)))


class BlockBuilder:
    """Collects the rows for the records [``start``, ``end``) of a segment."""

    def __init__(self, start: int) -> None:
        self.start = start
        self.end = start
        self._last_record = 0
        self._buckets = [array("I") for _ in range(BUCKET_COUNT)]

    def cover(self, offset: int, header: fmt.Header) -> None:
        """Extend the block to the record at ``offset``."""
        self._last_record = offset
        self.end = offset + fmt.HEADER_BYTES + header.length

    def add(self, key_hash: int, location: int) -> None:
        bucket = self._buckets[key_hash % BUCKET_COUNT]
        bucket.append(key_hash)
        bucket.append(location)

    def pack(self, segment_descriptor: int) -> bytes:
        buckets = [bucket.tobytes() for bucket in self._buckets]
        fields = [VERSION, self.start, self.end, self._last_record]
        size = 0
        for rows in buckets:
            size += len(rows)
            fields += (size, crc32(rows))
        checksum = _checksum_of_head(_HEAD.pack(0, *fields), segment_descriptor, self._last_record)
        return b"".join((_HEAD.pack(checksum, *fields), *buckets))


class Block(NamedTuple):
    """A block for the records [``start``, ``end``), whose head is verified."""

    start: int
    end: int
    rows_offset: int
    bucket_ends: tuple[int, ...]
    bucket_checksums: tuple[int, ...]

    @property
    def next_offset(self) -> int:
        return self.rows_offset + self.bucket_ends[-1]


class IdIndexReader:
    """Reads an index file, which may be missing, and closes it at the end of a ``with`` statement."""

    def __init__(self, path: Path, segment_descriptor: int) -> None:
        self.blocks: list[Block] = []
        """The leading valid blocks. They cover the segment's records without a gap."""
        self._path = path
        self._segment_descriptor = segment_descriptor
        self._descriptor: int | None = None

    def __enter__(self) -> IdIndexReader:
        try:
            self._descriptor = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # The indexer reports the cause when it cannot write the file either.
            return self
        while (block := self._read_next_block()) is not None:
            self.blocks.append(block)
        return self

    def __exit__(self, *_: object) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)

    @property
    def indexed_end(self) -> int:
        """The offset of the first record that ``blocks`` do not cover."""
        return self.blocks[-1].end if self.blocks else fmt.SEGMENT_HEADER_BYTES

    @property
    def valid_bytes(self) -> int:
        return self.blocks[-1].next_offset if self.blocks else 0

    def _read(self, size: int, offset: int) -> bytes:
        return b"" if self._descriptor is None else _read(self._descriptor, size, offset)

    def _read_next_block(self) -> Block | None:
        head = self._read(_HEAD.size, self.valid_bytes)
        if len(head) < _HEAD.size:
            return None
        fields = _HEAD.unpack(head)
        checksum, version, start, end, last_record = fields[:5]
        if (version, start) != (VERSION, self.indexed_end):
            return None
        if checksum != _checksum_of_head(head, self._segment_descriptor, last_record):
            return None
        return Block(start, end, self.valid_bytes + _HEAD.size, fields[5::2], fields[6::2])

    def _read_bucket(self, block: Block, bucket: int) -> array[int] | None:
        start = block.bucket_ends[bucket - 1] if bucket else 0
        size = block.bucket_ends[bucket] - start
        rows = self._read(size, block.rows_offset + start)
        is_intact = len(rows) == size and crc32(rows) == block.bucket_checksums[bucket]
        return array("I", rows) if is_intact else None

    def find(self, block: Block, hashes_by_bucket: Mapping[int, AbstractSet[int]]) -> list[int] | None:
        """Return the locations with one of the hashes. If the block is damaged, drop it and return None."""
        locations: list[int] = []
        for bucket, wanted in hashes_by_bucket.items():
            rows = self._read_bucket(block, bucket)
            if rows is None:
                self._drop_from(block)
                return None
            hashes = rows[0::2]
            if not wanted.isdisjoint(hashes):
                pairs = zip(hashes, rows[1::2], strict=True)
                locations += [location for key_hash, location in pairs if key_hash in wanted]
        return locations

    def verify(self, first_record: int) -> None:
        """Verify the rows of the blocks from the offset ``first_record`` on, and drop the first damaged block."""
        for block in [block for block in self.blocks if block.end > first_record]:
            if any(self._read_bucket(block, bucket) is None for bucket in range(BUCKET_COUNT)):
                self._drop_from(block)
                return

    def _drop_from(self, damaged: Block) -> None:
        self.blocks = [block for block in self.blocks if block.start < damaged.start]


class IdIndexFiles:
    """Writes the index files of a log. All methods are thread-safe."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    def path_of(self, segment: SegmentId) -> Path:
        return id_index_path(self._catalog.folder, segment.number, segment.salt)

    def list_segments(self) -> dict[SegmentId, int]:
        """Return the synced size of each segment that has live entries."""
        with self._catalog.lock:
            return {
                SegmentId(segment.number, segment.salt): segment.size
                for segment in self._catalog.segments.values()
                if segment.live_spans
            }

    def _find(self, wanted: SegmentId) -> Segment | None:
        segment = self._catalog.segments.get(wanted.number)
        return segment if segment is not None and segment.salt == wanted.salt else None

    def open_segment(self, wanted: SegmentId) -> SegmentHandle | None:
        """Return the handle of a segment, or None if the segment was deleted or compacted."""
        with self._catalog.lock:
            segment = self._find(wanted)
            return None if segment is None else self._catalog.open_segments.get(segment)

    def write(self, segment: SegmentId, offset: int, block: bytes) -> None:
        """Replace the content of a segment's index from ``offset`` on with ``block``. Raise ``OSError``."""
        path = self.path_of(segment)
        try:
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
                file.truncate(offset)
                file.seek(offset)
                file.write(block)
        finally:
            # The log deletes an index after it has changed the catalog, so one of the two deletions follows
            # this write.
            with self._catalog.lock:
                is_obsolete = self._find(segment) is None
            if is_obsolete:
                path.unlink(missing_ok=True)
