"""The on-disk format of a segment. Integers are big-endian.

A segment file ``00000001.log`` starts with a header of ``SEGMENT_HEADER_BYTES`` bytes. It holds this block
twice, 512 bytes apart, so that the segment survives one bad sector::

    8s magic | u32 version | u32 number | u32 salt | u32 crc32 of the preceding fields

*Batches* follow, each the result of one write and one fdatasync. A batch is a sequence of records that
ends with a ``BATCH`` record. A record is a header of ``HEADER_BYTES`` bytes and a payload::

    4s magic | u32 crc32(payload) | u32 length | u32 batch | u64 group | u64 index | u64 term
    u8 type | u8 kind | u16 zero | u32 crc32(preceding fields, seeded with salt + offset)

- The header has its own checksum, so a reader can skip a corrupt payload. The checksum is seeded with the
  segment's random salt and the record's offset, so a header is valid at only one location. Neither a stale
  block nor a message body can be mistaken for a record.
- ``batch`` is the start offset of the record's batch. A batch is written only after all earlier data is
  synced, so any valid header proves that all bytes below its ``batch`` were synced. Recovery uses this
  to distinguish corruption from a torn tail (see ``scan``).
- The payload of the ``BATCH`` record repeats every header of the batch. It is used to restore a corrupt
  header, and to identify the affected group if the payload is corrupt too.

Fields by record type:

========== ====== ============== ===== ===========================================================
type       index  term           kind  payload (or meaning)
========== ====== ============== ===== ===========================================================
ENTRY      index  term           kind  the entry's payload
HARD_STATE vote   term                 (the upper 48 bits of the vote hold the required index)
SNAPSHOT   index  term           flags u64 keep_from, u32 membership length, membership, state
REMOVED                                (the group was removed)
DAMAGED    index                       (the group is damaged from this index onward)
REPAIRED                               (the group was repaired from its peers; clears older losses)
TRUNCATE   index                       (discards entries, and any snapshot, at or above this index)
LIST                                   u32 number of every existing segment up to the highest listed
END                                    (the segment is sealed; nothing was written after this)
BATCH      count  end of records       (u32 offset, header) * count
========== ====== ============== ===== ===========================================================
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage.disk import read_file
from brokers.embedded.engine.storage.errors import UnsupportedFormat

VERSION = 1
SEGMENT_MAGIC: Final = b"MQCLOG\r\n"
SEGMENT_HEADER_BYTES: Final = 1024
RECORD_MAGIC: Final = b"\xf5MQr"
HEADER_BYTES: Final = 48
RECORD_OVERHEAD: Final = HEADER_BYTES * 2 + 4
"""Bytes that a record takes in addition to its payload: the header and its backup copy."""
MAX_PAYLOAD_BYTES = 1 << 30
MAX_APPEND_BYTES: Final = 3 << 30
"""Maximum size of one ``append`` call, because offsets within a segment are 32 bits wide."""

ENTRY: Final = 1
HARD_STATE: Final = 2
SNAPSHOT: Final = 3
REMOVED: Final = 4
REPAIRED: Final = 5
LIST = 6
BATCH: Final = 7
TRUNCATE: Final = 8
END: Final = 9
DAMAGED: Final = 10

SNAPSHOT_DISCARDS_LOG: Final = 1
"""Snapshot flag: it was installed over a log that lacked its last entry, so all later entries are discarded."""

_SEGMENT: Final = struct.Struct(">8sIII")
_HEAD: Final = struct.Struct(">4sIIIQQQBBH")
_CRC: Final = struct.Struct(">I")
_SNAPSHOT: Final = struct.Struct(">QI")
_HEADER_COPY_BYTES: Final = 4 + HEADER_BYTES
_MASK: Final = 0xFFFFFFFF
_NODE_ID_BITS: Final = 16


class Header(NamedTuple):
    """A decoded record header."""

    type: int
    kind: int
    group: int
    index: int  # type: ignore[assignment]  # Raft's term; tuple.index() is not needed
    term: int
    length: int
    batch: int
    payload_crc: int


class RecordFields(NamedTuple):
    """The header fields and payload parts of a record other than an entry."""

    type: int
    kind: int
    group: int
    index: int  # type: ignore[assignment]  # Raft's term; tuple.index() is not needed
    term: int
    parts: tuple[bytes, ...] = ()


def pack_vote(vote: int, required_index: int) -> int:
    """Pack a Raft vote, and the log index that a candidate must reach, into one field of a ``HARD_STATE`` record.

    A release that predates the required index reads the field as a vote for an unknown node, which is safe.
    """
    return required_index << _NODE_ID_BITS | vote


def unpack_vote(field: int) -> tuple[int, int]:
    """Return (vote, log index that a candidate must reach) from the index field of a ``HARD_STATE`` record."""
    required_index, vote = divmod(field, 1 << _NODE_ID_BITS)
    return vote, required_index


def pack_segment_header(number: int, salt: int) -> bytes:
    block = _SEGMENT.pack(SEGMENT_MAGIC, VERSION, number, salt)
    block += _CRC.pack(crc32(block))
    return block.ljust(SEGMENT_HEADER_BYTES // 2, b"\0") * 2


def unpack_segment_header(data: bytes, path: Path) -> tuple[int, int] | None:
    """Return (number, salt) from either copy of the segment header, or None if both are corrupt.

    Raises:
        UnsupportedFormat: If a newer release wrote the segment.
    """
    for start in (0, SEGMENT_HEADER_BYTES // 2):
        block = data[start : start + _SEGMENT.size + 4]
        if len(block) < _SEGMENT.size + 4 or _CRC.unpack(block[-4:])[0] != crc32(block[:-4]):
            continue
        magic, version, number, salt = _SEGMENT.unpack(block[:-4])
        if magic != SEGMENT_MAGIC:
            continue
        if version > VERSION:
            raise UnsupportedFormat(path, version, VERSION)
        return number, salt
    return None


def read_segment_header(path: Path) -> tuple[int, int] | None:
    """Return (number, salt) from a segment file's header, or None if the file is missing or the header invalid."""
    try:
        header = unpack_segment_header(read_file(path, SEGMENT_HEADER_BYTES), path)
    except FileNotFoundError:
        return None
    # A misdirected write leaves the header of another segment, whose salt would invalidate every record.
    return header if header is not None and header[0] == int(path.stem) else None


