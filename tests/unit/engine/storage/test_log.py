"""Appending, reading back, restarting, overwriting."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import Entry, HardState, Removed, Snapshot
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.errors import FolderInUse, LogClosed, UnsupportedFormat
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, entry


def test_entries_are_read_back_from_memory_disk_and_after_a_restart(reopen):
    log = reopen()
    entries = [entry(7, index, term=1 + index // 20) for index in range(1, 61)]
    log.append(*entries[:5])
    assert log.read_entries(7, 1, 60) == entries[:5]
    log.write_each(entries[5:])
    assert log.log.stats().segments > 1
    assert log.log.stats().cached_bytes == 0
    assert log.read_entries(7, 1, 60) == entries
    assert log.read_entries(7, 17, 33) == entries[16:33]
    log = reopen()
    image = log.images[7]
    assert image.first == 1
    assert image.last == 60
    assert image.damaged is None
    assert image.terms == [(1, 1), (20, 2), (40, 3), (60, 4)]
    assert log.read_entries(7, 1, 60) == entries


def test_restart_without_sidecars_recovers_the_same_state(reopen, tmp_path):
    log = reopen()
    entries = [entry(group, index) for index in range(1, 41) for group in (1, 2, 3)]
    log.write_each([HardState(2, 5, 3), *entries])
    log.log.close()
    for path in (tmp_path / "log").glob("*.idx"):
        path.unlink()
    log = reopen()
    assert log.images[2].hard == HardState(2, 5, 3)
    for group in (1, 2, 3):
        assert log.images[group].damaged is None
        assert log.read_entries(group, 1, 40) == [item for item in entries if item.group == group]


def test_read_respects_max_bytes_but_returns_at_least_one_entry(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 10)])
    assert len(log.log.read(1, 1, 9, 350)) == 3
    assert len(log.log.read(1, 1, 9, 0)) == 1


def test_missing_group_or_entry_raises_lookup_error(reopen):
    log = reopen()
    with pytest.raises(LookupError, match="no group 1"):
        log.read_entries(1, 1, 1)
    log.write(entry(1, 1))
    with pytest.raises(LookupError, match="no entry 2"):
        log.read_entries(1, 2, 2)


@pytest.mark.parametrize("between", [0, 100])
def test_appending_a_lower_index_truncates_the_tail(reopen, between):
    log = reopen()
    log.write_each([entry(1, index) for index in range(1, 11)])
    log.write_each([entry(2, index) for index in range(1, between + 1)])
    log.write(entry(1, 6, term=2), entry(1, 7, term=2))
    expected = [entry(1, index) for index in range(1, 6)] + [entry(1, 6, 2), entry(1, 7, 2)]
    assert log.read_entries(1, 1, 99) == expected
    for _ in range(2):
        log = reopen()
        assert log.images[1][3:6] == (1, 7, [(1, 1), (6, 2)])
        assert log.read_entries(1, 1, 99) == expected


def test_unsynced_overwrite_hides_the_old_entries_immediately(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 11)])
    log.append(entry(1, 3, term=2))
    log.append(entry(1, 2, term=3))
    assert [item.term for item in log.read_entries(1, 1, 10)] == [1, 3]


def test_latest_hard_state_and_snapshot_survive_a_restart(reopen):
    log = reopen()
    snapshot = Snapshot(4, 3, 2, b"members", b"state" * 100, 2)
    log.write(HardState(4, 1, 1), entry(4, 1), entry(4, 2), entry(4, 3, 2), HardState(4, 2, 9))
    log.append(Snapshot(4, 2, 1, b"", b"", 1))
    log.append(snapshot)
    assert log.log.snapshot(4) == snapshot
    log = reopen()
    assert log.images[4].hard == HardState(4, 2, 9)
    assert log.images[4].snapshot == snapshot
    assert log.log.snapshot(4) == snapshot
    assert log.images[4][3:5] == (2, 3)
    with pytest.raises(LookupError, match="no snapshot of group 5"):
        log.log.snapshot(5)


def test_snapshot_that_conflicts_with_the_log_discards_later_entries(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 11)])
    log.write(Snapshot(1, 5, 4, b"", b"", 6))
    with pytest.raises(LookupError):
        log.read_entries(1, 6, 6)
    log = reopen()
    with pytest.raises(LookupError):
        log.read_entries(1, 6, 6)
    assert log.images[1][3:7] == (6, 5, [], None)
    assert log.images[1].hard.term == 4


def test_snapshot_that_matches_the_log_keeps_later_entries(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 11)], Snapshot(1, 5, 1, b"", b"", 3))
    log = reopen()
    assert log.images[1][3:7] == (3, 10, [(3, 1)], None)


def test_installed_snapshot_may_bring_entries_after_a_gap(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 4)])
    log.write(*[entry(1, index, 2) for index in range(8, 11)], Snapshot(1, 10, 2, b"", b"", 8))
    log.write(entry(1, 11, 2))
    log = reopen()
    assert log.images[1][3:7] == (8, 11, [(8, 2)], None)


def test_local_snapshot_keeps_the_entries_of_an_incoming_snapshot(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 4)])
    log.write(entry(1, 8, 2), entry(1, 9, 2))
    log.write(Snapshot(1, 3, 1, b"", b"its own", 4))
    log.log.release(1, 4)
    log.write(entry(1, 10, 2), Snapshot(1, 10, 2, b"", b"the leader's", 8))
    assert log.read_entries(1, 8, 10) == [entry(1, index, 2) for index in range(8, 11)]
    log = reopen()
    assert log.images[1][3:7] == (8, 10, [(8, 2)], None)


def test_removed_group_is_deleted_and_can_be_recreated(reopen):
    log = reopen()
    log.write(*[entry(1, index) for index in range(1, 4)], HardState(1, 1, 1), entry(2, 1))
    log.write(Removed(1))
    with pytest.raises(LookupError):
        log.read_entries(1, 1, 1)
    log = reopen()
    assert list(log.images) == [2]
    log.write(entry(1, 1, 9))
    log = reopen()
    assert log.images[1][3:7] == (1, 1, [(1, 9)], None)
    assert log.images[1].hard.vote == 0


def test_record_larger_than_a_segment_gets_its_own_segment(reopen):
    log = reopen()
    big = entry(1, 2, size=50_000)
    log.write_each([entry(1, 1), big, entry(1, 3)])
    assert log.log.stats().segments == 3
    assert reopen().read_entries(1, 1, 3) == [entry(1, 1), big, entry(1, 3)]


def test_batch_larger_than_one_iovec_needs_only_one_sync(reopen):
    log = reopen(LogSettings())
    entries = [entry(1, index, size=10) for index in range(1, 3001)]
    log.write(*entries)
    assert log.log.stats().syncs == 1
    assert reopen().read_entries(1, 1, 3000) == entries


def test_oversized_payload_is_rejected(reopen, monkeypatch):
    log = reopen()
    monkeypatch.setattr(fmt, "MAX_PAYLOAD_BYTES", 1000)
    with pytest.raises(ValueError, match="larger than the log's limit of 1000"):
        log.append(entry(1, 1, size=2000))
    with pytest.raises(LookupError):
        log.read_entries(1, 1, 1)


def test_append_to_a_closed_log_raises(reopen):
    log = reopen()
    log.log.close()
    log.log.close()
    with pytest.raises(LogClosed):
        log.append(entry(1, 1))


def test_only_one_process_can_open_a_log_directory(reopen, tmp_path):
    reopen()
    code = (
        "import sys; from pathlib import Path; from brokers.embedded.engine.storage.log import Log;"
        "from brokers.embedded.engine.storage.catalog import LogSettings\n"
        "Log.open(Path(sys.argv[1]), settings=LogSettings(), on_synced=print)"
    )
    result = subprocess.run([sys.executable, "-c", code, tmp_path / "log"], capture_output=True, text=True)
    assert FolderInUse.__name__ in result.stderr
    assert "stop that node first" in result.stderr


def test_newer_format_is_rejected_and_left_unchanged(reopen, tmp_path, monkeypatch):
    log = reopen()
    monkeypatch.setattr(fmt, "VERSION", fmt.VERSION + 1)
    log.write_each([entry(1, index) for index in range(1, 100)])
    log.log.close()
    monkeypatch.undo()
    before = {path: path.read_bytes() for path in (tmp_path / "log").iterdir()}
    with pytest.raises(
        UnsupportedFormat, match="format version 2, but this release supports versions up to 1"
    ):
        reopen()
    assert {path: path.read_bytes() for path in (tmp_path / "log").iterdir()} == before


def test_files_are_private(reopen, tmp_path: Path):
    reopen().write(entry(1, 1))
    for path in (tmp_path / "log").iterdir():
        assert os.stat(path).st_mode & 0o077 == 0


def test_restarts_do_not_accumulate_segments(reopen):
    log = reopen()
    log.write(entry(1, 1))
    for _ in range(5):
        log = reopen()
    assert log.log.stats().segments <= 3


def test_in_memory_index_stores_ranges_instead_of_entries(reopen):
    log = reopen()
    log.write_each([Entry(1, index, 1, 2, b"") for index in range(1, 500)])
    with log.log._catalog.lock:
        state = log.log._catalog.groups[1]
        assert state.cached_entries == {} or SMALL_SETTINGS.cache_bytes == 0
        assert len(state.spans) <= len(log.log._catalog.segments)
