"""One run: the archiver works under faults, and every time that it claims to cover is restored and compared."""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import cast

from brokers.adapters.interfaces.cluster import Cluster
from brokers.archiver import base_snapshots, retention, writer
from brokers.backup_storage.archive import coverage, manifest_writer, scan
from brokers.backup_storage.archive import store as archive_store
from brokers.backup_storage.archive.manifest import create_archive
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore, Fence
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.domain.errors import ClusterError
from brokers.embedded.engine.management import log_source
from tests.recovery import recover_contents
from tests.sim.archive.environment import Executor, FaultyStore, Killed, Source
from tests.sim.archive.workload import QUEUES, Workload
from tests.sim.system import threads
from tests.sim.system.machine import patch_attributes
from tests.sim.system.world import Violation, World

NAME = "archive-local-sim"
KEYS = Keys("simulation", b"signing key", None)
ROUND_INTERVAL_S = 2.0
ROUNDS_TO_NOTICE_DAMAGE = 4

_log = logging.getLogger(__name__)


class Run:
    """Archives the cluster of ``world`` into a store in ``folder``."""

    def __init__(self, world: World, folder: Path) -> None:
        self._world = world
        self._folder = folder
        rng = self._rng = world.rng
        self._workload = Workload(world, folder)
        self._source = Source(world)
        self._root = folder / "store"
        self._settings = writer.ArchiveSettings(rng.choice([5, 30, 3600]), rng.choice([40, 3600]))
        self._write_faults: list[str] = []
        self._is_running = self._is_archiver_up = self._is_mounted = True
        self._rounds: list[tuple[float, float]] = []
        """The start and the end of every attempted round."""
        self._recovery_points: set[float] = set()
        self._known_round = 0
        self._rounds_since_damage: int | None = None
        self.counts: Counter[str] = Counter()
        patch_attributes(base_snapshots, {"ThreadPoolExecutor": Executor})
        patch_attributes(writer, {"ThreadPoolExecutor": Executor})
        patch_attributes(log_source, {"MAX_READ_BYTES": rng.choice([150, 1 << 20])})
        patch_attributes(log_source, {"MAX_FULL_LOG_ENTRIES": rng.choice([100, 4096])})
        patch_attributes(manifest_writer, {"MAX_SEGMENT_ROUNDS": rng.choice([2, 5, 64])})
        patch_attributes(
            coverage, {"MAX_OPEN_GAPS": rng.choice([1, 50]), "MAX_CLOSED_GAPS": rng.choice([3, 200])}
        )
        patch_attributes(archive_store, {"clock": threads})
        patch_attributes(scan, {"MIN_READ_COST_BYTES": 1})
        thresholds: dict[str, float] = {
            "MAX_POLL_BYTES": rng.choice([400, 1 << 20]),
            "MAX_FULL_LOG_ENTRIES": rng.choice([0, 6, 4096]),
        }
        interval_s = rng.choice([5.0, 3600.0])
        # The slices are a few steps long, so that faults and rounds happen during a pass.
        slices = {"TIME_SLICE_S": 5e-5, "URGENT_TIME_SLICE_S": 1e-4}
        patch_attributes(retention, {"PRUNE_INTERVAL_S": interval_s, **slices})
        thresholds["READ_RETRY_S"] = rng.choice([3.0, 30.0])
        patch_attributes(writer, thresholds)

    async def run(self) -> None:
        """Run the faults and all checks. Raise ``Violation`` if a guarantee is violated."""
        world = self._world
        workload = self._workload
        create_archive(ArchiveStore(str(self._root)), KEYS, NAME)
        await workload.start()
        archiver = world.loop.run_in_executor(None, self._run_archiver)
        archiver.add_done_callback(
            lambda done: world.loop.call_exception_handler({"exception": done.exception()})
        )
        end = world.loop.now + world.seconds
        cluster_faults = (
            workload.roll_back,
            workload.roll_back,
            workload.recreate_cluster,
            workload.restart_node,
        )
        faults = (self._stop_archiver, self._fail_writes, self._unmount, self._damage_entry)
        damage = (self._damage_file, self._damage_file, self._replace_with_old_copy) * self._rng.randrange(2)
        await asyncio.gather(
            self._repeat(end, (0.1, 0.5, 2), *[workload.change] * 25, *cluster_faults),
            self._repeat(end, (1, 5, 15), *faults, *damage),
        )
        self._write_faults.clear()
        await asyncio.sleep(ROUND_INTERVAL_S * (ROUNDS_TO_NOTICE_DAMAGE + 1))
        now = time.time()
        await world.until(lambda: max(self._recovery_points, default=0) > now, "the archive has caught up")
        self._is_running = False
        await archiver
        self._check_all_times()

    async def _repeat(
        self, end: float, pauses: tuple[float, ...], *actions: Callable[[], Awaitable[None]]
    ) -> None:
        while self._world.loop.now < end:
            await asyncio.sleep(self._rng.choice(pauses))
            action = self._rng.choice(actions)
            self.counts[action.__name__.strip("_")] += 1
            _log.info("%s", action.__name__)
            await action()

    # -- the archiver ---------------------------------------------------------------------------------

    def _run_archiver(self) -> None:
        """Start one archiver process after another."""
        while self._is_running:
            self.counts["archiver_started"] += 1
            fence = Fence(0, str(self.counts["archiver_started"]))
            store = FaultyStore(str(self._root), self._rng, self._write_faults)
            archiver = writer.Archiver(cast(Cluster, self._source), NAME, "local", KEYS, store, fence)
            try:
                if self._is_archiver_up:
                    archiver.resume(self._known_round)
                while self._is_running and self._is_archiver_up and not store.is_killed:
                    threads.sleep(0.01 if self._write_round(archiver) else ROUND_INTERVAL_S)
            except (Killed, BackupError) as error:
                _log.info("the archiver ends: %r", error)
            store.is_killed = True
            threads.sleep(0.5)

    def _write_round(self, archiver: writer.Archiver) -> bool:
        started_at = time.time() - 0.001
        try:
            status = archiver.write_round(self._settings)
        except ClusterError as error:
            _log.info("the round failed: %s", error)
            return False
        finally:
            self._rounds.append((started_at, time.time()))
        _log.info("%s", status)
        self._known_round = status.round
        if self._rounds_since_damage is not None and not archiver.has_more:
            self._rounds_since_damage += 1
        if status.complete is not None and self._is_mounted:
            self._recovery_points.add(status.complete)
            is_exact = status.complete >= started_at
            if not self._check(status.complete, is_exact=is_exact) and self._is_damage_noticed():
                raise Violation(f"the reported recovery point {status.complete} is not covered")
        return archiver.has_more

    # -- checks ---------------------------------------------------------------------------------------

    def _is_damage_noticed(self) -> bool:
        return self._rounds_since_damage is None or self._rounds_since_damage > ROUNDS_TO_NOTICE_DAMAGE

    def _check(self, at: float, *, is_exact: bool = False) -> bool:
        """Restore the queues that are covered at a time, and compare them. Return whether all are covered."""
        gaps: list[coverage.Gap] = []
        try:
            reader = ArchiveReader(ArchiveStore(str(self._root)), NAME, KEYS)
            gaps = [gap for gap in reader.head.gaps if gap.overlaps(at, at)]
            point = reader.point_at(at)
            restored = recover_contents(reader, at)
            definitions = {row["name"] for row in reader.definitions(point)["queues"]}
        except BackupError as error:
            if self._is_damage_noticed() and not any(gap.reason == "damage" for gap in gaps):
                raise Violation(f"{at} cannot be restored: {error}") from error
            return False
        start = at if is_exact else at - coverage.MAX_STALENESS_S
        end = max([at, *(ended_at for started_at, ended_at in self._rounds if started_at <= at)])
        for queue in QUEUES:
            if not point.gaps_of([("/", queue)]):
                self.counts["restores"] += 1
                self._workload.compare(queue, restored.get(queue), start, end)
                if queue in restored and queue not in definitions:
                    raise Violation(f"the definitions at {at} lack the queue {queue}")
        return not gaps

    def _check_all_times(self) -> None:
        head = ArchiveReader(ArchiveStore(str(self._root)), NAME, KEYS).head
        assert head.earliest is not None
        self.counts["timelines"] = head.timeline
        self.counts["gaps"] = len(head.gaps)
        for second in range(int(head.earliest) + 1, int(head.moment), 2):
            self._check(second)
        # Only damage and the merging of gaps may take away a recovery point. A new timeline does not.
        if self._rounds_since_damage is None and len(head.gaps) + 100 < coverage.MAX_CLOSED_GAPS:
            for at in sorted(self._recovery_points):
                if at >= head.earliest and any(
                    gap.overlaps(at, at) and gap.reason != "damage" for gap in head.gaps
                ):
                    raise Violation(f"the recovery point {at} is no longer covered: {head.gaps}")

    # -- faults ---------------------------------------------------------------------------------------

    async def _stop_archiver(self) -> None:
        self._is_archiver_up = False
        await asyncio.sleep(self._rng.choice([3, 15, 40]))
        self._is_archiver_up = True

    async def _fail_writes(self) -> None:
        self._write_faults += self._rng.choices(
            ["failed", "lost", "torn", "unconfirmed", "killed", "killed"], k=2
        )

    async def _damage_entry(self) -> None:
        """Make the next entry of a queue unreadable, permanently or until it is repaired."""
        for group, replica in list(self._world.nodes["node1"].queues.replicas.items())[:1]:
            self._source.damaged[group] = replica.state.applied + 1
            if self._rng.random() < 0.5:
                await asyncio.sleep(5)
                del self._source.damaged[group]

    async def _unmount(self) -> None:
        volume = self._root.rename(self._folder / "volume")
        self._root.mkdir()
        self._is_mounted = False
        await asyncio.sleep(self._rng.choice([0.1, 3, 8, 20]))
        if written := sorted(path.name for path in self._root.rglob("*")):
            raise Violation(f"the archiver wrote to the empty mount point: {written}")
        volume.replace(self._root)
        self._is_mounted = True

    async def _damage_file(self) -> None:
        """Delete a file, truncate it, flip one of its bits, or replace it with another file."""
        rng = self._rng
        files = sorted(path for path in self._root.rglob("*") if path.is_file())
        path = rng.choice(rng.choice([files, [path for path in files if "bases" not in path.parts]]))
        if path.parent.name == NAME and not (self._known_round and self._is_damage_noticed()):
            return  # without both its identity and its head, an archive must not be continued
        data = path.read_bytes()
        position = rng.randrange(path.stat().st_size or 1)
        flipped = (
            data[:position] + bytes(byte ^ 1 for byte in data[position : position + 1]) + data[position + 1 :]
        )
        content = rng.choice([None, data[:position], flipped, rng.choice(files).read_bytes()])
        _log.info("damaging %s", path)
        self._rounds_since_damage = 0
        if content is None:
            path.unlink()
        else:
            path.write_bytes(content)

    async def _replace_with_old_copy(self) -> None:
        copy = shutil.copytree(self._root, self._folder / "copy")
        await asyncio.sleep(self._rng.choice([1, 5, 20]))
        self._rounds_since_damage = 0
        shutil.rmtree(self._root)
        copy.rename(self._root)
