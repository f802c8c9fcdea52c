"""The log recovers from a full disk, but a failed fsync is permanent."""

from __future__ import annotations

import errno
import os
import resource
import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import HardState
from brokers.embedded.engine.storage.catalog import ENTRY_OVERHEAD_BYTES
from brokers.embedded.engine.storage.errors import LogFailed, LogFull
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, NoSyncDisk, entry


class FailingDisk(NoSyncDisk):
    """A disk that fails selected calls a given number of times."""

    def __init__(self) -> None:
        self.failing: dict[str, tuple[int, int]] = {}
        self.calls: list[str] = []
        self.free_bytes: int | None = None

    def fail(self, call: str, code: int, times: int = 1) -> None:
        self.failing[call] = (code, times)

    def _call(self, name: str) -> None:
        self.calls.append(name)
        code, times = self.failing.get(name, (0, 0))
        if times:
            self.failing[name] = (code, times - 1)
            raise OSError(code, os.strerror(code))

    def open(self, path: Path, flags: int) -> int:
        self._call("open")
        return super().open(path, flags)

    def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
        self._call("pwritev")
        if self.free_bytes is None:
            return super().pwritev(fd, buffers, offset)
        data = b"".join(bytes(buffer) for buffer in buffers)[: self.free_bytes]
        if not data:
            raise OSError(errno.ENOSPC, "no space left")
        self.free_bytes -= len(data)
        return os.pwrite(fd, data, offset)

    def sync(self, fd: int, path: Path) -> None:
        self._call("sync")

    def sync_all(self, fd: int, path: Path) -> None:
        self._call("sync_all")

    def allocate(self, fd: int, size: int) -> None:
        self._call("allocate")
        super().allocate(fd, size)


class GatedDisk(NoSyncDisk):
    """A disk whose syncs block until the gate is opened."""

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.gate.set()
        self.waiting = threading.Event()

    def sync(self, fd: int, path: Path) -> None:
        self.waiting.set()
        self.gate.wait()


def test_failed_sync_is_not_retried_and_fails_the_log(reopen):
    disk = FailingDisk()
    log = reopen(disk=disk)
    log.write(entry(1, 1))
    disk.fail("sync", errno.EIO)
    log.append(entry(1, 2))
    log.wait_until(lambda: log.failures != [])
    assert [error.errno for error in log.failures] == [errno.EIO]
    assert log.synced == 1
    with pytest.raises(LogFailed, match=r"accepts no more records.*restart the node"):
        log.append(entry(1, 3))
    assert disk.calls[-1] == "sync"
    assert log.log.stats().failed
    assert log.read_entries(1, 1, 1) == [entry(1, 1)]


@pytest.mark.parametrize("call", ["pwritev", "sync_all"])
def test_io_error_fails_the_log(reopen, call):
    disk = FailingDisk()
    log = reopen(disk=disk)
    disk.fail(call, errno.EIO)
    log.append(entry(1, 1, size=9000))
    log.append(entry(1, 2))
    log.wait_until(lambda: log.failures != [])
    with pytest.raises(LogFailed):
        log.append(entry(1, 3))


def test_log_recovers_from_a_full_disk_without_losing_data(reopen):
    disk = FailingDisk()
    log = reopen(replace(SMALL_SETTINGS, segment_bytes=1 << 20, preallocate=False), disk)
    log.write(entry(1, 1))
    size = log.log.stats().bytes
    disk.free_bytes = 1000
    log.append(entry(1, 2, size=900), entry(1, 3, size=900))
    log.wait_until(lambda: log.failures != [])
    assert isinstance(log.failures[0], LogFull)
    assert "free some disk space" in str(log.failures[0])
    path = log.folder / "00000001.log"
    log.wait_until(lambda: path.stat().st_size <= size)
    assert log.log.stats().full
    assert log.read_entries(1, 3, 3) == [entry(1, 3, size=900)]
    disk.free_bytes = None
    log.wait_until(lambda: log.synced == 2)
    assert not log.log.stats().full
    assert len(log.failures) == 1
    log = reopen()
    assert log.images[1].damaged is None
    assert log.read_entries(1, 1, 3) == [entry(1, 1), entry(1, 2, size=900), entry(1, 3, size=900)]


