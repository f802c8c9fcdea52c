"""Segment compaction with concurrent reads, concurrent writes or a full disk."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage.copies import copy_path
from brokers.embedded.engine.storage.format import read_segment_header
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness, NoSyncDisk, entry


class HookedDisk(NoSyncDisk):
    """Calls ``after_rename`` after each rename, and raises ENOSPC for files ending in ``failing_suffix``."""

    def __init__(self) -> None:
        self.after_rename: Callable[[Path], None] | None = None
        self.failing_suffix = ""

    def open(self, path: Path, flags: int) -> int:
        if self.failing_suffix and path.name.endswith(self.failing_suffix):
            raise OSError(errno.ENOSPC, "no space left")
        return super().open(path, flags)

    def rename(self, old: Path, new: Path) -> None:
        super().rename(old, new)
        if self.after_rename is not None:
            self.after_rename(new)


def test_reads_during_the_file_swap_return_intact_data(reopen):
    disk = HookedDisk()
    log = reopen(replace(SMALL_SETTINGS, open_segments=1), disk)
    log.write(entry(2, 1), Snapshot(2, 1, 1, b"m", b"s", 1))
    log.write_each([entry(1, index, 1, 900) for index in range(1, 40)])
    log.write(Snapshot(1, 39, 1, b"", b"", 39))
    log.log.release(1, 39)
    results: list[object] = []

    def read(_: Path) -> None:
        log.log._catalog.open_segments.clear()  # as if many other segments had been read in the meantime
        results.append((log.read_entries(2, 1, 1), log.log.snapshot(2)))

    disk.after_rename = read
    assert log.log.compactor.compact(1) > 0
    disk.after_rename = None
    assert results == [([entry(2, 1)], Snapshot(2, 1, 1, b"m", b"s", 1))] * 3  # segment, copy file and index
    assert log.read_entries(2, 1, 1) == [entry(2, 1)]
    assert reopen().read_entries(2, 1, 1) == [entry(2, 1)]


def test_segment_has_its_copy_file_after_a_crash_during_the_swap(reopen, tmp_path):
    disk = HookedDisk()
    log = reopen(disk=disk)
    log.write(entry(2, 1))
    log.write_each([entry(1, index, 1, 900) for index in range(1, 40)])
    log.write(Snapshot(1, 39, 1, b"", b"", 39))
    log.log.release(1, 39)
    crashed = tmp_path / "crashed"

    def keep_files(path: Path) -> None:
        if path.name == "00000001.log":
            crashed.mkdir()
            for source in log.folder.glob("00000001.*"):
                shutil.copy(source, crashed)

    disk.after_rename = keep_files
    assert log.log.compactor.compact(1) > 0
    LogHarness(crashed).log.close()
    segment = crashed / "00000001.log"
    assert read_segment_header(segment) == read_segment_header(copy_path(segment)) is not None


def test_segment_without_a_sidecar_can_be_compacted(reopen):
    disk = HookedDisk()
    log = reopen(disk=disk)
    disk.failing_suffix = ".idx.new"
    log.write_each([entry(1, index, 1, 900) for index in range(1, 6)])
    log.write(entry(2, 1), Snapshot(2, 1, 1, b"m", b"s", 1))
    log.write_each([entry(1, index, 1, 900) for index in range(6, 40)])
    disk.failing_suffix = ""
    log.write(Snapshot(1, 39, 1, b"", b"", 39))
    log.log.release(1, 39)
    assert log.log.compactor.compact(1) > 0
    assert log.log.snapshot(2) == Snapshot(2, 1, 1, b"m", b"s", 1)
    assert log.read_entries(2, 1, 1) == [entry(2, 1)]


def test_compaction_is_retried_after_enospc(reopen):
    disk = HookedDisk()
    log = reopen(disk=disk)
    log.write_each([entry(1, index, 1, 900) for index in range(1, 40)])
    assert log.log.compactor.find_sparse_segments(0.5) == []
    log.write(Snapshot(1, 39, 1, b"", b"", 5))
    log.log.release(1, 5)  # only the last entries of the first segment stay live
    assert log.log.compactor.find_sparse_segments(0.5) == [1]
    disk.failing_suffix = ".new"
    with pytest.raises(OSError, match="no space left"):
        log.log.compactor.compact(1)
    disk.failing_suffix = ""
    assert log.log.compactor.find_sparse_segments(0.5) == [1]
    assert log.log.compactor.compact(1) > 0
    assert log.log.compactor.find_sparse_segments(0.5) == []
