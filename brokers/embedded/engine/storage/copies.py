"""The copy file of a segment, ``00000001.copy``: a second copy of everything except messages.

One bad sector can destroy a record together with its header and the trailer of its batch. The log would then not
know what it has lost. PAR therefore stores identifiers apart from the data (Alagappan et al., "Protocol-Aware
Recovery for Consensus-Based Storage", FAST 2018, section 3.3.4). This file also holds the payloads from which a
state is built, so that even a single node loses no more than the messages in a damaged entry.

The file starts with the segment's header. One item follows for each record::

    u32 offset of the record | the record's header | u32 length | payload, or its head | u32 crc32 of that

An item is written after its record is synced, so it proves that the record was durable. No confirm waits for a
sync of this file, so it may lack any item.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.core.queue.entries import BULK_KINDS, strip_messages
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP, Entry
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.batch import Batch
from brokers.embedded.engine.storage.disk import DISK_FULL_ERRNOS, Disk, read_file

SUFFIX: Final = ".copy"

_U32: Final = Struct(">I")
_ITEM_HEAD: Final = Struct(f">I{fmt.HEADER_BYTES}sI")


class RecordCopy(NamedTuple):
    """The redundant copy of a log record: its header, and all or the head of its payload (empty if corrupt)."""

    header: fmt.Header
    payload: bytes

    @property
    def is_complete(self) -> bool:
        return len(self.payload) == self.header.length


def copied_part(group: int, kind: int, payload: bytes) -> bytes:
    """Return the part of an entry to store in the segment's copy file: all of it, except for any messages."""
    is_bulk = kind == KIND_DATA and group != METADATA_GROUP and payload and payload[0] in BULK_KINDS
    return strip_messages(payload) if is_bulk else payload


def pack_copy(offset: int, header: bytes, payload: bytes) -> bytes:
    return _ITEM_HEAD.pack(offset, header, len(payload)) + payload + _U32.pack(crc32(payload))


def pack_batch_copies(batch: Batch) -> Iterator[bytes]:
    """Yield buffers with the copies of a write batch's records and trailer, encoded for the segment's copy file."""
    for (item, offset, length), header in zip(batch.placed_items, batch.headers, strict=True):
        if isinstance(item, Entry):
            yield pack_copy(offset, header, copied_part(item.group, item.kind, item.payload))
            continue
        # A snapshot can be as large as the topology, so its parts are not joined.
        yield _ITEM_HEAD.pack(offset, header, length)
        checksum = 0
        for part in item.frame.parts:
            checksum = crc32(part, checksum)
            yield part
        yield _U32.pack(checksum)
    trailer = batch.buffers[-1]
    yield pack_copy(batch.end - len(trailer), trailer[: fmt.HEADER_BYTES], b"")


def copy_path(segment_path: Path) -> Path:
    """Return the path of the copy file of a segment, which may still have a temporary name."""
    return segment_path.with_name(segment_path.name.replace(".log", SUFFIX))


class CopyFile:
    """Appends to the copy file of a segment. The file is opened, or created, on demand."""

    def __init__(self, disk: Disk, segment_path: Path, salt: int) -> None:
        self._disk = disk
        self._path = copy_path(segment_path)
        self._header = fmt.pack_segment_header(int(segment_path.name.partition(".")[0]), salt)
        self._fd: int | None = None
        self._size = 0

    def append(self, buffers: Iterable[bytes], *, sync: bool) -> None:
        """Append encoded items. A full disk omits them."""
        try:
            if self._fd is None:
                self._fd = self._disk.open(self._path, os.O_RDWR | os.O_CREAT)
                self._size = os.fstat(self._fd).st_size
            parts = [buffer for buffer in (b"" if self._size else self._header, *buffers) if buffer]
            self._disk.write(self._fd, parts, self._size)
            self._size += sum(map(len, parts))
            if sync:
                self._disk.sync_all(self._fd, self._path)
        except OSError as error:
            self.close()  # The size is unknown after a partial write.
            if error.errno not in DISK_FULL_ERRNOS:
                raise

    def close(self) -> None:
        fd, self._fd = self._fd, None
        if fd is not None:
            self._disk.close(fd)


def append_copies(disk: Disk, segment_path: Path, salt: int, buffers: Iterable[bytes], *, sync: bool) -> None:
    """Append encoded items to the copy file of a segment, and close it."""
    with closing(CopyFile(disk, segment_path, salt)) as file:
        file.append(buffers, sync=sync)


def read_salt(segment_path: Path) -> int | None:
    """Return the salt in the copy file of a segment, or None if the file is missing or its header is corrupt."""
    header = fmt.read_segment_header(copy_path(segment_path))
    return None if header is None else header[1]


def read_copies(segment_path: Path, salt: int) -> dict[int, RecordCopy]:
    """Return the intact copies of a segment's records, by offset."""
    return dict(iter_copies(segment_path, salt))


def iter_copies(segment_path: Path, salt: int) -> Iterator[tuple[int, RecordCopy]]:
    """Yield (offset, copy) for each record in a segment's copy file whose header is intact."""
    try:
        data = read_file(copy_path(segment_path))
    except FileNotFoundError:
        return
    start = fmt.SEGMENT_HEADER_BYTES
    while (start := data.find(fmt.RECORD_MAGIC, start + _U32.size) - _U32.size) > 0:
        payload_start = start + _ITEM_HEAD.size
        if payload_start > len(data):
            break
        offset, raw_header, length = _ITEM_HEAD.unpack_from(data, start)
        header = fmt.unpack_header(raw_header, 0, salt + offset)
        if header is None:
            start += 1
            continue
        end = payload_start + length
        payload = data[payload_start:end]
        is_intact = data[end : end + _U32.size] == _U32.pack(crc32(payload))
        yield offset, RecordCopy(header, payload if is_intact else b"")
        # The next item's leading zeros can complete a torn checksum.
        start = end + 1 if is_intact else start + 1