def test_log_recovers_from_enospc_when_creating_the_next_segment(reopen):
    disk = FailingDisk()
    log = reopen(disk=disk)
    log.write(entry(1, 1, size=7000))
    disk.free_bytes = 100
    log.append(entry(1, 2, size=7000))
    log.wait_until(lambda: log.failures != [])
    disk.free_bytes = None
    log.wait_until(lambda: log.synced == 2)
    log = reopen()
    assert log.read_entries(1, 1, 2) == [entry(1, 1, size=7000), entry(1, 2, size=7000)]


def test_unsupported_preallocation_is_not_a_failure(reopen):
    disk = FailingDisk()
    disk.fail("allocate", errno.EOPNOTSUPP)
    log = reopen(disk=disk)
    log.write_each([entry(1, index, size=3000) for index in range(1, 10)])
    assert log.failures == []
    assert not log.log.stats().full
    assert log.log.stats().segments > 2


def test_closing_on_a_full_disk_reports_log_full(reopen):
    disk = FailingDisk()
    log = reopen(disk=disk)
    log.write(entry(1, 1))
    disk.free_bytes = 0
    log.append(entry(1, 2))
    log.wait_until(lambda: log.log.stats().full)
    log.log.close()
    assert isinstance(log.failures[-1], LogFull)
    log = reopen()
    assert log.read_entries(1, 1, 9) == [entry(1, 1)]


def test_log_recovers_from_a_real_file_size_limit(tmp_path):
    code = f"""
import resource, sys, threading
from pathlib import Path
from tests.unit.engine.storage.temporary_log import LogHarness, entry
from brokers.embedded.engine.storage.catalog import LogSettings
log = LogHarness(Path({str(tmp_path / "log")!r}), LogSettings(preallocate=False, disk_full_retry_s=0.01))
resource.setrlimit(resource.RLIMIT_FSIZE, (20000, resource.RLIM_INFINITY))
log.write(entry(1, 1, size=8000))
log.append(entry(1, 2, size=16000))
log.wait_until(lambda: log.failures != [])
print(type(log.failures[0]).__name__, log.synced)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
log.wait_until(lambda: log.synced == 2)
log.log.close()
print("healed")
"""
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    assert limit[1] == resource.RLIM_INFINITY
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=WAIT_TIMEOUT_S
    )
    assert result.stdout.split() == ["LogFull", "1", "healed"], result.stderr


def test_stalled_for_reports_the_duration_of_a_blocked_sync(reopen):
    disk = GatedDisk()
    log = reopen(disk=disk)
    log.write(entry(1, 1))
    log.wait_until(lambda: log.log.stalled_for(1e12) == 0.0)
    disk.gate.clear()
    disk.waiting.clear()
    log.append(entry(1, 2))
    assert disk.waiting.wait(WAIT_TIMEOUT_S)
    now = 1e12
    assert log.log.stalled_for(now) > 1e11
    assert log.log.stalled_for(now + 5) - log.log.stalled_for(now) == pytest.approx(5, abs=1e-3)
    disk.gate.set()
    log.wait_until(lambda: log.log.stalled_for(now) == 0.0)


def test_appends_during_a_sync_are_written_as_one_batch(reopen):
    disk = GatedDisk()
    log = reopen(replace(SMALL_SETTINGS, sync_mark_delay_s=60.0), disk)
    disk.gate.clear()
    log.append(entry(1, 1))
    assert disk.waiting.wait(WAIT_TIMEOUT_S)
    for index in range(2, 20):
        log.append(entry(1, index))
    log.append(HardState(1, 3, 1))
    stats = log.log.stats()
    assert stats.queued_calls == 19
    assert stats.syncs == 0
    disk.gate.set()
    log.wait_until(lambda: log.synced == 20)
    assert log.log.stats().syncs == 2


