"""A log's lineage identifies an outdated copy, however much the copy has grown."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import HardState
from brokers.embedded.engine.storage.disk import Disk
from brokers.embedded.engine.storage.lineage import FILE_NAME, MAX_RECORDS, Lineage
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION
from tests.unit.engine.storage.temporary_log import LogHarness


class UnsyncedDisk(Disk):
    def sync_all(self, fd: int, path: Path) -> None:
        """Skip the sync, which dominates tests with thousands of records."""


def test_part_of_a_process_ends_where_the_next_process_started(tmp_path: Path) -> None:
    Lineage(tmp_path, Disk(), ZERO_POSITION).add_running(11)
    for segment in range(1, 5):
        lineage = Lineage(tmp_path, Disk(), (segment, 500))
        assert lineage.contains(11, (1, 500))
        assert not lineage.contains(11, (1, 501))
        assert not lineage.contains(13, (1, 1))


def test_log_without_a_lineage_is_compared_by_its_original_end(tmp_path: Path) -> None:
    Lineage(tmp_path, Disk(), (4, 500))
    lineage = Lineage(tmp_path, Disk(), (9, 0))
    assert lineage.contains(11, (4, 500))
    assert not lineage.contains(11, (4, 501))


def test_newest_records_survive_when_the_ring_wraps(tmp_path: Path) -> None:
    lineage = Lineage(tmp_path, UnsyncedDisk(), ZERO_POSITION)
    size = (tmp_path / FILE_NAME).stat().st_size
    for boot in range(1, MAX_RECORDS + 10):
        lineage.mark_loss_recorded(boot)
    lineage.add_running(5000)
    lineage = Lineage(tmp_path, Disk(), (7, 0))
    assert lineage.contains(5000, (7, 0))
    assert not lineage.contains(5000, (7, 1))
    assert (tmp_path / FILE_NAME).stat().st_size == size


def test_torn_record_leaves_the_previous_record_in_force(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME
    Lineage(tmp_path, Disk(), ZERO_POSITION).add_running(11)
    before = path.read_bytes()
    Lineage(tmp_path, Disk(), (1, 500))
    path.write_bytes(
        bytes(old if old == new else 0xA5 for old, new in zip(before, path.read_bytes(), strict=True))
    )
    assert Lineage(tmp_path, Disk(), (1, 500)).contains(11, (1, 500))


def test_start_that_fails_after_creating_a_segment_does_not_extend_the_previous_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = LogHarness(tmp_path).log
    log.lineage.add_running(11)
    log.close()
    segment, _ = log.synced

    def crash(*arguments: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr("brokers.embedded.engine.storage.writer.Writer._activate_segment", crash)
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            LogHarness(tmp_path)
    log = LogHarness(tmp_path).log
    log.close()
    assert log.initial_end[0] > segment
    assert not log.lineage.contains(11, (segment + 1, 0))


def test_required_index_is_stored_with_the_vote(tmp_path: Path) -> None:
    hard = HardState(1, 5, 65535, 2**40)
    log = LogHarness(tmp_path)
    log.write(hard)
    log.log.close()
    log = LogHarness(tmp_path)
    log.log.close()
    assert log.images[1].hard == hard
