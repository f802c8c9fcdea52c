"""Tests for the simulated power loss that is applied to a killed process's data directory."""

from __future__ import annotations

import random
import shutil
import threading
from pathlib import Path

import pytest

from brokers.embedded.engine.storage.errors import DamagedRecord
from tests.power_loss import TracingDisk, cut_power
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.storage.model import State, apply, difference, random_call
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness


class GatedTracingDisk(TracingDisk):
    """A tracing disk that blocks before a sync once ``stop`` is set."""

    def __init__(self, trace: Path) -> None:
        super().__init__(trace)
        self.stop = threading.Event()
        self.stopped = threading.Event()
        self.resume = threading.Event()

    def sync(self, fd: int, path: Path) -> None:
        if self.stop.is_set():
            self.stopped.set()
            self.resume.wait()
        super().sync(fd, path)


@pytest.mark.parametrize("seed", range(12))
def test_synced_data_survives_and_unsynced_appends_are_atomic(seed: int, tmp_path: Path):
    rng = random.Random(seed)
    disk = GatedTracingDisk(tmp_path / "trace")
    log = LogHarness(tmp_path / "log", SMALL_SETTINGS, disk)
    states: list[State] = [{}]

    def append() -> int:
        call = random_call(states[-1], rng)
        states.append(apply(states[-1], call))
        return log.append(*call)

    for _ in range(rng.randint(1, 30)):
        token = append()
    log.wait_until(lambda: log.synced == token)
    disk.stop.set()
    for _ in range(4):
        append()
    assert disk.stopped.wait(WAIT_TIMEOUT_S)
    acknowledged = log.synced
    shutil.copytree(tmp_path / "log", tmp_path / "copy")
    shutil.copy(tmp_path / "trace", tmp_path / "copied-trace")
    disk.resume.set()
    log.log.close()
    cut_power(tmp_path / "copy", tmp_path / "copied-trace", rng)
    log = LogHarness(tmp_path / "copy")
    assert log.log.damages == []
    assert None in [difference(log, state) for state in states[acknowledged:]]
    log.log.close()


def test_simulation_detects_a_disk_that_skips_syncs(tmp_path: Path):
    class LyingDisk(TracingDisk):
        def sync(self, fd: int, path: Path) -> None:
            pass

    differences = []
    for seed in range(10):
        rng = random.Random(seed)
        folder = tmp_path / str(seed)
        log = LogHarness(folder, SMALL_SETTINGS, LyingDisk(tmp_path / f"trace{seed}"))
        state: State = {}
        for _ in range(5):
            call = random_call(state, rng)
            state = apply(state, call)
            log.write(*call)
        shutil.copytree(folder, tmp_path / f"copy{seed}")
        shutil.copy(tmp_path / f"trace{seed}", tmp_path / f"copied-trace{seed}")
        log.log.close()
        cut_power(tmp_path / f"copy{seed}", tmp_path / f"copied-trace{seed}", rng)
        log = LogHarness(tmp_path / f"copy{seed}")
        try:
            differences.append(difference(log, state))
        except DamagedRecord as error:  # The copy file shows that the record was reported as synced.
            differences.append(str(error))
        log.log.close()
    assert any(differences)
