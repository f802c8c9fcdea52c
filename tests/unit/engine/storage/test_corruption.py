"""After bit flips, truncation or missing files, durable data is either recovered or reported as lost."""

from __future__ import annotations

import contextlib
import itertools
import random
import shutil
from pathlib import Path

import pytest

from brokers.embedded.engine.core.raft.records import HardState, Record, Removed, Snapshot
from brokers.embedded.engine.storage import copies
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.errors import DamagedRecord
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION
from tests.unit.engine.storage.model import GroupModel, State, apply
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness, entry

_log_cache: dict[bool, tuple[dict[str, bytes], State]] = {}


def _create_log(folder: Path, *, clean: bool) -> State:
    """Create a multi-segment log with three groups and return its model state.

    If ``clean`` is set, the log was closed normally and has all its sidecars.
    """
    if clean not in _log_cache:
        state = _write(folder, clean=clean)
        _log_cache[clean] = {path.name: path.read_bytes() for path in folder.glob("*.*")}, state
    files, state = _log_cache[clean]
    folder.mkdir(exist_ok=True)
    for name, data in files.items():
        (folder / name).write_bytes(data)
    return state


def _write(folder: Path, *, clean: bool) -> State:
    log = LogHarness(folder)
    rng = random.Random(1)
    state: State = {}
    for turn in range(1, 25):
        call: list[Record] = [entry(group, turn, 1 + turn // 10, rng.randint(0, 300)) for group in (1, 2, 3)]
        if turn % 7 == 0:
            call.append(HardState(1 + turn % 3, 1 + turn // 10, turn))
        if turn == 15:
            call.append(Snapshot(2, 12, 2, b"members", b"state", 10))
        log.write(*call)
        state = apply(state, call)
    assert len(list(folder.glob("*.log"))) >= 3
    if clean:
        log.log.close()
    else:
        log.wait_until(lambda: _ends_with_sync_marker(folder))
        shutil.copytree(folder, folder.with_name("copy"))
        log.log.close()
        shutil.rmtree(folder)
        folder.with_name("copy").rename(folder)
    return state


def _expected_hard_state(number: int, group: GroupModel) -> HardState:
    """Return the stored hard state, raised to the term of the last entry."""
    hard = group.hard or HardState(number, 0, 0)
    return hard if hard.term >= group.term else HardState(number, group.term, 0)


def _ends_with_sync_marker(folder: Path) -> bool:
    """Return whether the log ends with an empty batch."""
    path = max(folder.glob("*.log"))
    data = path.read_bytes()
    segment_header = fmt.unpack_segment_header(data, path)
    assert segment_header
    offset = fmt.SEGMENT_HEADER_BYTES
    last = None
    while header := fmt.unpack_header(data, offset, segment_header[1] + offset):
        offset += fmt.HEADER_BYTES + header.length
        last = header
    return last is not None and last.type == fmt.BATCH and last.index == 0


def _check_recovery(folder: Path, state: State) -> str:
    """Open the log, assert that nothing was lost silently, and return how the damage was handled."""
    log = LogHarness(folder)
    outcome = "nothing lost"
    try:
        for number, group in state.items():
            image = log.images.get(number)
            if image is None:
                assert any(damage.group is None for damage in log.log.damages)
                outcome = "known"
                continue
            intact = image.last if image.damaged is None else image.damaged - 1
            if image.damaged is None:
                assert image.last == group.last
                assert image.hard == _expected_hard_state(number, group)
                assert image.snapshot == group.snapshot
            else:
                outcome = "known"
            for index in range(max(image.first, min(group.entries)), intact + 1):
                try:
                    assert log.read_entries(number, index, index) == [group.entries[index]]
                except DamagedRecord:
                    outcome = "found on reading"
            if image.damaged is None:
                assert image.first == min(group.entries)
        return outcome
    finally:
        log.log.close()


def _compact_all(folder: Path) -> None:
    """Compact every segment that can be compacted, first in pairs and then one by one."""
    log = LogHarness(folder)
    try:
        numbers = sorted(int(path.stem) for path in folder.glob("*.log"))
        for segments in (*itertools.pairwise(numbers), *((number,) for number in numbers)):
            with contextlib.suppress(DamagedRecord):
                log.log.compactor.compact(*segments)
    finally:
        log.log.close()


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("seed", range(8))
def test_bit_flip_never_causes_silent_data_loss(tmp_path, clean, seed):
    folder = tmp_path / "log"
    state = _create_log(folder, clean=clean)
    rng = random.Random(seed)
    for path in sorted(folder.glob("*.*")):
        copy = tmp_path / "damaged"
        shutil.copytree(folder, copy)
        data = bytearray((copy / path.name).read_bytes())
        offset = rng.randrange(len(bytes(data).rstrip(b"\0")))
        data[offset] ^= 1 << rng.randrange(8)
        (copy / path.name).write_bytes(data)
        outcome = _check_recovery(copy, state)
        if path.suffix == ".idx":
            assert outcome == "nothing lost"
        if outcome == "found on reading":
            outcome = _check_recovery(copy, state)
        _compact_all(copy)
        assert _check_recovery(copy, state) == outcome, "compaction lost data or forgot about damage"
        shutil.rmtree(copy)


def _locate(folder: Path, type_: int, nth: int) -> tuple[Path, int, fmt.Header]:
    """Return the path, offset and header of the ``nth`` record of a type."""
    for path in sorted(folder.glob("*.log")):
        data = path.read_bytes()
        segment_header = fmt.unpack_segment_header(data, path)
        assert segment_header
        offset = fmt.SEGMENT_HEADER_BYTES
        while header := fmt.unpack_header(data, offset, segment_header[1] + offset):
            if header.type == type_:
                nth -= 1
                if nth < 0:
                    return path, offset, header
            offset += fmt.HEADER_BYTES + header.length
    raise LookupError(type_)


def _corrupt_header_copies(path: Path, offset: int) -> None:
    """Corrupt the header copies of the batch that contains the record at ``offset``."""
    data = path.read_bytes()
    segment_header = fmt.unpack_segment_header(data, path)
    assert segment_header
    while header := fmt.unpack_header(data, offset, segment_header[1] + offset):
        offset += fmt.HEADER_BYTES
        if header.type == fmt.BATCH:
            return _flip_bit(path, offset)
        offset += header.length
    raise LookupError(path)


def _flip_bit(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x10
    path.write_bytes(data)


def _delete_sidecars(folder: Path) -> None:
    for path in folder.glob("*.idx"):
        path.unlink()


def _delete_copies(folder: Path) -> None:
    for path in folder.glob("*.copy"):
        path.unlink()


def _destroy_identity(folder: Path, type_: int, nth: int) -> fmt.Header:
    """Destroy the header of a record and all copies of it, and return the header."""
    path, offset, header = _locate(folder, type_, nth)
    _delete_sidecars(folder)
    _delete_copies(folder)
    _corrupt_header_copies(path, offset)
    _flip_bit(path, offset)
    return header


def _repair_locally(folder: Path) -> None:
    """Verify all segments, and repair them without the help of other replicas."""
    log = LogHarness(folder)
    log.verify()
    log.log.repairer.repair_locally(log.log.repairer.faults())
    log.log.close()


def test_corrupt_payload_loses_only_its_own_entry(tmp_path):
    state = _create_log(tmp_path / "log", clean=False)
    _delete_sidecars(tmp_path / "log")
    path, offset, header = _locate(tmp_path / "log", fmt.ENTRY, 9)
    _flip_bit(path, offset + fmt.HEADER_BYTES)
    log = LogHarness(tmp_path / "log")
    assert {number: image.damaged for number, image in log.images.items()} == dict.fromkeys(state)
    assert log.images[header.group].last == state[header.group].last
    assert [segment.path for segment in log.log.segments(only_suspect=True)] == [path]
    with pytest.raises(DamagedRecord):
        log.read_entries(header.group, header.index, header.index)
    after = log.read_entries(header.group, header.index + 1, header.index + 1)
    assert after == [state[header.group].entries[header.index + 1]]
    log.log.close()


@pytest.mark.parametrize("closed", [True, False])
def test_group_that_lost_its_initial_snapshot_is_damaged_from_index_1(tmp_path, closed):
    folder = tmp_path / "log"
    log = LogHarness(folder)
    log.write(Snapshot(1, 0, 0, b"", b"what it began with", 1))
    log.write(entry(1, 1), entry(1, 2))
    log.log.close()
    _delete_copies(folder)
    if not closed:
        _delete_sidecars(folder)
    path, offset, header = _locate(folder, fmt.SNAPSHOT, 0)
    _flip_bit(path, offset + fmt.HEADER_BYTES + header.length - 1)
    log = LogHarness(folder)
    assert log.images[1].damaged == 1
    assert log.images[1].snapshot is None
    log.log.close()


def test_snapshot_with_missing_retained_entries_is_damage(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(entry(1, 8), entry(1, 10), Snapshot(1, 10, 1, b"", b"", 8), entry(1, 11))
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged == 9
    log.log.close()


def test_a_damaged_header_is_restored_from_its_copy(tmp_path):
    state = _create_log(tmp_path / "log", clean=False)
    _delete_sidecars(tmp_path / "log")
    for nth in (0, 7, 20):
        path, offset, _ = _locate(tmp_path / "log", fmt.ENTRY, nth)
        for byte in (0, 9, 20, fmt.HEADER_BYTES - 1):
            _flip_bit(path, offset + byte)
            _repair_locally(tmp_path / "log")
            assert _check_recovery(tmp_path / "log", state) == "nothing lost"
            _delete_sidecars(tmp_path / "log")


def test_all_groups_are_damaged_when_a_corrupt_record_has_no_known_owner(tmp_path):
    state = _create_log(tmp_path / "log", clean=False)
    _destroy_identity(tmp_path / "log", fmt.ENTRY, 3)
    log = LogHarness(tmp_path / "log")
    assert all(image.damaged is not None for image in log.images.values())
    assert [item.group for item in log.log.damages] == [None]
    log.log.close()
    assert set(state) == set(log.images)


def test_segment_is_lost_only_when_all_copies_of_its_header_are_gone(tmp_path):
    state = _create_log(tmp_path / "log", clean=False)
    _delete_sidecars(tmp_path / "log")
    path = sorted((tmp_path / "log").glob("*.log"))[1]
    _flip_bit(path, 3)
    assert _check_recovery(tmp_path / "log", state) == "nothing lost"
    path.with_suffix(".idx").unlink()
    _flip_bit(path, 515)
    assert _check_recovery(tmp_path / "log", state) == "nothing lost"
    _delete_sidecars(tmp_path / "log")
    _delete_copies(tmp_path / "log")
    _flip_bit(path, 3)
    _flip_bit(path, 515)
    assert _check_recovery(tmp_path / "log", state) == "known"


@pytest.mark.parametrize("also_missing", [(), (".idx",), (".copy",), (".idx", ".copy")])
@pytest.mark.parametrize("size", [None, 0, 3000])
def test_missing_or_truncated_segment_is_reported_as_damage(tmp_path, also_missing, size):
    state = _create_log(tmp_path / "log", clean=True)
    path = sorted((tmp_path / "log").glob("*.log"))[1]
    if size is None:
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:size])
    for suffix in also_missing:
        path.with_suffix(suffix).unlink()
    for _ in range(2):
        outcome = _check_recovery(tmp_path / "log", state)
        assert outcome == "known" or (len(also_missing) < 2 and outcome == "found on reading")


def test_entries_before_a_lost_segment_stay_usable_and_later_ones_do_not(tmp_path):
    """The lost segment has replaced entries of group 2, so its log only appears to be contiguous."""
    for records in (
        [entry(group, index) for group in (1, 2) for index in (1, 2, 3)],
        [entry(2, 3, 2)],
        [entry(2, 4, 2)],
    ):
        log = LogHarness(tmp_path / "log")
        log.write(*records)
        log.log.close()
    for path in (tmp_path / "log").glob("00000002.*"):
        path.unlink()
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged == 4
    assert log.images[2].damaged == 4
    log.log.close()


def test_corruption_in_an_overwritten_entry_is_not_damage(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(*[entry(1, index) for index in range(1, 6)])
    log.write(entry(1, 3, 2), entry(1, 4, 2))
    log.log.close()
    _delete_sidecars(tmp_path / "log")
    path, offset, header = _locate(tmp_path / "log", fmt.ENTRY, 3)
    assert header.index == 4
    _flip_bit(path, offset + fmt.HEADER_BYTES)
    log = LogHarness(tmp_path / "log")
    assert log.images[1][3:7] == (1, 4, [(1, 1), (3, 2)], None)
    log.log.close()


def test_appending_below_the_snapshot_discards_the_snapshot(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(*[entry(1, index) for index in range(1, 11)], Snapshot(1, 8, 1, b"", b"", 5))
    log.log.close()
    _destroy_identity(tmp_path / "log", fmt.ENTRY, 5)
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged == 6
    log.write(entry(1, 1, 3))
    with pytest.raises(LookupError):
        log.log.snapshot(1)
    for _ in range(2):
        log.log.close()
        log = LogHarness(tmp_path / "log")
        assert log.images[1].snapshot is None
        assert log.images[1][3:7] == (1, 1, [(1, 3)], 1)
    log.write(*[entry(1, index, 3) for index in range(2, 9)])
    log.log.mark_repaired(1)
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert log.images[1][3:7] == (1, 8, [(1, 3)], None)
    log.log.close()


def test_damage_is_cleared_by_mark_repaired_and_not_by_overwriting(tmp_path):
    _create_log(tmp_path / "log", clean=False)
    header = _destroy_identity(tmp_path / "log", fmt.ENTRY, 9)
    log = LogHarness(tmp_path / "log")
    log.write(*[entry(header.group, index, 9) for index in range(1, 30)])
    for _ in range(2):
        log.log.close()
        log = LogHarness(tmp_path / "log")
        assert log.images[header.group].damaged == 1
    log.log.mark_repaired(header.group)
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert log.images[header.group].damaged is None
    assert log.images[header.group].last == 29
    log.log.close()


def test_repair_clears_the_damage_and_releases_the_damaged_segment(tmp_path):
    _create_log(tmp_path / "log", clean=True)
    path = sorted((tmp_path / "log").glob("*.log"))[0]
    for suffix in (".log", ".idx", ".copy"):
        path.with_suffix(suffix).unlink()
    log = LogHarness(tmp_path / "log")
    assert {image.damaged is None for image in log.images.values()} == {False}
    log.write(Removed(1))
    for group, first in ((2, 13), (3, 1)):
        log.write(*[entry(group, first + step, 9) for step in range(5)], HardState(group, 9, 0))
        log.log.mark_repaired(group)
    log.log.mark_repaired(1)
    log.write(entry(4, 1))
    log.log.mark_repaired(4)
    log.write(entry(4, 2))
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert {number: image.damaged for number, image in log.images.items()} == {2: None, 3: None, 4: None}
    log.wait_until(lambda: log.log.stats().segments <= 3)
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert not log.log.damages
    assert {number: image.damaged for number, image in log.images.items()} == {2: None, 3: None, 4: None}
    assert log.read_entries(3, 1, 9) == [entry(3, index, 9) for index in range(1, 6)]
    log.log.close()


def test_lost_hard_state_prevents_the_member_from_voting(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(HardState(1, 5, 2), entry(1, 1, 5))
    log.write(entry(1, 2, 5))
    log.wait_until(lambda: _ends_with_sync_marker(tmp_path / "log"))
    log.log.close()
    _destroy_identity(tmp_path / "log", fmt.HARD_STATE, 0)
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged is not None
    assert log.images[1].hard == HardState(1, 5, 0)
    log.log.close()


def test_payload_that_looks_like_a_record_is_not_parsed_as_one(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(entry(1, 1))
    path = max((tmp_path / "log").glob("*.log"))
    _, offset, _ = _locate(tmp_path / "log", fmt.ENTRY, 0)
    forged = path.read_bytes()[offset : offset + 148]
    log.write(entry(1, 2)._replace(payload=forged * 3), entry(1, 3))
    log.write(entry(1, 4))
    log.log.close()
    _delete_sidecars(tmp_path / "log")
    path, offset, _ = _locate(tmp_path / "log", fmt.ENTRY, 1)
    _flip_bit(path, offset)
    _repair_locally(tmp_path / "log")
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged is None
    assert log.read_entries(1, 2, 2)[0].payload == forged * 3
    log.log.close()


def test_damage_detected_on_read_is_remembered_after_a_restart(tmp_path):
    _create_log(tmp_path / "log", clean=True)
    path, offset, header = _locate(tmp_path / "log", fmt.ENTRY, 0)
    _flip_bit(path, offset + fmt.HEADER_BYTES)
    log = LogHarness(tmp_path / "log")
    assert log.images[header.group].damaged is None
    for _ in range(2):
        with pytest.raises(DamagedRecord, match="is damaged"):
            log.read_entries(header.group, header.index, header.index)
        with log.log._catalog.lock:
            log.log._catalog.open_segments.clear()
    log.log.close()
    log = LogHarness(tmp_path / "log")
    assert [segment.path for segment in log.log.segments(only_suspect=True)] == [path]
    log.log.close()


def test_corrupt_snapshot_detected_at_startup_marks_the_group_damaged(tmp_path):
    log = LogHarness(tmp_path / "log", SMALL_SETTINGS)
    log.write(*[entry(1, index) for index in range(1, 6)], Snapshot(1, 5, 1, b"m", b"state", 6))
    log.log.close()
    path, offset, _ = _locate(tmp_path / "log", fmt.SNAPSHOT, 0)
    _flip_bit(path, offset + fmt.HEADER_BYTES + 14)
    _delete_copies(tmp_path / "log")
    log = LogHarness(tmp_path / "log")
    assert log.images[1].damaged == 1
    assert log.images[1].snapshot is None
    log.log.close()


def test_removal_record_is_kept_while_a_damaged_snapshot_pins_an_older_segment(tmp_path):
    log = LogHarness(tmp_path / "log")
    log.write(Snapshot(5, 3, 1, b"m", b"state", 4), entry(6, 1))
    log.write_each([entry(1, index, 1, 900) for index in range(1, 15)])
    log.write(Removed(6))
    log.write_each([entry(1, index, 1, 900) for index in range(15, 40)])
    path = tmp_path / "log" / "00000001.log"
    _flip_bit(path, path.read_bytes().index(b"state"))
    log.write(Snapshot(1, 39, 1, b"", b"", 40))
    log.log.release(1, 40)
    log.wait_until(lambda: log.log.stats().segments <= 4)
    log.log.close()
    _delete_copies(tmp_path / "log")
    log = LogHarness(tmp_path / "log")
    assert sorted(log.images) == [1, 5]
    assert log.images[5].damaged is not None
    log.log.close()


@pytest.mark.parametrize("lost", ["newest segment", "end of the newest", "all", "nothing"])
def test_outdated_log_ends_before_the_last_synced_position(tmp_path: Path, lost: str) -> None:
    folder = tmp_path / "log"
    synced = ZERO_POSITION
    for turn in range(3):
        log = LogHarness(folder)
        assert log.log.initial_end >= synced
        log.write(*(entry(1, index, 1, 1000) for index in range(3 * turn + 1, 3 * turn + 4)))
        log.log.close()
        synced = log.log.synced
    newest = max(folder.glob("*.log"))
    if lost == "newest segment":
        for path in folder.glob(f"{newest.stem}.*"):
            path.unlink()
    elif lost == "end of the newest":
        newest.write_bytes(newest.read_bytes()[:-2000])
        _delete_sidecars(folder)
        _delete_copies(folder)
    elif lost == "all":
        shutil.rmtree(folder)
    log = LogHarness(folder)
    assert (log.log.initial_end < synced) == (lost != "nothing")
    log.log.mark_damaged([1])
    log.log.close()
    assert LogHarness(folder).images[1].damaged is not None


@pytest.mark.parametrize("payload", [b"", b"data"])
def test_a_torn_item_does_not_hide_the_next_copy(tmp_path: Path, payload: bytes) -> None:
    path = tmp_path / "00000001.log"
    salt = 7
    first, second = (
        copies.pack_copy(offset, fmt.pack_header(1, 0, 1, 1, 1, len(payload), 1, 0, salt + offset), payload)
        for offset in (100, 200)
    )
    for size in range(len(first)):
        copies.copy_path(path).write_bytes(fmt.pack_segment_header(1, salt) + first[:size] + second)
        assert copies.read_copies(path, salt)[200].payload == payload
