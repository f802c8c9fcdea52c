"""Export formats: message blocks for backups, and log entries for archives.

A block is a ``>QQII`` header (position of the first message, the leader's timestamp in Unix milliseconds,
message count, data size), the end offset of each message (u32, relative to the start of the first), and the
messages in the format of ``entries``. A backup is a sequence of blocks, so other tools can read it.

An archive is a sequence of log entries, from which the queue's state at any entry can be rebuilt. An entry is
a ``>QQBI`` header (index, term, kind, payload size) and the unmodified payload.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator, Sequence
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from brokers.embedded.engine.core.raft.records import Entry

_BLOCK_HEADER = Struct(">QQII")
_MESSAGE_PREFIX = Struct(">HI")

MAX_BLOCK_BYTES = 512 << 20
"""Sanity limit for decoding one block of messages in a backup. Real batches and messages are far smaller."""


class MessageBlock(NamedTuple):
    """The unit of a backup: consecutive messages from position ``first``, published at ``stamp`` (Unix ms)."""

    first: int
    stamp: int
    ends: Sequence[int]
    data: bytes

    @property
    def body_bytes(self) -> int:
        """The total size of the message bodies, which is the size that queues report."""
        header_bytes = offset = 0
        for end in self.ends:
            route_size, header_size = _MESSAGE_PREFIX.unpack_from(self.data, offset)
            header_bytes += _MESSAGE_PREFIX.size + route_size + header_size
            offset = end
        return len(self.data) - header_bytes

    def encode(self) -> bytes:
        """Serialize these messages in the backup format."""
        return b"".join((*self.encode_header(), self.data))

    def encode_header(self) -> tuple[bytes, bytes]:
        """Return the fixed header and the table of end offsets, which precede the messages in a backup."""
        return encode_block_header(self.first, self.stamp, self.ends, len(self.data))


def encode_block_header(first: int, stamp: int, ends: Sequence[int], size: int) -> tuple[bytes, bytes]:
    """Return ``MessageBlock.encode_header()`` for a block with ``size`` bytes of messages."""
    table = array("I", ends)
    if sys.byteorder == "little":
        table.byteswap()
    return _BLOCK_HEADER.pack(first, stamp, len(ends), size), table.tobytes()


class BlockReader:
    """An incremental parser for a backup's stream of message blocks, which arrives in chunks of any size."""

    def __init__(self) -> None:
        self._data = bytearray()

    def feed(self, data: bytes) -> list[MessageBlock]:
        """Add ``data`` and return the message blocks that it completes.

        Raise ``ValueError`` if the stream is malformed.
        """
        self._data += data
        blocks = []
        offset = 0
        while len(self._data) - offset >= _BLOCK_HEADER.size:
            first, stamp, count, size = _BLOCK_HEADER.unpack_from(self._data, offset)
            if size > MAX_BLOCK_BYTES or count > size:
                raise ValueError(
                    f"invalid header in a block of exported messages: it announces {count} messages in "
                    f"{size} bytes"
                )
            table = offset + _BLOCK_HEADER.size
            start = table + 4 * count
            if len(self._data) < start + size:
                break
            ends = Struct(f">{count}I").unpack_from(self._data, table)
            with memoryview(self._data) as view:
                blocks.append(MessageBlock(first, stamp, ends, bytes(view[start : start + size])))
            validate_block(blocks[-1])
            offset = start + size
        del self._data[:offset]
        return blocks

    def finish(self) -> None:
        """Signal the end of the stream. Raise ``ValueError`` if it ends in the middle of a message block."""
        if self._data:
            raise ValueError(
                f"the exported messages are truncated: they end with {len(self._data)} bytes of an "
                "incomplete block"
            )


def validate_block(block: MessageBlock) -> None:
    """Raise ``ValueError`` if the end offsets are inconsistent with the messages' length prefixes."""
    start = 0
    try:
        for end in block.ends:
            route_size, header_size = _MESSAGE_PREFIX.unpack_from(block.data, start)
            start += _MESSAGE_PREFIX.size + route_size + header_size
            if not start <= end <= len(block.data):
                raise ValueError(
                    "corrupt message export: a message in the block starting at queue position "
                    f"{block.first} has an invalid length"
                )
            start = end
    except StructError as error:
        raise ValueError(
            f"corrupt message export: the block starting at queue position {block.first} is truncated"
        ) from error
    if start != len(block.data):
        raise ValueError(
            f"corrupt message export: the block starting at queue position {block.first} has "
            f"{len(block.data) - start} bytes too many"
        )


_ENTRY_HEADER = Struct(">QQBI")

MAX_ENTRY_BYTES = 512 << 20
"""Sanity limit for decoding an entry's payload. Real batches and messages are far smaller."""


def encode_entry(entry: Entry) -> bytes:
    """Serialize a log entry in the archive format."""
    return _ENTRY_HEADER.pack(entry.index, entry.term, entry.kind, len(entry.payload)) + entry.payload


def decode_entries(data: bytes, group: int) -> Iterator[Entry]:
    """Yield the entries in ``data``. Raise ``ValueError`` unless they are complete and consecutive."""
    offset = 0
    previous_index: int | None = None
    while offset < len(data):
        if len(data) - offset < _ENTRY_HEADER.size:
            raise ValueError(
                f"the exported Raft log is truncated: it ends with {len(data) - offset} bytes of an "
                "incomplete entry"
            )
        index, term, kind, size = _ENTRY_HEADER.unpack_from(data, offset)
        offset += _ENTRY_HEADER.size
        if size > MAX_ENTRY_BYTES or len(data) - offset < size:
            raise ValueError(
                f"exported Raft log entry {index} of {size} bytes exceeds the size limit or does not fit "
                f"into the {len(data) - offset} bytes that are left"
            )
        if previous_index is not None and index != previous_index + 1:
            raise ValueError(
                f"the exported Raft log is not consecutive: entry {index} follows entry {previous_index}"
            )
        previous_index = index
        yield Entry(group, index, term, kind, data[offset : offset + size])
        offset += size
