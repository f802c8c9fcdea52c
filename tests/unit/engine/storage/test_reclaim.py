"""Disk space is reclaimed without deleting any record that is still needed."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from brokers.embedded.engine.core.raft.records import Entry, HardState, Removed, Snapshot
from brokers.embedded.engine.storage.reclaim import MAX_GROUP_LOOKUPS, _RetainedGroups
from brokers.embedded.engine.storage.segment import Segment, log_path
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness, entry


def _segment_numbers(log: LogHarness) -> list[int]:
    return sorted(int(path.stem) for path in log.folder.glob("*.log"))


def _fill(log: LogHarness, group: int, low: int, high: int, term: int = 1) -> None:
    log.write_each([entry(group, index, term, 900) for index in range(low, high + 1)])


def test_segments_covered_by_a_snapshot_are_deleted(reopen):
    log = reopen()
    _fill(log, 1, 1, 40)
    before = _segment_numbers(log)
    assert len(before) > 4
    log.write(Snapshot(1, 38, 1, b"", b"", 39))
    log.log.release(1, 39)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 2)
    assert before[0] not in _segment_numbers(log)
    assert not log_path(log.folder, before[0]).with_suffix(".idx").exists()
    assert log.read_entries(1, 39, 40) == [entry(1, 39, 1, 900), entry(1, 40, 1, 900)]
    with pytest.raises(LookupError, match="it holds 39 to 40"):
        log.read_entries(1, 38, 38)
    log = reopen()
    assert log.images[1][3:7] == (39, 40, [(39, 1)], None)


def test_middle_segments_are_deleted_while_an_idle_group_pins_the_oldest(reopen):
    log = reopen()
    log.write(HardState(7, 3, 2), entry(7, 1))
    _fill(log, 1, 1, 40)
    log.write(Snapshot(1, 40, 1, b"", b"", 41))
    log.log.release(1, 41)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 3)
    assert _segment_numbers(log)[0] == 1
    log = reopen()
    assert log.log.damages == []
    assert log.images[7].hard == HardState(7, 3, 2)
    assert log.read_entries(7, 1, 1) == [entry(7, 1)]
    assert log.images[1][3:7] == (41, 40, [], None)


def test_hard_states_and_snapshots_of_idle_groups_are_moved(reopen):
    log = reopen()
    snapshots = [Snapshot(group, 5, 2, b"m", b"state", 6) for group in range(10, 20)]
    for group, snapshot in zip(range(10, 20), snapshots, strict=True):
        log.write(HardState(group, 4, 3), snapshot)
    _fill(log, 1, 1, 40)
    first = _segment_numbers(log)[0]
    log.write(Snapshot(1, 40, 1, b"", b"", 41))
    log.log.release(1, 41)
    log.wait_until(lambda: first not in _segment_numbers(log))
    assert [log.log.snapshot(group) for group in range(10, 20)] == snapshots
    log = reopen()
    assert [log.log.snapshot(group) for group in range(10, 20)] == snapshots
    assert [log.images[group].hard for group in range(10, 20)] == [HardState(n, 4, 3) for n in range(10, 20)]
    assert [log.images[group].last for group in range(10, 20)] == [5] * 10


def test_removal_record_outlives_the_records_it_removed(reopen):
    log = reopen()
    log.write(entry(7, 1), HardState(1, 1, 1), entry(1, 1))
    _fill(log, 2, 1, 10)
    log.write(Removed(1))
    _fill(log, 2, 11, 40)
    log.write(Snapshot(2, 40, 1, b"", b"", 41))
    log.log.release(2, 41)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 3)
    for _ in range(3):
        log = reopen()
        assert sorted(log.images) == [2, 7]
    log.write(Removed(7), entry(2, 41))
    log.wait_until(lambda: 1 not in _segment_numbers(log))
    log = reopen()
    assert sorted(log.images) == [2]


def test_overwritten_entries_do_not_reappear_after_reclaim(reopen):
    log = reopen()
    log.write(entry(7, 1), *[entry(1, index) for index in range(1, 8)])
    _fill(log, 2, 1, 10)
    log.write(entry(1, 3, 2))
    log.write(Snapshot(1, 3, 2, b"", b"", 4))
    log.log.release(1, 4)
    _fill(log, 2, 11, 30)
    log.write(Snapshot(2, 30, 1, b"", b"", 31))
    log.log.release(2, 31)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 3)
    log = reopen()
    assert log.images[1][3:7] == (4, 3, [], None)


def test_release_beyond_the_snapshot_is_rejected(reopen):
    log = reopen()
    _fill(log, 1, 1, 5)
    with pytest.raises(ValueError, match="cannot release entries of group 1 below 3: its snapshot is at 0"):
        log.log.release(1, 3)
    with pytest.raises(KeyError):
        log.log.release(2, 1)


def test_continuously_drained_queue_uses_bounded_space(reopen):
    log = reopen()
    for turn in range(1, 300):
        log.append(entry(1, turn, 1, 900))
        if turn % 10 == 0:
            log.append(Snapshot(1, turn, 1, b"", b"state" * 10, turn - 4))
            log.log.release(1, turn - 4)
    log.append(Snapshot(1, 299, 1, b"", b"", 300))
    log.log.release(1, 300)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 2)
    assert log.log.stats().segments <= 2


def test_open_handle_stays_valid_after_its_segment_is_deleted(reopen):
    log = reopen()
    _fill(log, 1, 1, 40)
    catalog = log.log._catalog
    with catalog.lock:
        handle = catalog.open_segments.get(catalog.segments[1])
    log.write(Snapshot(1, 40, 1, b"", b"", 41))
    log.log.release(1, 41)
    log.wait_until(lambda: 1 not in _segment_numbers(log))
    offset, length = handle.index.locate(1, 1)
    assert length == 900
    assert offset > 0
    assert handle.fd > 0


def test_read_spans_more_segments_than_the_open_file_limit(reopen):
    log = reopen(replace(SMALL_SETTINGS, open_segments=2))
    _fill(log, 1, 1, 60)
    assert log.read_entries(1, 1, 60) == [entry(1, index, 1, 900) for index in range(1, 61)]


def test_empty_payloads_survive_a_restart(reopen):
    log = reopen()
    log.write(*[Entry(1, index, 1, 0, b"") for index in range(1, 4)])
    assert reopen().read_entries(1, 1, 3) == [Entry(1, index, 1, 0, b"") for index in range(1, 4)]


def test_entries_after_a_gap_do_not_reappear(reopen):
    """Entries of an incomplete snapshot are discarded at startup and must stay discarded."""
    log = reopen()
    log.write(
        entry(7, 1), *[entry(1, index) for index in (1, 2, 3)], *[entry(1, 20 + step) for step in range(5)]
    )
    log = reopen()
    assert log.images[1].last == 3
    _fill(log, 1, 4, 19, 2)
    _fill(log, 2, 1, 20)
    log.write(Snapshot(1, 19, 2, b"", b"", 20), Snapshot(2, 20, 1, b"", b"", 21))
    log.log.release(1, 20)
    log.log.release(2, 21)
    log.wait_until(lambda: len(_segment_numbers(log)) <= 2)
    log = reopen()
    assert (log.images[1].first, log.images[1].last) == (20, 19)


@pytest.mark.parametrize("count", [3, 2 * MAX_GROUP_LOOKUPS])
def test_search_for_removed_groups_reads_each_index_once(tmp_path, count):
    """Segment n mentions group n, and segment count + n removes it. Only the first segment is to be deleted."""
    segments = {number: Segment(number, tmp_path, 0, 1, None) for number in range(1, 2 * count + 1)}
    candidates = list(segments.values())[count:]
    for segment in candidates:
        segment.removed_groups = {segment.number - count}
    catalog = MagicMock(segments=segments)
    catalog.open_segments.get.side_effect = lambda segment: SimpleNamespace(
        index=SimpleNamespace(groups=lambda: [segment.number], contains_group=segment.number.__eq__)
    )
    retained = _RetainedGroups(catalog, candidates, {1})
    answers = [retained.precede(segment.number, segment.removed_groups) for segment in candidates]
    assert answers == [False] + [True] * (count - 1)
    assert catalog.open_segments.get.call_count == count - 1
    assert not retained.precede(2, {2})
