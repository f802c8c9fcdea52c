"""Archives of in-memory logs: every point in time is recovered exactly, however the archiver is interrupted."""

from __future__ import annotations

import errno
import gc
import itertools
import os
import random
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.archiver import base_snapshots, retention, writer
from brokers.archiver.writer import Archiver, ArchiveSettings
from brokers.backup_storage import parts
from brokers.backup_storage.archive import chunks, manifest_writer, scan
from brokers.backup_storage.archive.manifest import ArchiveHead, create_archive
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore, NodeDisk
from brokers.backup_storage.errors import BackupError, StoreFailed, StoreFull
from brokers.backup_storage.keys import Keys
from brokers.domain.entries import QueueState
from brokers.domain.errors import ClusterUnavailable
from brokers.embedded.engine.core.queue.deduplication import IN_QUEUE
from brokers.embedded.engine.core.queue.entries import DeduplicationKey
from brokers.system.clock import Clock, override
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.logs import FakeLogs, LoggedContent
from tests.recovery import Contents, recover_contents, run_generator

pytestmark = pytest.mark.slow

ARCHIVE_NAME = "archive-local-test"
HOUR_S = 3600.0
ARCHIVE_SETTINGS = ArchiveSettings(snapshot_interval_s=6 * HOUR_S, retention_s=7 * 24 * HOUR_S)


class RoundClock(Clock):
    """The archiver's clock, which advances ten seconds per round. Tests can also set it back."""

    def __init__(self) -> None:
        self.now = 1_000_000.0

    def time(self) -> float:
        return self.now

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock() -> Iterator[RoundClock]:
    round_clock = RoundClock()
    with override(round_clock):
        yield round_clock


@pytest.fixture
def logs() -> FakeLogs:
    return FakeLogs()


