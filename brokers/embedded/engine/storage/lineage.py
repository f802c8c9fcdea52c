"""The history of a log: which runs of the node's process wrote it, and where each run's part ends.

Peers remember the boot ID of a node's last process and how far that process had synced the log (``sync_marker``).
A log position alone cannot identify an outdated copy of the log, because the copy grows whenever a node starts on
it. The pair can: either the copy does not list that process, or the part of that process ends before that
position.

The file is in the log directory, so it is copied, restored and lost together with the log. It is a ring of
fixed-size records, because a node must be able to start on a full disk. The newest record of a boot ID applies. A
missing or damaged record can make a current log look outdated, which is safe.
"""

from __future__ import annotations

import os
from pathlib import Path
from struct import Struct
from typing import Final

from zlib_ng.zlib_ng import crc32

from brokers.embedded.engine.storage.disk import Disk, read_file
from brokers.embedded.engine.storage.files import write_file
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION, Position

FILE_NAME: Final = "lineage"
MAX_RECORDS: Final = 2048
"""Capacity of the ring. Each process that connects to a peer uses two records, and other processes use none."""

_UNLISTED: Final = 0
"""The placeholder boot ID for the processes that wrote the log before this file was lost."""
_RUNNING: Final[Position] = (2**64 - 1, 0)
_LOSS_RECORDED: Final[Position] = (2**64 - 1, 1)

_RECORD: Final = Struct(">IQQQ")
"""Sequence number, boot, segment, offset. A CRC-32 follows."""
_RECORD_BYTES: Final = _RECORD.size + 4
FILE_BYTES: Final = MAX_RECORDS * _RECORD_BYTES


class Lineage:
    """Records which processes wrote the log in ``folder``, to detect an outdated copy of it. Not thread-safe.

    Create it before anything is appended to the log: it records ``end``, the log's end, as the end of the
    previous process's part. Every change is durable when its method returns, and raises ``OSError`` if it cannot
    be written.
    """

    def __init__(self, folder: Path, disk: Disk, end: Position) -> None:
        self._path = folder / FILE_NAME
        self._disk = disk
        if not self._path.exists():
            write_file(disk, self._path, _pack(0, _UNLISTED, end).ljust(FILE_BYTES, b"\0"))
            disk.sync_folder(folder)
        records = sorted(_unpack_all(read_file(self._path)))
        self._sequence = records[-1][0] if records else 0
        self._ends = {boot: (segment, offset) for _, boot, segment, offset in records}
        for boot in [boot for boot, position in self._ends.items() if position == _RUNNING]:
            self._write(boot, end)

    def contains(self, boot: int, position: Position) -> bool:
        """Return whether the log has everything that process ``boot`` had synced up to ``position``."""
        return position <= self._ends.get(boot, self._ends.get(_UNLISTED, ZERO_POSITION))

    def add_running(self, boot: int) -> None:
        """Record the current process as a writer of the log. Call this before a peer learns its synced position."""
        if boot not in self._ends:
            self._write(boot, _RUNNING)

    def mark_loss_recorded(self, boot: int) -> None:
        """Stop reporting the writes of process ``boot`` as missing, because the log now records their loss."""
        self._write(boot, _LOSS_RECORDED)

    def _write(self, boot: int, end: Position) -> None:
        # Always a new record: a torn write must not destroy the previous record of this boot.
        sequence = self._sequence + 1
        fd = self._disk.open(self._path, os.O_RDWR)
        try:
            self._disk.write(fd, (_pack(sequence, boot, end),), sequence % MAX_RECORDS * _RECORD_BYTES)
            self._disk.sync_all(fd, self._path)
        finally:
            self._disk.close(fd)
        self._sequence = sequence
        self._ends[boot] = end


def _pack(sequence: int, boot: int, end: Position) -> bytes:
    body = _RECORD.pack(sequence, boot, *end)
    return body + crc32(body).to_bytes(4, "big")


def _unpack_all(data: bytes) -> list[tuple[int, int, int, int]]:
    """Return the records whose checksum is valid."""
    slots = (data[start : start + _RECORD_BYTES] for start in range(0, len(data), _RECORD_BYTES))
    return [
        _RECORD.unpack_from(slot)
        for slot in slots
        if len(slot) == _RECORD_BYTES and crc32(slot[:-4]).to_bytes(4, "big") == slot[-4:]
    ]
