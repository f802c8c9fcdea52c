"""On a full disk, the log still accepts the small records that are needed to free space."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage.errors import LogFull
from brokers.embedded.engine.storage.lineage import FILE_BYTES
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness, NoSyncDisk, entry

pytestmark = pytest.mark.slow

SETTINGS = replace(SMALL_SETTINGS, segment_bytes=1 << 18)
LARGE_ENTRY_BYTES = 20_000


class SmallDisk(NoSyncDisk):
    """A disk with limited space. While ``is_filled_by_others`` is set, no file can grow."""

    def __init__(self, room: int) -> None:
        self.free_bytes = room
        self.is_filled_by_others = False
        self._sizes: dict[int, int] = {}

    def _reserve(self, fd: int, size: int) -> None:
        inode = os.fstat(fd).st_ino
        growth = max(0, size - self._sizes.get(inode, 0))
        if growth > (0 if self.is_filled_by_others else self.free_bytes):
            raise OSError(errno.ENOSPC, "no space left")
        self.free_bytes -= growth
        self._sizes[inode] = self._sizes.get(inode, 0) + growth

    def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        self._reserve(fd, offset + sum(map(len, buffers)))
        return super().pwritev(fd, buffers, offset)

    def allocate(self, fd: int, size: int) -> None:
        self._reserve(fd, size)
        super().allocate(fd, size)

    def truncate(self, fd: int, size: int) -> None:
        file = os.fstat(fd).st_ino
        self.free_bytes += max(0, self._sizes.get(file, 0) - size)
        self._sizes[file] = min(self._sizes.get(file, 0), size)
        super().truncate(fd, size)

    def remove(self, path: Path) -> None:
        self.free_bytes += self._sizes.pop(path.stat().st_ino, 0)
        super().remove(path)


def write_and_release(log: LogHarness, last: int, times: int) -> int:
    """Write small entries and snapshots that release them. Return the last entry's index."""
    for _ in range(times):
        log.write_each([entry(1, last + later) for later in range(1, 51)])
        last += 50
        log.write(Snapshot(1, last, 1, b"", b"state" * 1000, last + 1))
        log.log.release(1, last + 1)
    return last


def fill_disk(log: LogHarness) -> int:
    """Write until the disk is full and return the last entry's index."""
    index = 0
    while not log.log.stats().full:
        index += 1
        log.write(entry(1, index, size=LARGE_ENTRY_BYTES))
    return index


def test_full_disk_accepts_records_that_free_space(reopen: Callable[..., LogHarness]) -> None:
    log = reopen(SETTINGS, SmallDisk(10 * SETTINGS.segment_bytes))
    last = fill_disk(log)
    for _ in range(100):
        last += 1
        log.write(entry(1, last))
    assert log.log.stats().full
    log.write(Snapshot(1, last, 1, b"", b"state", last + 1))
    log.log.release(1, last + 1)
    log.wait_until(lambda: not log.log.stats().full)
    log.write_each([entry(1, last + later, size=LARGE_ENTRY_BYTES) for later in range(1, 20)])
    assert not log.log.stats().full


def test_log_keeps_working_while_other_processes_take_all_freed_space(
    reopen: Callable[..., LogHarness],
) -> None:
    disk = SmallDisk(10 * SETTINGS.segment_bytes)
    log = reopen(SETTINGS, disk)
    log.write_each([entry(1, index, size=LARGE_ENTRY_BYTES) for index in range(1, 20)])
    disk.is_filled_by_others = True
    written = log.log.synced[0]
    last = write_and_release(log, 19, 100)
    assert log.log.synced[0] > written + 3
    assert log.log.stats().full
    assert log.failures == []
    disk.is_filled_by_others = False
    log.wait_until(lambda: not log.log.stats().full)
    assert reopen(SETTINGS, disk).images[1].last == last


def test_log_can_be_reopened_repeatedly_on_a_full_disk(reopen: Callable[..., LogHarness]) -> None:
    disk = SmallDisk(10 * SETTINGS.segment_bytes)
    log = reopen(SETTINGS, disk)
    log.write(entry(1, 1))
    disk.is_filled_by_others = True
    for index in range(2, 50):
        log = reopen(SETTINGS, disk)
        log.write(entry(1, index))
    assert [item.index for item in log.read_entries(1, 1, 49)] == list(range(1, 50))


def test_log_waits_for_space_when_the_reserve_segment_is_also_full(reopen: Callable[..., LogHarness]) -> None:
    """This also holds across a restart."""
    disk = SmallDisk(10 * SETTINGS.segment_bytes)
    log = reopen(SETTINGS, disk)
    disk.is_filled_by_others = True
    for index in range(1, 41):
        log.append(entry(1, index, size=LARGE_ENTRY_BYTES))
    log.wait_until(lambda: log.failures != [])
    log = reopen(SETTINGS, disk)
    last = log.images[1].last
    assert 20 < last < 40
    for index in range(last + 1, 41):
        log.append(entry(1, index, size=LARGE_ENTRY_BYTES))
    log.wait_until(lambda: log.failures != [])
    disk.is_filled_by_others = False
    log.wait_until(lambda: log.synced == 40 - last)
    assert len(log.read_entries(1, 1, 40)) == 40
    log.wait_until(lambda: not log.log.stats().full)


def test_segment_with_an_open_reader_is_not_reused(reopen: Callable[..., LogHarness]) -> None:
    disk = SmallDisk(10 * SETTINGS.segment_bytes)
    log = reopen(SETTINGS, disk)
    last = write_and_release(log, 0, 1)
    catalog = log.log._catalog
    with catalog.lock:
        reader = catalog.open_segments.get(catalog.segments[1])
    size = log.log.synced[1]
    original = os.pread(reader.fd, size, 0)
    disk.is_filled_by_others = True
    last = write_and_release(log, last, 15)
    log.wait_until(lambda: 1 not in catalog.segments)
    disk.is_filled_by_others = False
    write_and_release(log, last, 50)
    assert os.pread(reader.fd, size, 0) == original


def test_new_log_requires_minimum_free_space(reopen: Callable[..., LogHarness]) -> None:
    with pytest.raises(LogFull, match="free some disk space"):
        reopen(SETTINGS, SmallDisk(0))
    reopen(SETTINGS, SmallDisk(SETTINGS.segment_bytes + FILE_BYTES)).write(entry(1, 1))