@pytest.fixture
def cluster(logs: FakeLogs, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake_cluster = FakeCluster()
    monkeypatch.setattr(fake_cluster, "logs", lambda: logs)
    monkeypatch.setattr(fake_cluster, "content", lambda: LoggedContent(logs))
    return fake_cluster


@pytest.fixture
def store(tmp_path: Path) -> ArchiveStore:
    return ArchiveStore(str(tmp_path / "store"))


@pytest.fixture
def keys(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Keys:
    """Return the console's keys. A true parameter adds a backup encryption key."""
    if getattr(request, "param", False):
        monkeypatch.setenv("MQ_BACKUP_KEY", "a key that is long enough")
    return Keys.load()


class ArchiverHarness:
    """Runs an archiver and records the queue contents after each round."""

    def __init__(
        self, cluster: FakeCluster, logs: FakeLogs, store: ArchiveStore, keys: Keys, clock: RoundClock
    ) -> None:
        self.logs = logs
        self.store = store
        self.keys = keys
        self.clock = clock
        self._cluster = cluster
        self.settings = ARCHIVE_SETTINGS
        self.expected: dict[float, Contents] = {}
        self.round_number = 0
        create_archive(store, keys, ARCHIVE_NAME)
        self.archiver = self._open()

    def _open(self) -> Archiver:
        archiver = Archiver(self._cluster, ARCHIVE_NAME, "local", self.keys, self.store)
        archiver.resume(self.round_number)
        return archiver

    def round(self) -> ArchiveHead:
        """Run one round and record the current queue contents as expected for its timestamp."""
        self.clock.now += 10
        for pending_base in self.archiver._jobs.values():
            if pending_base.task is not None:
                pending_base.task.result()
        status = self.archiver.write_round(self.settings)
        self.round_number = status.round
        if status.complete == self.clock.now:
            self.expected[self.clock.now] = {q.name: q.contents() for q in self.logs.queues.values()}
        return status

    def restart(self) -> None:
        self.archiver.close()
        self.archiver = self._open()

    def check(self, timestamps: list[float] | None = None) -> None:
        """Recover every recorded point in time (or only ``timestamps``) and compare the contents."""
        archived = ArchiveReader(self.store, ARCHIVE_NAME, self.keys)
        assert self.expected
        for timestamp in timestamps or self.expected:
            assert recover_contents(archived, timestamp) == self.expected[timestamp], timestamp


@pytest.fixture
def harness(
    cluster: FakeCluster, logs: FakeLogs, store: ArchiveStore, keys: Keys, clock: RoundClock
) -> Iterator[ArchiverHarness]:
    instance = ArchiverHarness(cluster, logs, store, keys, clock)
    yield instance
    instance.archiver.close()


def apply_random_change(logs: FakeLogs, rng: random.Random) -> None:
    """Declare or delete a queue, or publish or settle messages, at random."""
    names = list(logs.queues)
    kind = rng.random()
    if not names or (kind < 0.05 and len(names) < 5):
        logs.declare(f"q{logs.topology}")
    elif kind < 0.08:
        logs.delete(rng.choice(names))
    elif kind < 0.6:
        bodies = [rng.randbytes(rng.randrange(40)) for _ in range(rng.randrange(1, 5))]
        logs.queues[rng.choice(names)].publish(*bodies)
    else:
        queue = logs.queues[rng.choice(names)]
        positions = [p for p in queue.bodies if rng.random() < 0.5]
        if positions:
            queue.settle(*positions)


@pytest.mark.parametrize(("seed", "keys"), [(1, False), (2, False), (3, True)], indirect=["keys"])
def test_every_point_in_time_is_recoverable(
    harness: ArchiverHarness, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers new, deleted and leaderless queues, gaps, base snapshots, full segments and archiver restarts."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 7)
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 12)
    harness.settings = replace(ARCHIVE_SETTINGS, snapshot_interval_s=100.0)
    rng = random.Random(seed)
    for _ in range(80):
        for _ in range(rng.randrange(4)):
            apply_random_change(harness.logs, rng)
        if rng.random() < 0.1:
            harness.restart()
        if rng.random() < 0.05 and harness.logs.queues:
            queue = harness.logs.queues[rng.choice(list(harness.logs.queues))]
            queue.first_retained_index = len(queue.entries)
        leaderless = rng.random() < 0.1 and harness.logs.queues
        if leaderless:
            harness.logs.leaderless.add(rng.choice(list(harness.logs.queues)))
        harness.round()
        harness.logs.leaderless.clear()
    harness.round()
    assert len(harness.expected) > 20
    harness.check()


def test_archived_entries_are_released(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("orders")
    queue.publish(b"a")
    harness.round()
    harness.round()
    assert harness.logs.read_up_to == {queue.group: len(queue.entries)}


def test_idle_round_writes_nothing(harness: ArchiverHarness, tmp_path: Path) -> None:
    harness.logs.declare("orders").publish(b"a")
    harness.round()
    before = sorted(p for p in tmp_path.rglob("*") if p.name != "head.json")
    first = harness.round()
    again = harness.round()
    assert again.round == first.round
    assert again.written == first.written
    assert again.complete == harness.clock.now
    assert sorted(p for p in tmp_path.rglob("*") if p.name != "head.json") == before
    harness.check()


def test_leaderless_queue_holds_back_the_recovery_point(harness: ArchiverHarness) -> None:
    orders = harness.logs.declare("orders")
    other = harness.logs.declare("other")
    orders.publish(b"a")
    complete_at = harness.round().complete
    harness.logs.leaderless.add("orders")
    orders.publish(b"b")
    other.publish(b"c")
    status = harness.round()
    assert status.complete == complete_at
    assert status.behind == 1
    late = harness.clock.now
    point = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys).point_at(late)
    assert [gap.queue for gap in point.gaps] == [("/", "orders")]
    assert not point.gaps_of([("/", "other")])
    assert recover_contents(ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys), late) == {
        "orders": [b"a"],
        "other": [b"c"],
    }
    harness.logs.leaderless.clear()
    assert harness.round().behind == 0
    harness.check()


def test_round_uses_first_poll_for_settlements_and_second_for_publishes(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message that a consumer moves during a round is archived in both queues rather than in neither."""
    source = harness.logs.declare("source")
    target = harness.logs.declare("target")
    source.publish(b"moves", b"stays")
    harness.round()
    poll = Archiver._poll

    def poll_with_move(self: Archiver, nodes: Any, archived_logs: Any, max_bytes: int) -> Any:
        if max_bytes:
            target.publish(b"moves")
            source.settle(0)
        return poll(self, nodes, archived_logs, max_bytes)

    with monkeypatch.context() as patch:
        patch.setattr(Archiver, "_poll", poll_with_move)
        harness.round()
    timestamp = harness.clock.now
    archived = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    assert recover_contents(archived, timestamp) == {"source": [b"moves", b"stays"], "target": [b"moves"]}
    harness.round()
    assert recover_contents(ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys), harness.clock.now)[
        "source"
    ] == [b"stays"]


@pytest.mark.parametrize("step", ["chunk", "segment", "head"])
def test_archiver_resumes_after_being_killed(
    harness: ArchiverHarness, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The archiver is killed after the chunk, after the segment, or while closing a segment."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 4)
    queue = harness.logs.declare("orders")
    for number in range(12):
        queue.publish(b"%d" % number)
        if number % 3 == 2:
            _kill_at_write(
                harness, {"chunk": "segments/", "segment": "head.json", "head": "segments/"}[step], step
            )
            harness.restart()
            queue.publish(b"after")
        harness.round()
    harness.check()


def _kill_at_write(writing: ArchiverHarness, path: str, step: str) -> None:
    store = writing.store
    write = store.write
    writes = 0

    def failing_write(name: str, file: str, data: bytes) -> None:
        nonlocal writes
        if file.startswith(path):
            writes += 1
            if writes == (2 if step == "head" else 1):
                raise BackupError("killed")
        write(name, file, data)

    store.write = failing_write  # type: ignore[method-assign]  # until the end of this function
    try:
        writing.clock.now += 10
        writing.archiver.write_round(writing.settings)
    except BackupError:
        pass
    finally:
        store.write = write  # type: ignore[method-assign]  # as it was


def test_archiver_resumes_after_a_partial_file_write(harness: ArchiverHarness, tmp_path: Path) -> None:
    harness.logs.declare("orders").publish(b"a")
    number = harness.round().round + 1
    (tmp_path / "store" / ARCHIVE_NAME / "chunks" / f"{number:010}.mqa.part").write_bytes(b"half")
    harness.restart()
    harness.logs.queues["orders"].publish(b"b")
    harness.round()
    harness.check()


def test_lost_rounds_become_a_gap(harness: ArchiverHarness, tmp_path: Path) -> None:
    queue = harness.logs.declare("orders")
    queue.publish(b"a")
    harness.round()
    saved_files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    queue.publish(b"b")
    harness.round()
    for path, data in saved_files.items():
        path.write_bytes(data)
    lost_at = harness.clock.now
    harness.restart()
    assert [gap.reason for gap in harness.round().gaps if gap.overlaps(lost_at, lost_at)] == [
        "damage",
        "outage",
    ]
    harness.check([harness.clock.now])


def test_retention_keeps_the_last_data_of_a_lost_cluster(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 2)
    monkeypatch.setattr(retention, "PRUNE_INTERVAL_S", 0.0)
    harness.settings = ArchiveSettings(snapshot_interval_s=60.0, retention_s=10.0)
    harness.logs.declare("orders").publish(b"a")
    harness.round()
    harness.logs.cluster = "another"
    harness.logs.boot = "second"
    for _ in range(8):
        harness.round()
    harness.check()
    assert "earlier cluster ID" in harness.archiver.problem


def test_another_cluster_starts_a_new_timeline(harness: ArchiverHarness) -> None:
    harness.logs.declare("orders").publish(b"a")
    harness.round()
    harness.logs.cluster = "another"
    harness.logs.boot = "second"
    assert harness.round().timeline == 2
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    assert [reader.point_at(at).cluster_id for at in harness.expected] == ["cafe", "another"]
    harness.check()


@pytest.mark.parametrize("is_archiver_restarted", [False, True])
@pytest.mark.parametrize("name", ["orders", "other"])
@pytest.mark.parametrize("count", [1, 2, 5], ids=["shorter", "equal", "longer"])
def test_rollback_starts_a_new_timeline(
    harness: ArchiverHarness, count: int, name: str, is_archiver_restarted: bool
) -> None:
    """Both histories have the same group ID and term, and the same last entry if they are equally long."""

    def fill(name: str, prefix: bytes, count: int) -> None:
        queue = harness.logs.declare(name)
        for number in range(count):
            queue.publish(prefix + b"%d" % number)
        queue.settle(0)

    fill("orders", b"old", 2)
    harness.round()
    harness.logs.queues = {}
    harness.logs.topology = 1
    harness.logs.boot = "second"
    fill(name, b"newer", count)
    if is_archiver_restarted:
        harness.restart()
    harness.round()
    status = harness.round()
    assert status.timeline == 2
    assert status.complete == harness.clock.now
    harness.check()


def test_queue_that_is_replaced_has_a_gap_however_short(harness: ArchiverHarness) -> None:
    harness.logs.declare("orders").publish(b"old")
    harness.round()
    harness.logs.declare("orders").publish(b"new")
    harness.logs.leaderless.add("orders")
    harness.clock.now -= 9
    harness.round()
    harness.logs.leaderless.clear()
    harness.clock.now -= 9
    assert [(gap.reason, gap.queue) for gap in harness.round().gaps] == [("restart", ("/", "orders"))]


def test_unreadable_entry_is_a_gap_until_a_new_base_snapshot(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("orders")
    complete_at = harness.round().complete
    queue.publish(b"a")
    queue.damaged_index = len(queue.entries)
    statuses = [harness.round() for _ in range(7)]
    assert statuses[0].complete == complete_at
    assert statuses[-1].complete == harness.clock.now
    assert [(gap.start, gap.reason, gap.queue) for gap in statuses[-1].gaps] == [
        (complete_at, "restart", ("/", "orders"))
    ]
    harness.check()


def test_empty_mount_point_is_not_written_to(harness: ArchiverHarness, tmp_path: Path) -> None:
    queue = harness.logs.declare("orders")
    harness.round()
    volume = (tmp_path / "store").rename(tmp_path / "volume")
    (tmp_path / "store").mkdir()
    queue.publish(b"a")
    for _ in range(2):
        with pytest.raises(BackupError, match="mount the store"):
            harness.round()
    assert not list((tmp_path / "store").iterdir())
    volume.replace(tmp_path / "store")
    assert [gap.reason for gap in harness.round().gaps] == ["outage"]
    harness.check()


@pytest.mark.parametrize("fault", ["deleted", "flipped"])
@pytest.mark.parametrize(
    "pattern", ["identity", "head.json", "segments/*", "carry/*", "chunks/*", "definitions/*", "bases/*/*"]
)
def test_damaged_files_are_noticed_and_healed(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str, fault: str
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 0)
    queue = harness.logs.declare("orders")
    for number in range(7):
        queue.publish(b"%d" % number)
        harness.round()
    (_flip_bit if fault == "flipped" else Path.unlink)(min((tmp_path / "store" / ARCHIVE_NAME).glob(pattern)))
    with suppress(BackupError):  # a damaged head fails one round
        harness.round()
    status = [harness.round() for _ in range(4)][-1]
    assert status.complete == harness.clock.now
    assert any(gap.reason == "damage" for gap in status.gaps) == (pattern != "identity")
    harness.check([at for at in harness.expected if not any(gap.overlaps(at, at) for gap in status.gaps)])


def _flip_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(bytes(data))


@pytest.mark.parametrize("keys", [False, True], ids=["plain", "encrypted"], indirect=True)
def test_corruption_of_any_file_is_detected(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A flipped bit or a missing file causes an error, and never wrong contents."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 0)
    queue = harness.logs.declare("orders")
    for number in range(7):
        queue.publish(b"%d" % number)
        harness.round()
    timestamp = max(harness.expected)
    expected = harness.expected[timestamp]
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {path.parent.name for path in files} >= {"segments", "chunks", "carry", "definitions"}
    detected = 0
    for path in files:
        original = path.read_bytes()
        for corrupt in (_flip_bit, Path.unlink):
            corrupt(path)
            try:
                archived = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
                recovered = recover_contents(archived, timestamp)
                archived.definitions(archived.point_at(timestamp))
            except BackupError:
                detected += 1
            else:
                assert recovered == expected, path
            path.write_bytes(original)
    assert detected >= 10


def test_substituted_segment_is_detected(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 2)
    queue = harness.logs.declare("orders")
    for number in range(9):
        queue.publish(b"%d" % number)
        harness.round()
    first, second = (tmp_path / "store" / ARCHIVE_NAME / "segments" / f"{n:08}.json.zst" for n in (1, 2))
    second.write_bytes(first.read_bytes())
    with pytest.raises(BackupError, match="expected segment 2 .* contains segment 1"):
        recover_contents(ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys), max(harness.expected))


def test_base_snapshot_is_not_taken_from_a_lagging_replica(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries it lacks may be in a closed segment, which recovery would not read."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 2)
    harness.settings = ArchiveSettings(snapshot_interval_s=30.0, retention_s=ARCHIVE_SETTINGS.retention_s)
    busy = harness.logs.declare("busy")
    for number in range(8):
        busy.publish(b"%d" % number)
        harness.logs.lagging_nodes.setdefault("node1", len(busy.entries))
        harness.round()
    harness.check()


def test_retention_prunes_old_rounds_and_keeps_the_last_base(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    monkeypatch.setattr(retention, "PRUNE_INTERVAL_S", 30.0)
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 0)
    harness.settings = ArchiveSettings(snapshot_interval_s=60.0, retention_s=300.0)
    busy = harness.logs.declare("busy")
    idle = harness.logs.declare("idle")
    idle.publish(b"for ever")
    sizes = []
    for number in range(100):
        busy.publish(b"%d" % number)
        if number >= 3:
            busy.settle(number - 3)
        harness.round()
        sizes.append(sum(1 for path in tmp_path.rglob("*") if path.is_file()))
    head = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys).head
    assert head.earliest is not None
    assert harness.clock.now - 450 <= head.earliest <= harness.clock.now - 300
    assert max(sizes[50:]) <= max(sizes[:50]) + 20  # the archive size is bounded
    harness.check([timestamp for timestamp in harness.expected if timestamp >= head.earliest])
    with pytest.raises(BackupError, match="covers .* but .* was requested"):
        recover_contents(ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys), head.earliest - 1)
    harness.restart()
    harness.round()
    head = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys).head
    assert head.earliest is not None
    harness.check([timestamp for timestamp in harness.expected if timestamp >= head.earliest])


def test_a_forward_jump_of_the_clock_prunes_nothing(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    monkeypatch.setattr(retention, "PRUNE_INTERVAL_S", 0.0)
    harness.settings = ArchiveSettings(snapshot_interval_s=60.0, retention_s=150.0)
    queue = harness.logs.declare("orders")

    def archive(rounds: int) -> float | None:
        for _ in range(rounds):
            queue.publish(b"a")
            status = harness.round()
        return status.earliest

    earliest = archive(10)
    harness.clock.now += 365 * 24 * HOUR_S
    jumped_to = harness.clock.now
    harness.restart()
    assert archive(3) == earliest
    harness.check()
    assert (archive(20) or 0.0) > jumped_to


def test_archiver_recovers_from_cluster_outage(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("orders")
    queue.publish(b"a")
    harness.round()
    harness.logs.error = ClusterUnavailable("no node answers")
    with pytest.raises(ClusterUnavailable):
        harness.round()
    harness.logs.error = None
    queue.publish(b"b")
    harness.round()
    harness.check()


def test_round_size_is_limited(harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MAX_POLL_BYTES", 200)
    queue = harness.logs.declare("orders")
    for number in range(20):
        queue.publish(b"%d" % number)
    status = harness.round()
    assert harness.archiver.has_more
    assert status.complete is None
    for _ in range(30):
        status = harness.round()
    assert not harness.archiver.has_more
    harness.check()


def test_small_chunks_are_merged(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 5)
    queue = harness.logs.declare("orders")
    for number in range(15):
        queue.publish(b"%d" % number)
        harness.round()
    names = sorted(path.name for path in (tmp_path / "store" / ARCHIVE_NAME / "chunks").iterdir())
    assert names == ["0000000001-0000000005.mqa", "0000000006-0000000010.mqa", "0000000011-0000000015.mqa"]
    assert chunks.chunk_path(1, 5).endswith(names[0])
    harness.check()


def test_chunks_that_are_merged_during_the_scan_are_not_logged_as_missing(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 10)
    monkeypatch.setattr(scan, "VERIFIED_BYTES_PER_S", scan.MIN_READ_COST_BYTES // 8)
    caplog.set_level("INFO", scan.logger.name)
    queue = harness.logs.declare("orders")
    for number in range(40):
        queue.publish(b"%d" % number)
        harness.round()
    assert "is missing" not in caplog.text


def test_a_chunk_that_is_lost_before_its_merge_becomes_a_gap(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    queue = harness.logs.declare("orders")
    with monkeypatch.context() as patch:
        patch.setattr(scan.IntegrityScan, "check", lambda _scan: None)  # It is busy with older files.
        for body in (b"1", b"2"):
            queue.publish(body)
            harness.round()
        (tmp_path / "store" / ARCHIVE_NAME / chunks.chunk_path(2)).unlink()
        queue.publish(b"3")
        assert harness.round().segment == 2
    for _ in range(4):
        head = harness.round()
    assert "damage" in {gap.reason for gap in head.gaps}
    harness.check([harness.clock.now])


def test_base_started_during_pruning_is_kept(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each round runs one step of pruning, so snapshots start and finish between any two of its steps."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    for name in ("PRUNE_INTERVAL_S", "TIME_SLICE_S", "URGENT_TIME_SLICE_S"):
        monkeypatch.setattr(retention, name, 0.0)
    monkeypatch.setattr(scan.IntegrityScan, "check", lambda _scan: None)
    harness.settings = ArchiveSettings(snapshot_interval_s=60.0, retention_s=HOUR_S)
    walk = harness.store.walk
    # Short listings let several passes finish.
    monkeypatch.setattr(
        harness.store,
        "walk",
        lambda name, folder: iter([*walk(name, folder)][-8:] if folder == "bases" else []),
    )
    queue = harness.logs.declare("orders")
    for number in range(60):
        queue.publish(b"%d" % number)
        harness.round()
    assert harness.archiver._pruner._last_read[0] > 10
    harness.check()


def test_base_snapshot_that_finishes_in_its_first_round_is_used(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 0)
    snapshots = harness.archiver._snapshot_writer
    start = snapshots.start

    def start_and_wait(*arguments: Any) -> base_snapshots.BaseSnapshotJob:
        job = start(*arguments)
        assert job.task is not None
        job.task.result()
        return job

    monkeypatch.setattr(snapshots, "start", start_and_wait)
    harness.logs.declare("orders").publish(b"first")
    harness.round()
    assert harness.round().complete == harness.clock.now
    harness.check()


@pytest.mark.parametrize("listed_count", [0, 1])
def test_incomplete_listing_does_not_discard_rounds(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, listed_count: int
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 2)
    queue = harness.logs.declare("orders")
    for number in range(5):
        queue.publish(b"%d" % number)
        harness.round()
    list_folder = harness.store.list_folder

    def list_incompletely(name: str, folder: str) -> list[str]:
        return list_folder(name, folder)[: listed_count if folder == "segments" else None]

    monkeypatch.setattr(harness.store, "list_folder", list_incompletely)
    harness.restart()
    assert not harness.round().gaps
    harness.check()


@pytest.mark.parametrize("segment_rounds", [1, 64])
@pytest.mark.parametrize("lagging_rounds", [2, 8])
def test_message_that_moves_to_a_lagging_queue_is_restored_or_in_a_gap(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, lagging_rounds: int, segment_rounds: int
) -> None:
    """Two queues lag in turn, each for one round of two seconds."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", segment_rounds)
    source, target, _ = (harness.logs.declare(name) for name in ("source", "target", "other"))
    source.publish(b"moves")
    harness.round()
    target.publish(b"moves")
    source.settle(0)
    moved_at = harness.clock.now + 2
    for lagging in [{"target"}, {"other"}] * (lagging_rounds // 2) + [set()]:
        harness.logs.leaderless = lagging
        harness.clock.now -= 8
        harness.round()
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    if lagging_rounds == 2:
        assert not reader.head.gaps
        assert recover_contents(reader, moved_at + 2) == recover_contents(reader, moved_at)
        assert recover_contents(reader, moved_at)["source"] == [b"moves"]
    else:
        assert reader.point_at(moved_at).gaps_of([("/", "target")])


def test_recovery_continues_after_its_chunks_are_merged(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 4)
    queue = harness.logs.declare("orders")
    for number in range(3):
        queue.publish(b"%d" % number)
        harness.round()
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    point = reader.point_at(harness.clock.now)
    frames = run_generator(reader.locate_frames(point, point.queues))
    queue.publish(b"later")
    harness.round()
    recovered = run_generator(reader.recover_queue(point.queues[0], frames[queue.group]))
    assert [block.data[-1:] for block in recovered.blocks()] == [b"0", b"1", b"2"]


def test_base_snapshot_with_another_history_is_not_used(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.settings = replace(ARCHIVE_SETTINGS, snapshot_interval_s=30.0)
    queue = harness.logs.declare("orders")
    open_snapshot = harness.logs.open_snapshot

    def open_divergent_replica(node: str, group: int, index: int) -> Any:
        identity, dump = open_snapshot(node, group, index)
        state = QueueState.load(dump)
        state.checksum ^= 1
        return identity, state.dump()

    monkeypatch.setattr(harness.logs, "open_snapshot", open_divergent_replica)
    for number in range(8):
        queue.publish(b"%d" % number)
        assert harness.round().complete == harness.clock.now
    harness.check()
    harness.archiver._snapshot_writer._pool.submit(int).result()
    assert len(harness.store.list_folder(ARCHIVE_NAME, "bases")) <= len(harness.archiver._jobs)


def test_times_that_the_clock_repeats_are_a_gap(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("orders")
    for _ in range(10):
        harness.round()
    harness.clock.now -= 70
    queue.publish(b"a")
    status = [harness.round() for _ in range(3)][-1]
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    assert [gap.reason for gap in reader.point_at(harness.clock.now).gaps] == ["clock"]
    assert status.complete is not None
    assert recover_contents(reader, status.complete) == {"orders": [b"a"]}


def test_the_archiver_forgets_the_failures_of_deleted_queues(harness: ArchiverHarness) -> None:
    archiver = harness.archiver
    logs = harness.logs
    released = logs.declare("released")
    damaged = logs.declare("damaged")
    harness.round()
    for queue in (released, damaged):
        queue.publish(b"unreadable")
    released.first_retained_index = len(released.entries) + 1
    damaged.damaged_index = len(damaged.entries)
    harness.round()
    archiver._retry_at[released.group] = harness.clock.now + HOUR_S
    assert archiver._needs_snapshot
    assert archiver._unreadable_since
    logs.delete("released")
    logs.delete("damaged")
    harness.round()
    assert archiver._needs_snapshot == set()
    assert archiver._unreadable_since == {}
    assert archiver._retry_at == {}


def test_unchanged_definitions_are_stored_once(harness: ArchiverHarness) -> None:
    for _ in range(3):
        harness.logs.topology += 1
        harness.round()
    assert len(harness.store.list_folder(ARCHIVE_NAME, "definitions")) == 1
    harness.logs.declare("orders")
    harness.round()
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    assert reader.definitions(reader.point_at(harness.clock.now))["queues"] == [{"name": "orders"}]


def test_a_clock_that_is_set_back_does_not_repeat_base_snapshots(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("orders")
    for hours in (0, 8, 0, 8):  # The first jump causes a snapshot, which is stale after the second.
        harness.clock.now += hours * HOUR_S
        harness.round()
    harness.clock.now -= 8 * HOUR_S
    for _ in range(10):
        queue.publish(b"a")
        harness.round()
    assert len(harness.store.list_folder(ARCHIVE_NAME, "bases")) == 2


@pytest.mark.parametrize("has_changed_before", [False, True])
@pytest.mark.parametrize("step", range(8))
def test_message_that_moves_to_a_new_queue_during_a_round_is_restored(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, step: int, has_changed_before: bool
) -> None:
    """The queue is declared before the poll with the number ``step``. Nodes answer one after another."""
    logs = harness.logs
    steps = itertools.count()
    source = logs.declare("source")
    poll = logs.poll
    source.publish(b"moves")
    harness.round()
    if has_changed_before:
        logs.topology += 1

    def move_and_poll(*arguments: Any) -> Any:
        if next(steps) == step:
            logs.declare("target").publish(b"moves")
            source.settle(0)
        return poll(*arguments)

    monkeypatch.setattr(writer, "ThreadPoolExecutor", lambda _workers: ThreadPoolExecutor(1))
    monkeypatch.setattr(logs, "poll", move_and_poll)
    assert harness.round().complete == harness.clock.now
    reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
    assert [b"moves"] in recover_contents(reader, harness.clock.now).values()


def test_a_queue_that_elects_its_first_leader_during_a_round_does_not_lag(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = harness.logs
    read_topology = harness.logs.topology_snapshot
    harness.round()
    logs.declare("new")
    logs.leaderless.add("new")

    def elect_and_read(*arguments: Any) -> Any:
        logs.leaderless.clear()
        return read_topology(*arguments)

    monkeypatch.setattr(logs, "topology_snapshot", elect_and_read)
    assert harness.round().complete == harness.clock.now


def test_constant_declarations_do_not_hold_back_the_recovery_point(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = harness.logs
    poll = harness.logs.poll
    queue = logs.declare("orders")

    def poll_and_declare(*arguments: Any) -> Any:
        result = poll(*arguments)
        logs.declare(f"q{logs.topology}")
        return result

    monkeypatch.setattr(writer, "ThreadPoolExecutor", lambda _workers: ThreadPoolExecutor(1))
    monkeypatch.setattr(logs, "poll", poll_and_declare)
    for position in range(3):
        queue.publish(b"settled")
        queue.settle(position)
        assert harness.round().complete == harness.clock.now
        reader = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys)
        assert recover_contents(reader, harness.clock.now)["orders"] == []


def fill_archive(harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, rounds: int) -> None:
    """Write a segment for each round, and some base snapshots. Turn off the integrity scan."""
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 1)
    monkeypatch.setattr(scan.IntegrityScan, "check", lambda _scan: None)
    harness.settings = ArchiveSettings(snapshot_interval_s=50.0, retention_s=HOUR_S)
    queue = harness.logs.declare("orders")
    for number in range(rounds):
        queue.publish(b"%d" % number)
        harness.round()


def check_retained_times(harness: ArchiverHarness) -> None:
    earliest = ArchiveReader(harness.store, ARCHIVE_NAME, harness.keys).head.earliest or 0.0
    harness.check([at for at in harness.expected if at >= earliest])


def test_pruning_runs_in_time_slices_and_reads_closed_segments_once(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_archive(harness, monkeypatch, 40)
    requests: list[object] = []

    def slow(function: Any) -> Any:
        def call(*arguments: Any) -> Any:
            requests.append(arguments[-1])
            harness.clock.now += 0.1
            return function(*arguments)

        return call

    def run_pass() -> list[object]:
        requests.clear()
        for _ in range(100):
            before = len(requests)
            harness.archiver.write_round(harness.settings)
            assert len(requests) - before <= 5
        return requests

    harness.restart()
    monkeypatch.setattr(retention, "load_segment", slow(manifest_writer.load_segment))
    monkeypatch.setattr(harness.store, "remove", slow(harness.store.remove))
    harness.settings = ArchiveSettings(snapshot_interval_s=HOUR_S, retention_s=300.0)
    assert len(run_pass()) > 40
    assert "segments/00000001.json.zst" not in harness.store.list_folder(ARCHIVE_NAME, "segments")
    harness.clock.now += HOUR_S
    assert 0 < sum(isinstance(request, int) for request in run_pass()) <= 12
    check_retained_times(harness)


def test_pruning_can_be_interrupted_at_every_step(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fill_archive(harness, monkeypatch, 16)
    harness.round()
    folder = tmp_path / "store" / ARCHIVE_NAME
    (folder / "chunks" / "0000000001-0000000099.mqa.part").write_bytes(b"half")
    (folder / "bases" / "9-9-00000000").mkdir()
    harness.settings = ArchiveSettings(snapshot_interval_s=HOUR_S, retention_s=30.0)
    remove = harness.store.remove
    deleted = []

    def remove_and_fail(name: str, files: list[str]) -> None:
        remove(name, files)
        if files and files not in deleted:
            deleted.append(files)
            raise SystemExit("killed")

    monkeypatch.setattr(harness.store, "remove", remove_and_fail)
    for _ in range(100):
        harness.restart()
        with suppress(SystemExit):
            harness.archiver.write_round(harness.settings)
            break
        check_retained_times(harness)
    check_retained_times(harness)
    assert len(deleted) > 20
    assert not list(folder.rglob("*.part"))
    assert len(harness.store.list_folder(ARCHIVE_NAME, "bases")) <= 2


def test_the_integrity_scan_lists_the_store_in_time_slices(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def walk_slowly(_name: str, folder: str = "") -> Iterator[tuple[str, int]]:
        for number in range(0 if folder else 100):
            harness.clock.now += 0.1
            yield chunks.chunk_path(number), 1

    monkeypatch.setattr(harness.store, "walk", walk_slowly)
    started_at = harness.clock.now
    harness.archiver.write_round(harness.settings)
    assert 0 < harness.clock.now - started_at < 1


def count_definitions_paths(archiver: Archiver) -> int:
    """Count the paths of definitions files that ``archiver`` retains in memory."""
    seen: dict[int, object] = {}
    pending: list[object] = [archiver]
    while pending:
        item = pending.pop()
        if id(item) not in seen and not callable(item):  # Classes and functions refer to whole modules.
            seen[id(item)] = item
            pending += [*item, *item.values()] if isinstance(item, dict) else gc.get_referents(item)
    return sum(isinstance(item, str) and item.startswith("definitions/0") for item in seen.values())


def test_the_archiver_does_not_retain_the_path_of_every_file(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    counts = []
    for number in range(30):
        harness.logs.declare(f"q{number}")
        harness.round()
        harness.logs.delete(f"q{number}")
        counts.append(count_definitions_paths(harness.archiver))
    assert len(harness.store.list_folder(ARCHIVE_NAME, "definitions")) == 30
    assert 0 < max(counts[15:]) <= max(counts[:15])


@pytest.mark.parametrize("fault", ["deleted", "truncated"])
def test_the_listing_reveals_damage_in_a_segment_that_it_has_compared_before(
    harness: ArchiverHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 3)
    monkeypatch.setattr(scan.IntegrityScan, "_verify_checksums", lambda _scan: itertools.repeat(1 << 30))
    harness.restart()
    for number in range(10):
        harness.logs.declare(f"q{number}")
        assert not harness.round().gaps
    path = tmp_path / "store" / ARCHIVE_NAME / f"definitions/{5:010}.json.zst"
    if fault == "deleted":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:-1])
    assert {gap.reason for gap in harness.round().gaps} == {"damage"}


def limit_disk(monkeypatch: pytest.MonkeyPatch, folder: Path, total: int) -> None:
    """Simulate a disk of ``total`` bytes that has only the files in ``folder``."""

    def disk_usage(_path: object) -> SimpleNamespace:
        used = sum(size for _file, size in ArchiveStore(str(folder / "store")).walk(ARCHIVE_NAME))
        return SimpleNamespace(total=total, free=total - used)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)


def test_a_full_disk_recovers_when_the_retention_is_shortened(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(manifest_writer, "MAX_SEGMENT_ROUNDS", 1)
    limit_disk(monkeypatch, tmp_path, 3_000_000)
    harness.store.node_disk = NodeDisk(tmp_path, 500_000)
    harness.settings = ArchiveSettings(snapshot_interval_s=30.0, retention_s=HOUR_S)
    queue = harness.logs.declare("orders")
    rng = random.Random(1)
    with suppress(StoreFull):
        for position in range(40):
            queue.publish(rng.randbytes(100_000))
            queue.settle(position)
            harness.round()
    harness.restart()
    with pytest.raises(StoreFull, match="almost full"):
        harness.round()
    assert shutil.disk_usage(tmp_path).free > 625_000
    harness.check()
    harness.settings = replace(harness.settings, retention_s=30.0)
    assert harness.round().complete == harness.clock.now
    check_retained_times(harness)


def test_another_disk_of_the_same_size_needs_no_reserve_for_the_nodes(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.store.node_disk = NodeDisk(home := Path("/nodes"), 48 << 30)

    def disk_usage(path: object) -> SimpleNamespace:
        return SimpleNamespace(total=100 << 30, free=(90 if path == home else 55) << 30)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    harness.logs.declare("orders").publish(b"1")
    assert harness.round().complete == harness.clock.now


def test_a_pruning_error_is_reported_and_fails_no_round(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_archive(harness, monkeypatch, 12)
    with monkeypatch.context() as patch:
        patch.setattr(harness.store, "remove", Mock(side_effect=StoreFailed("permission denied")))
        harness.settings = replace(harness.settings, retention_s=20.0)
        assert harness.round().complete == harness.clock.now
    assert harness.archiver.problem == "cannot prune the archive: permission denied"
    harness.settings = replace(harness.settings, retention_s=10.0)
    harness.round()
    assert not harness.archiver.problem
    check_retained_times(harness)


def test_a_base_snapshot_that_does_not_fit_is_deleted_and_reported(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(parts, "TARGET_PART_BYTES", 1)
    limit_disk(monkeypatch, tmp_path, 2_200_000)
    harness.settings = replace(ARCHIVE_SETTINGS, snapshot_interval_s=10.0)
    queue = harness.logs.declare("orders")
    rng = random.Random(1)
    for _ in range(10):
        queue.publish(rng.randbytes(100_000))
    for _ in range(4):
        assert harness.round().complete == harness.clock.now
    assert "almost full" in harness.archiver.problem
    assert not harness.store.list_folder(ARCHIVE_NAME, "bases")
    queue.settle(*range(10))
    for _ in range(8):
        harness.round()
    assert not harness.archiver.problem
    harness.check()


def test_a_store_without_free_space_opens_and_gets_no_partial_file(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    harness.round()
    harness.logs.declare("orders").publish(b"a")
    monkeypatch.setattr(os, "fsync", fail)
    harness.restart()
    with pytest.raises(StoreFailed, match="No space left"):
        harness.round()
    assert not list(tmp_path.rglob("*.part"))


def test_a_settlement_after_the_cut_frees_its_deduplication_key(
    harness: ArchiverHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = harness.logs.declare("jobs")
    keys = [DeduplicationKey(0, b"k" * 16, IN_QUEUE, 0, 0)]
    queue.publish(b"first", keys=keys)
    queue.settle(0)
    queue.publish(b"second", keys=keys)
    queue.publish(b"duplicate", keys=keys)
    monkeypatch.setattr(Archiver, "_find_first_ends", lambda *_: {queue.group: 0})
    harness.round()
    harness.expected[harness.clock.now] = {"jobs": [b"first", b"second"]}
    harness.check()


def test_the_dead_letters_of_a_deleted_queue_are_archived(harness: ArchiverHarness) -> None:
    queue = harness.logs.declare("jobs")
    queue.publish(b"dead letter")
    harness.round()
    queue.name = "amq.deleted.1"
    harness.logs.topology += 1
    head = harness.round()
    assert head.timeline == 1
    assert head.complete == harness.clock.now
    harness.check()
