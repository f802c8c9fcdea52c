"""Damaged records keep their identity, are found by verification, and are overwritten with intact copies."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry, HardState, Snapshot
from brokers.embedded.engine.storage.catalog import DamageTotals
from brokers.embedded.engine.storage.disk import BLOCK_BYTES
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.groups import Fault
from tests.unit.engine.storage.temporary_log import LogHarness

COUNT = 40
SNAPSHOT = Snapshot(1, 10, 1, b"members", b"the state", 1)


def publish(index: int, group: int = 1) -> Entry:
    body = f"<{group}/{index}>".encode().ljust(300)
    batch = entries.encode_batch(7, index, [len(body)], [body])
    return Entry(group, index, 1, KIND_DATA, entries.encode_publish(1000, batch))


def write_log(folder: Path) -> None:
    log = LogHarness(folder)
    log.write(HardState(1, 1, 3), HardState(2, 1, 3))
    for index in range(1, COUNT + 1):
        log.write(publish(index), publish(index, 2), *([SNAPSHOT] if index == 10 else []))
    log.log.close()


def overwrite(folder: Path, marker: bytes, data: bytes = b"?", *, before: int = 0) -> Path:
    path = next(path for path in sorted(folder.glob("*.log")) if marker in path.read_bytes())
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(marker) - before)
        file.write(data)
    return path


def assert_intact(log: LogHarness) -> None:
    for group in (1, 2):
        assert log.read_entries(group, 1, COUNT) == [publish(index, group) for index in range(1, COUNT + 1)]
        assert log.images[group].damaged is None
        assert log.images[group].hard == HardState(group, 1, 3)
    assert log.log.snapshot(1) == SNAPSHOT


def repair_from_replica(log: LogHarness) -> None:
    heads = log.log.repairer.repair_locally(log.verify())
    assert log.log.repairer.repair(publish(fault.index, fault.group) for fault in heads) == heads.keys()
    assert not log.log.repairer.faults()


def test_a_damaged_message_needs_a_copy_with_the_same_term(tmp_path: Path) -> None:
    write_log(tmp_path)
    overwrite(tmp_path, b"<1/20>")
    log = LogHarness(tmp_path)
    assert log.verify() == [Fault(1, 20, 1)]
    assert log.log.repairer.repair_locally(log.verify()) == {
        Fault(1, 20, 1): publish(20).payload[: entries.TABLE_OFFSET]
    }
    assert log.read_entries(1, 18, COUNT) == [publish(18), publish(19)]
    assert not log.log.repairer.repair([publish(20)._replace(term=2), publish(20)._replace(payload=b"short")])
    with pytest.raises(DamagedRecord):
        log.read_entries(1, 20, 20)
    repair_from_replica(log)
    assert log.log.damage_totals == DamageTotals(found=1, repaired=1, discarded=0)
    assert_intact(log)
    log.log.close()


@pytest.mark.parametrize("has_index_files", [True, False])
@pytest.mark.parametrize("marker", [b"<1/1>", b"<2/10>", b"<1/25>", b"<1/39>"])
def test_a_lost_sector_costs_only_the_messages_in_it(
    tmp_path: Path, marker: bytes, has_index_files: bool
) -> None:
    write_log(tmp_path)
    path = overwrite(tmp_path, marker, bytes(1500), before=400)
    for sidecar in () if has_index_files else tmp_path.glob("*.idx"):
        sidecar.unlink()
    log = LogHarness(tmp_path)
    assert not log.log.damages
    repair_from_replica(log)
    assert_intact(log)
    log.log.compactor.compact(int(path.stem))
    assert not log.verify()
    assert not log.log.segments(only_suspect=True)
    log.log.close()
    log = LogHarness(tmp_path)
    assert_intact(log)
    log.log.close()


@pytest.mark.parametrize("position", [0, 2, -1])
def test_a_missing_segment_is_rebuilt_from_a_replica(tmp_path: Path, position: int) -> None:
    write_log(tmp_path)
    sorted(tmp_path.glob("*.log"))[position].unlink()
    log = LogHarness(tmp_path)
    repair_from_replica(log)
    assert_intact(log)
    log.log.close()


@pytest.mark.parametrize("is_compacted", [True, False])
def test_a_damaged_snapshot_is_restored_at_startup(tmp_path: Path, is_compacted: bool) -> None:
    write_log(tmp_path)
    if is_compacted:
        log = LogHarness(tmp_path)
        log.log.compactor.compact(1, 2, 3)
        log.wait_until(lambda: not (tmp_path / "00000002.log").exists())
        log.log.close()
    overwrite(tmp_path, b"the state")
    log = LogHarness(tmp_path)
    assert log.images[1].snapshot == SNAPSHOT
    assert_intact(log)
    log.log.close()


def test_damage_to_the_last_synced_batch_is_not_a_torn_tail(tmp_path: Path) -> None:
    log = LogHarness(tmp_path / "running")
    log.write(publish(1))
    synced = log.log.synced
    log.log.close()
    crashed = tmp_path / "crashed"
    crashed.mkdir()
    shutil.copy(tmp_path / "running" / "00000001.log", crashed)
    with (crashed / "00000001.log").open("r+b") as file:
        file.truncate(synced[1])
    overwrite(crashed, b"<1/1>")
    log = LogHarness(crashed, synced=synced)
    assert log.verify() == [Fault(1, 1, 1)]
    log.log.close()


@pytest.mark.parametrize("has_index_file", [True, False])
@pytest.mark.parametrize("position", [2, -1])
def test_the_header_of_another_segment_is_replaced(
    tmp_path: Path, position: int, has_index_file: bool
) -> None:
    write_log(tmp_path)
    paths = sorted(tmp_path.glob("*.log"))
    with paths[position].open("r+b") as file:
        file.write(paths[0].read_bytes()[:1024])
    if not has_index_file:
        paths[position].with_suffix(".idx").unlink()
    log = LogHarness(tmp_path)
    assert_intact(log)
    log.log.close()


@pytest.mark.parametrize("suffixes", [[".log"], [".log", ".idx"]])
def test_a_segment_that_is_deleted_while_the_log_is_open_is_rebuilt(
    tmp_path: Path, suffixes: list[str]
) -> None:
    write_log(tmp_path)
    log = LogHarness(tmp_path)
    for suffix in suffixes:
        (tmp_path / f"00000002{suffix}").unlink()
    repair_from_replica(log)
    assert_intact(log)
    log.log.close()
    log = LogHarness(tmp_path)
    assert_intact(log)
    log.log.close()


def make_unreadable(monkeypatch: pytest.MonkeyPatch, path: Path, block: int) -> None:
    """Emulate a bad sector: reads and partial writes of its block fail until the whole block is written."""
    status = path.stat()
    pread = os.pread
    pwritev = os.pwritev
    map_file = mmap.mmap
    bad = [(block * BLOCK_BYTES, min((block + 1) * BLOCK_BYTES, status.st_size))]
    with path.open("r+b") as file:
        file.seek(bad[0][0])
        file.write(bytes(bad[0][1] - bad[0][0]))
    path.with_name("pinned").hardlink_to(path)  # No other file may reuse the inode.

    def access(fd: int, start: int, size: int, *, is_write: bool = False) -> None:
        if bad and os.fstat(fd).st_ino == status.st_ino and start < bad[0][1] and bad[0][0] < start + size:
            if not (is_write and start <= bad[0][0] and bad[0][1] <= start + size):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            bad.clear()

    def failing_pread(fd: int, size: int, offset: int) -> bytes:
        access(fd, offset, size)
        return pread(fd, size, offset)

    def failing_pwritev(fd: int, buffers: Sequence[bytes], offset: int) -> int:
        access(fd, offset, sum(map(len, buffers)), is_write=True)
        return pwritev(fd, buffers, offset)

    def failing_mmap(fd: int, length: int, **options: Any) -> mmap.mmap:
        access(fd, 0, status.st_size)  # A real process would get SIGBUS.
        return map_file(fd, length, **options)

    monkeypatch.setattr(os, "pread", failing_pread)
    monkeypatch.setattr(os, "pwritev", failing_pwritev)
    monkeypatch.setattr(Path, "read_bytes", None)  # It would bypass ``pread``.
    monkeypatch.setattr(mmap, "mmap", failing_mmap)


@pytest.mark.parametrize("has_index_file", [True, False])
@pytest.mark.parametrize(("suffix", "block"), [(".log", 0), (".log", 1), (".copy", 0), (".idx", 0)])
def test_an_unreadable_sector_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str, block: int, has_index_file: bool
) -> None:
    write_log(tmp_path)
    overwrite(tmp_path, b"<2/10>")
    path = next(path for path in tmp_path.glob("*.log") if b"?2/10>" in path.read_bytes())
    make_unreadable(monkeypatch, path.with_suffix(suffix), block)
    if not has_index_file:
        path.with_suffix(".idx").unlink()
    log = LogHarness(tmp_path)
    repair_from_replica(log)
    assert_intact(log)
    log.log.close()


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_damaged_copy_file_is_found_and_rebuilt(tmp_path: Path, is_deleted: bool) -> None:
    write_log(tmp_path)
    path = next(path for path in tmp_path.glob("*.copy") if b"the state" in path.read_bytes())
    if is_deleted:
        path.unlink()
    else:
        path.write_bytes(path.read_bytes().replace(b"the state", b"the stale"))
    log = LogHarness(tmp_path)
    assert not log.verify()
    assert [segment.number for segment in log.log.segments(only_suspect=True)] == [int(path.stem)]
    log.log.compactor.compact(int(path.stem))
    assert not log.verify()
    assert not log.log.segments(only_suspect=True)
    assert b"the state" in path.read_bytes()
    log.log.close()


def test_a_foreign_file_is_ignored(tmp_path: Path) -> None:
    write_log(tmp_path)
    shutil.copy(tmp_path / "00000001.log", tmp_path / "00000001.backup.log")
    log = LogHarness(tmp_path)
    assert_intact(log)
    log.log.close()