def pack_header(
    type_: int,
    kind: int,
    group: int,
    index: int,
    term: int,
    length: int,
    batch: int,
    payload_crc: int,
    seed: int,
) -> bytes:
    """Serialize a record header. ``seed`` is the segment's salt plus the record's offset."""
    body = _HEAD.pack(RECORD_MAGIC, payload_crc, length, batch, group, index, term, type_, kind, 0)
    return body + _CRC.pack(crc32(body, seed & _MASK))


def repack_header(header: Header, seed: int) -> bytes:
    return pack_header(
        header.type,
        header.kind,
        header.group,
        header.index,
        header.term,
        header.length,
        header.batch,
        header.payload_crc,
        seed,
    )


def unpack_header(data: bytes, offset: int, seed: int) -> Header | None:
    """Return the record header at ``offset`` in ``data``, or None if there is no valid header."""
    body = data[offset : offset + HEADER_BYTES]
    if len(body) < HEADER_BYTES or body[:4] != RECORD_MAGIC:
        return None
    if _CRC.unpack_from(body, HEADER_BYTES - 4)[0] != crc32(body[:-4], seed & _MASK):
        return None
    _, payload_crc, length, batch, group, index, term, type_, kind, _ = _HEAD.unpack_from(body)
    return Header(type_, kind, group, index, term, length, batch, payload_crc)


def snapshot_parts(keep_from: int, membership: bytes, state: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the payload of a snapshot record in parts, to avoid copying the state."""
    return _SNAPSHOT.pack(keep_from, len(membership)), membership, state


def unpack_snapshot(payload: bytes) -> tuple[int, bytes, bytes]:
    """Return (keep_from, membership, state) from the payload of a snapshot record."""
    keep_from, length = _SNAPSHOT.unpack_from(payload)
    start = _SNAPSHOT.size + length
    return keep_from, payload[_SNAPSHOT.size : start], payload[start:]


def pack_segment_list(numbers: Iterable[int]) -> bytes:
    """Return the payload of a ``LIST`` record, which names all existing segments."""
    return b"".join(_CRC.pack(number) for number in sorted(numbers))


def unpack_segment_list(payload: bytes) -> list[int]:
    """Return the segment numbers in a ``LIST`` record."""
    return [number for (number,) in _CRC.iter_unpack(payload)]


def pack_header_copies(offsets: Sequence[int], headers: Sequence[bytes]) -> bytes:
    """Return the payload of a batch's trailer (``BATCH`` record): a backup copy of each record header."""
    parts: list[bytes] = []
    for offset, header in zip(offsets, headers, strict=True):
        parts.append(_CRC.pack(offset))
        parts.append(header)
    return b"".join(parts)


def pack_batch_record(
    offsets: Sequence[int], headers: Sequence[bytes], batch: int, offset: int, salt: int
) -> bytes:
    """Return the ``BATCH`` record that ends the batch starting at ``batch``, to be written at ``offset``."""
    payload = pack_header_copies(offsets, headers)
    return (
        pack_header(BATCH, 0, 0, len(headers), offset, len(payload), batch, crc32(payload), salt + offset)
        + payload
    )


def pack_end(offset: int, salt: int) -> bytes:
    """Return the batch that seals a segment at ``offset``."""
    header = pack_header(END, 0, 0, 0, 0, 0, offset, 0, salt + offset)
    return header + pack_batch_record([offset], [header], offset, offset + HEADER_BYTES, salt)


END_SIZE: Final = HEADER_BYTES + HEADER_BYTES + 4 + HEADER_BYTES
"""Size in bytes of the batch that seals a segment."""


def unpack_header_copies(payload: bytes, salt: int) -> list[tuple[int, Header]]:
    """Return (offset, header) for every valid header copy in the payload of a ``BATCH`` record."""
    copies: list[tuple[int, Header]] = []
    for start in range(0, len(payload) - _HEADER_COPY_BYTES + 1, _HEADER_COPY_BYTES):
        (offset,) = _CRC.unpack_from(payload, start)
        header = unpack_header(payload, start + 4, salt + offset)
        if header is not None:
            copies.append((offset, header))
    return copies


def batch_record_size(count: int) -> int:
    """Return the size in bytes of the ``BATCH`` record for a batch of ``count`` records."""
    return HEADER_BYTES + count * _HEADER_COPY_BYTES
