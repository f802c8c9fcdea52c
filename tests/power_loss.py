"""Simulated power loss for real processes. kill -9 preserves the page cache, so it does not test fsync.

A node that runs with a ``TracingDisk`` records each sync. After the node is killed, ``cut_power`` truncates
and corrupts the bytes written since each file's last sync, and reverts renames made since the directory's
last sync.

A trace is a file of JSON lines: ``["synced", name, length]``, ``["renamed", old, new]``, ``["folder", ""]``.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Sequence
from pathlib import Path

from brokers.embedded.engine.storage.disk import Disk

SECTOR_BYTES = 512


class TracingDisk(Disk):
    """A disk that records durable state in ``trace``, at the cost of one extra write per sync."""

    def __init__(self, trace: Path) -> None:
        self._trace = os.open(trace, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._written: dict[int, int] = {}

    def _record(self, *items: str | int) -> None:
        os.write(self._trace, json.dumps(items).encode() + b"\n")

    def open(self, path: Path, flags: int) -> int:
        fd = super().open(path, flags)
        # A log may continue in a file written by an earlier process, and a copy file is opened for each append.
        self._written[fd] = len(path.read_bytes().rstrip(b"\0")) if path.suffix in (".log", ".copy") else 0
        return fd

    def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        written = super().pwritev(fd, buffers, offset)
        self._written[fd] = max(self._written[fd], offset + written)
        return written

    def truncate(self, fd: int, size: int) -> None:
        super().truncate(fd, size)
        self._written[fd] = min(self._written[fd], size)

    def sync(self, fd: int, path: Path) -> None:
        written = self._written[fd]
        super().sync(fd, path)
        self._record("synced", path.name, written)

    def sync_all(self, fd: int, path: Path) -> None:
        written = self._written[fd]
        super().sync_all(fd, path)
        self._record("synced", path.name, written)

    def sync_folder(self, folder: Path) -> None:
        super().sync_folder(folder)
        self._record("folder", "")

    def rename(self, old: Path, new: Path) -> None:
        self._record("renamed", old.name, new.name)
        super().rename(old, new)


def cut_power(folder: Path, trace: Path, rng: random.Random) -> None:
    """Apply the effects of a power loss to the log in ``folder``. Its process must be dead."""
    synced: dict[str, int] = {}
    renamed: list[tuple[str, str]] = []
    for line in trace.read_bytes().splitlines():
        event, name, *rest = json.loads(line)
        if event == "synced":
            synced[name] = rest[0]
        elif event == "renamed":
            synced[rest[0]] = synced.get(name, 0)
            renamed.append((name, rest[0]))
        else:
            renamed.clear()
    for path in sorted(folder.glob("*.*")):
        path.write_bytes(_surviving_bytes(path.read_bytes(), synced.get(path.name, 0), rng))
    for old, new in reversed(renamed[rng.randint(0, len(renamed)) :]):
        if (folder / new).exists():
            (folder / new).rename(folder / old)


def _surviving_bytes(data: bytes, synced: int, rng: random.Random) -> bytes:
    """Return ``data`` as it might be after a power loss. The first ``synced`` bytes are durable."""
    written = len(data.rstrip(b"\0"))
    if written <= synced:
        return data
    surviving = bytearray(data[: rng.choice((len(data), rng.randint(synced, written)))])
    for offset in range(synced - synced % SECTOR_BYTES, len(surviving), SECTOR_BYTES):
        start, end = max(offset, synced), min(offset + SECTOR_BYTES, len(surviving), written)
        roll = rng.random()
        if start < end and roll < 0.3:
            surviving[start:end] = bytes(end - start) if roll < 0.2 else rng.randbytes(end - start)
    return bytes(surviving)
