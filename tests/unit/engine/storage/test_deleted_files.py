"""The space of deleted segments is freed in small steps, and never while anything can read it."""

from __future__ import annotations

import errno
import mmap
import os
import resource
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage import deleted_files
from brokers.embedded.engine.storage.deleted_files import MAX_WRITTEN_BYTES, STEP_BYTES, DeletedFiles
from brokers.embedded.engine.storage.segment import Segment, log_path
from brokers.embedded.engine.storage.table import SegmentTable
from tests.unit.engine.storage.temporary_log import LogHarness, entry

SEGMENT_BYTES = 8 << 20


@pytest.fixture
def files() -> Iterator[DeletedFiles]:
    with closing(DeletedFiles()) as files:
        yield files


def create_segment(folder: Path, number: int = 1) -> Segment:
    path = log_path(folder, number)
    path.touch()
    os.truncate(path, SEGMENT_BYTES)
    return Segment(number, path, 0, SEGMENT_BYTES, None)


def delete(files: DeletedFiles, segment: Segment) -> None:
    files.add(segment)
    segment.path.unlink()


def deleted_sizes(folder: Path) -> list[int]:
    """Return the size of each deleted segment of ``folder`` that this process has open."""
    sizes = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor was closed in the meantime.
            if link.readlink().match(f"{folder.resolve()}/*.log (deleted)"):
                sizes.append(link.stat().st_size)
    return sizes


def test_steps_are_small_but_keep_up_with_writes(files: DeletedFiles, tmp_path: Path) -> None:
    delete(files, create_segment(tmp_path))
    files.shrink(0, now=0)
    files.shrink(MAX_WRITTEN_BYTES - 1, now=0)
    assert deleted_sizes(tmp_path) == [SEGMENT_BYTES - STEP_BYTES]
    files.shrink(1, now=0)
    assert deleted_sizes(tmp_path) == [SEGMENT_BYTES - 2 * STEP_BYTES - MAX_WRITTEN_BYTES]
    assert [files.size_bytes] == deleted_sizes(tmp_path)
    for second in range(SEGMENT_BYTES // STEP_BYTES):
        files.shrink(0, now=second)
    assert deleted_sizes(tmp_path) == []
    assert files.size_bytes == 0


def test_file_is_not_truncated_while_it_has_a_reader(files: DeletedFiles, tmp_path: Path) -> None:
    segment = create_segment(tmp_path)
    reader = segment.create_handle(os.open(segment.path, os.O_RDONLY), SegmentTable())
    delete(files, segment)
    files.shrink(0, now=0)
    assert os.fstat(reader.fd).st_size == SEGMENT_BYTES
    del reader
    files.shrink(0, now=1)
    assert deleted_sizes(tmp_path) == [SEGMENT_BYTES - STEP_BYTES]


def test_file_with_another_name_is_not_truncated(files: DeletedFiles, tmp_path: Path) -> None:
    segment = create_segment(tmp_path)
    backup = tmp_path / "backup"
    backup.hardlink_to(segment.path)
    delete(files, segment)
    files.shrink(0, now=0)
    assert files.is_empty
    assert backup.stat().st_size == SEGMENT_BYTES


@pytest.mark.parametrize("is_mapped", [False, True])
def test_file_that_is_being_copied_is_not_truncated(
    files: DeletedFiles, tmp_path: Path, is_mapped: bool
) -> None:
    segment = create_segment(tmp_path)
    with segment.path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
        (file if is_mapped else mapping).close()
        delete(files, segment)
        files.shrink(0, now=0)
        assert (mapping.size() if is_mapped else len(file.read())) == SEGMENT_BYTES
    assert files.is_empty


@pytest.mark.parametrize("call", ["os.ftruncate", "fcntl.fcntl"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.ESTALE, errno.ENOENT, errno.EINVAL])
def test_file_that_cannot_be_truncated_is_freed_at_once(
    files: DeletedFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    delete(files, create_segment(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(call, Mock(side_effect=OSError(code, os.strerror(code))))
        files.shrink(0, now=0)
    assert deleted_sizes(tmp_path) == []
    assert files.size_bytes == 0


@pytest.mark.parametrize(("limit", "expected"), [(1024, 10), (1 << 20, deleted_files.MAX_DELETED_FILES)])
def test_number_of_open_files_is_limited(
    files: DeletedFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, expected: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limit, limit))
    for number in range(deleted_files.MAX_DELETED_FILES + 1):
        delete(files, create_segment(tmp_path, number))
    assert len(deleted_sizes(tmp_path)) == expected


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("trigger", ["idle", "low disk", "close"])
def test_log_frees_obsolete_segments_later(
    reopen: Callable[..., LogHarness], monkeypatch: pytest.MonkeyPatch, is_compacted: bool, trigger: str
) -> None:
    shrink = DeletedFiles.shrink
    monkeypatch.setattr(DeletedFiles, "shrink", lambda *arguments: None)
    log = reopen()
    if is_compacted:
        log.write(entry(2, 1))
    log.write_each([entry(1, index, size=900) for index in range(1, 11)])
    log.write(Snapshot(1, 10, 1, b"", b"", 11))
    log.log.release(1, 11)
    if is_compacted:
        assert log.log.compactor.compact(1)
    else:
        log.wait_until(lambda: not log_path(log.folder, 1).exists())
    log.write(entry(1, 11))
    assert deleted_sizes(log.folder)
    assert log.log.stats().deleted_bytes

    if trigger == "idle":
        monkeypatch.setattr(DeletedFiles, "shrink", shrink)
    elif trigger == "low disk":
        log.log.set_disk_headroom(0)
    else:
        log.log.close()
    log.wait_until(lambda: not deleted_sizes(log.folder))
    assert log.failures == []
    assert reopen().verify() == []