def test_only_durable_records_are_reported(reopen):
    disk = GatedDisk()
    log = reopen(disk=disk)
    disk.gate.clear()
    log.append(entry(1, 1))
    assert disk.waiting.wait(WAIT_TIMEOUT_S)
    assert log.synced == 0
    assert log.read_entries(1, 1, 1) == [entry(1, 1)]
    disk.gate.set()
    log.wait_until(lambda: log.synced == 1)


def test_unsynced_entries_stay_cached_regardless_of_the_cache_limit(reopen):
    disk = GatedDisk()
    log = reopen(disk=disk)
    disk.gate.clear()
    entries = [entry(1, index, size=1000) for index in range(1, 50)]
    for item in entries:
        log.append(item)
    assert log.log.stats().cached_bytes == 49 * (1000 + ENTRY_OVERHEAD_BYTES)
    assert log.read_entries(1, 1, 49) == entries
    disk.gate.set()
    log.wait_until(lambda: log.synced == 49)
    log.wait_until(lambda: log.log.stats().cached_bytes == 0)


def test_only_entries_that_were_synced_before_the_previous_expiry_leave_the_cache(reopen):
    disk = GatedDisk()
    log = reopen(settings=replace(SMALL_SETTINGS, cache_bytes=1 << 20), disk=disk)
    entries = [entry(1, index, size=10) for index in (1, 2)]
    log.append(entries[0])
    log.wait_until(lambda: log.synced == 1)
    disk.gate.clear()
    log.append(entries[1])
    for cached_count in (2, 1, 1):
        log.log.expire_cache()
        assert log.log.stats().cached_bytes == cached_count * (10 + ENTRY_OVERHEAD_BYTES)
    assert log.read_entries(1, 1, 2) == entries
    disk.gate.set()


def test_sealed_segment_accepts_no_more_records(reopen):
    """The first attempts to create the next segment's file fail."""
    disk = FailingDisk()
    log = reopen(replace(SMALL_SETTINGS, preallocate=False), disk)
    log.write(entry(1, 1, size=7000))
    disk.fail("open", errno.EDQUOT, 6)  # the first failures hit the copy file and the index file
    log.write_each([entry(1, index, size=3000) for index in range(2, 10)])
    assert [type(error) for error in log.failures] == [LogFull]
    log = reopen()
    assert not log.log.damages
    assert len(log.read_entries(1, 1, 9)) == 9


@pytest.mark.parametrize("limit", [{"max_uncopied_records": 3}, {"max_uncopied_bytes": 2500}])
def test_lone_batches_cost_one_sync_each_and_share_a_write_of_copies(reopen, limit):
    disk = FailingDisk()
    settings = replace(SMALL_SETTINGS, sync_mark_delay_s=3600.0, copy_sync_interval_s=3600.0)
    settings = replace(settings, segment_bytes=1 << 20, **({"max_uncopied_records": 100} | limit))
    log = reopen(settings, disk)
    log.write(entry(1, 1, size=1000))
    disk.calls.clear()
    log.write_each([entry(1, index, size=1000) for index in (2, 3)])
    assert disk.calls == ["pwritev", "sync", "pwritev", "sync", "open", "pwritev"]


def test_copies_are_written_and_synced_without_waiting_for_the_sync_mark(reopen):
    disk = FailingDisk()
    settings = replace(
        SMALL_SETTINGS, sync_mark_delay_s=3600.0, max_uncopied_records=100, copy_sync_interval_s=0.05
    )
    log = reopen(settings, disk)
    log.write_each([entry(1, 1), entry(1, 2)])
    (path,) = log.folder.glob("*.copy")
    log.wait_until(lambda: entry(1, 2).payload in path.read_bytes() and disk.calls[-1] == "sync_all")
