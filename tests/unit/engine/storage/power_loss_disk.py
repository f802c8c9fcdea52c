"""A disk that simulates power loss: unsynced data may survive, be torn, be corrupted or vanish.

Synced bytes never change, even in a sector shared with later writes. Directory entries become durable when
the directory is synced; until then, any prefix of the changes may survive.
"""

from __future__ import annotations

import errno
import os
import random
import threading
from collections.abc import Sequence
from pathlib import Path

from brokers.embedded.engine.storage.disk import Disk

SECTOR_BYTES = 512


class PowerCut(Exception):
    """Raised by disk operations once the power is off."""


def _files(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if path.name != "lock"]


class _File:
    def __init__(self, content: bytes = b"") -> None:
        self.durable = content
        self.content = content


class PowerDisk(Disk):
    """A disk that loses power after ``cut_at`` mutating calls."""

    def __init__(self, folder: Path, rng: random.Random, cut_at: int) -> None:
        self._folder = folder
        self._rng = rng
        self._calls_left = cut_at
        self.is_off = False
        self.is_nearly_full = False
        """If set, most allocations fail with ENOSPC."""
        self._names = {path: _File(path.read_bytes()) for path in _files(folder)}
        self._durable = dict(self._names)
        self._pending: list[tuple[Path, _File | None]] = []
        self._open: dict[int, _File] = {}
        self._directory_lock = threading.Lock()

    def _step(self) -> bool:
        """Count a mutating call and return whether the power fails during it."""
        if self.is_off:
            raise PowerCut
        self._calls_left -= 1
        self.is_off = self._calls_left < 0
        return self.is_off

    def _change(self, *changes: tuple[Path, _File | None]) -> None:
        with self._directory_lock:
            for path, file in changes:
                self._pending.append((path, file))
                if file is None:
                    self._names.pop(path, None)
                else:
                    self._names[path] = file

    def open(self, path: Path, flags: int) -> int:
        if self._step():
            raise PowerCut
        if flags & os.O_TRUNC or path not in self._names:
            self._change((path, _File()))
        fd = super().open(path, flags)
        self._open[fd] = self._names[path]
        return fd

    def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        data = b"".join(bytes(buffer) for buffer in buffers)
        last = self._step()
        if last or self._rng.random() < 0.1:
            data = data[: self._rng.randint(1, len(data))]
        written = os.pwrite(fd, data, offset)
        self._capture_content(fd)
        if last:
            raise PowerCut
        return written

    def _capture_content(self, fd: int) -> None:
        self._open[fd].content = os.pread(fd, os.fstat(fd).st_size, 0)

    def sync(self, fd: int, path: Path) -> None:
        last = self._step()
        if not last or self._rng.random() < 0.5:
            self._open[fd].durable = self._open[fd].content
        if last:
            raise PowerCut

    sync_all = sync

    def sync_folder(self, folder: Path) -> None:
        last = self._step()
        if not last or self._rng.random() < 0.5:
            with self._directory_lock:
                self._durable = dict(self._names)
                self._pending.clear()
        if last:
            raise PowerCut

    def allocate(self, fd: int, size: int) -> None:
        if self._step():
            raise PowerCut
        if self.is_nearly_full and self._rng.random() < 0.95:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().allocate(fd, size)
        self._capture_content(fd)

    def truncate(self, fd: int, size: int) -> None:
        if self._step():
            raise PowerCut
        super().truncate(fd, size)
        self._capture_content(fd)

    def rename(self, old: Path, new: Path) -> None:
        if self._step():
            raise PowerCut
        super().rename(old, new)
        file = self._names[old]
        self._change((old, None), (new, file))

    def remove(self, path: Path) -> None:
        if self._step():
            raise PowerCut
        super().remove(path)
        self._change((path, None))

    def write_surviving_files(self) -> None:
        """Replace the directory's contents with the data that survived the power loss."""
        names = dict(self._durable)
        for path, file in self._pending[: self._rng.randint(0, len(self._pending))]:
            if file is None:
                names.pop(path, None)
            else:
                names[path] = file
        for path in _files(self._folder):
            path.unlink()
        for path, file in names.items():
            path.write_bytes(self._surviving_content(file))

    def _surviving_content(self, file: _File) -> bytes:
        """Return the synced bytes, with each unsynced sector randomly written, lost or corrupted."""
        old = file.durable
        new = file.content
        rng = self._rng
        size = rng.choice((len(old), len(new), rng.randint(*sorted((len(old), len(new))))))
        old = old.ljust(size, b"\0")
        new = new.ljust(size, b"\0")
        result = bytearray(old[:size])
        for start in range(0, size, SECTOR_BYTES):
            end = min(start + SECTOR_BYTES, size)
            roll = rng.random()
            if roll < 0.6:
                result[start:end] = new[start:end]
            elif roll < 0.7:
                for byte in range(start, end):
                    if old[byte] != new[byte]:
                        result[byte] = rng.randrange(256)
        return bytes(result)
