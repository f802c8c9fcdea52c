"""After power loss, the log has all acknowledged data, and only complete appends in their order.

``STORAGE_SEEDS`` sets the number of random runs (default 20).
"""

from __future__ import annotations

import contextlib
import os
import random
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Thread

import pytest

from brokers.embedded.engine.storage.errors import StorageError
from tests.unit.engine.storage.model import State, after_restart, apply, difference, random_call
from tests.unit.engine.storage.power_loss_disk import PowerCut, PowerDisk
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(int(os.environ.get("STORAGE_SEEDS", "20"))))
def test_power_cuts(seed: int, tmp_path: Path):
    rng = random.Random(seed)
    folder = tmp_path / "log"
    folder.mkdir()
    settings = replace(SMALL_SETTINGS, preallocate=rng.random() < 0.5, segment_bytes=rng.choice((3000, 8192)))
    state: State = {}
    for _ in range(4):
        states, acknowledged = _run_until_cut(folder, settings, rng, state)
        state = _recover_state(folder, settings, states[acknowledged:], seed)


def _is_synced_or_off(log: LogHarness, disk: PowerDisk, token: int) -> bool:
    return log.synced >= token or disk.is_off


def _run_until_cut(folder: Path, settings, rng: random.Random, state: State) -> tuple[list[State], int]:
    """Append until the power fails. Return the state after each call and the number of acknowledged calls."""
    disk = PowerDisk(folder, rng, rng.randint(0, 150))
    states = [state]
    try:
        log = LogHarness(folder, settings, disk)
    except PowerCut:
        disk.write_surviving_files()
        return states, 0
    disk.is_nearly_full = rng.random() < 0.5
    compacting: list[Thread] = []
    try:
        for _ in range(60):
            call = random_call(states[-1], rng)
            try:
                token = log.append(*call)
            except StorageError:
                break
            states.append(apply(states[-1], call))
            if rng.random() < 0.5:
                log.wait_until(partial(_is_synced_or_off, log, disk, token))
            if rng.random() < 0.3:
                _release(log, states[-1])
            if rng.random() < 0.2:
                compacting.append(Thread(target=_compact, args=(log, random.Random(rng.random()))))
                compacting[-1].start()
                if rng.random() < 0.5:
                    compacting[-1].join()
        log.wait_until(lambda: log.synced == len(states) - 1 or disk.is_off)
        disk.is_off = True
        log.log.close()
    finally:
        for thread in compacting:
            thread.join()
        disk.write_surviving_files()
    return states, log.synced


def _release(log: LogHarness, state: State) -> None:
    for number, group in state.items():
        if group.snapshot is not None:
            with contextlib.suppress(StorageError):
                log.log.release(number, group.snapshot.keep_from)


def _compact(log: LogHarness, rng: random.Random) -> None:
    """Compact some segments concurrently with appends and releases."""
    with contextlib.suppress(StorageError, PowerCut):
        numbers = sorted(int(path.stem) for path in log.folder.glob("*.log"))
        first = rng.randrange(len(numbers))
        log.log.compactor.compact(*numbers[first : first + rng.randint(1, 3)])
        for number in log.log.compactor.find_sparse_segments(rng.choice((0.5, 1.0))):
            log.log.compactor.compact(number)


def _recover_state(folder: Path, settings, possible: list[State], seed: int) -> State:
    """Reopen the log and return its state, which must be one of ``possible``."""
    log = LogHarness(folder, settings)
    try:
        assert not log.log.damages, (seed, log.log.damages)
        differences = [difference(log, state) for state in possible]
        assert None in differences, (seed, differences)
        return after_restart(possible[differences.index(None)])
    finally:
        log.log.close()
