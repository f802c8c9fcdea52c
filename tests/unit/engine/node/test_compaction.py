"""Periodic log compaction. A failure in one segment does not affect the others."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from brokers.embedded.engine.node.cluster.snapshots import COMPACTION_INTERVAL_S, Compaction
from brokers.embedded.engine.storage import compact
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.storage.temporary_log import LogHarness
from tests.unit.engine.storage.test_compact import write_sparse_segments


@pytest.fixture(autouse=True)
def _scan_all_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a single scan cover all segments, even on a slow machine."""
    monkeypatch.setattr(compact, "SCAN_TIME_LIMIT_S", WAIT_TIMEOUT_S)


def test_sparse_segments_are_compacted_after_the_interval(tmp_path: Path) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        compaction = Compaction(log.log, loop)
        compaction.check(now)
        assert log.log.stats().bytes > before / 2  # The writer can still be deleting unused segments.
        compaction.check(loop.time() + COMPACTION_INTERVAL_S)
        await loop.shutdown_default_executor()

    log = LogHarness(tmp_path / "log")
    write_sparse_segments(log)
    before = log.log.stats().bytes
    asyncio.run(scenario())
    assert log.log.stats().bytes < before / 2


def test_damaged_segment_is_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    log = LogHarness(tmp_path / "log")
    write_sparse_segments(log)
    path = log.folder / "00000001.log"
    data = bytearray(path.read_bytes())
    data[data.index(b"2/1/1:")] ^= 1  # corrupt a live entry
    path.write_bytes(data)
    with asyncio.Runner() as runner:
        Compaction(log.log, runner.get_loop()).run(0.0)
    assert [
        record.getMessage().split(":")[0] for record in caplog.records if record.levelname == "WARNING"
    ] == ["cannot compact log segment 1"]
    assert path.read_bytes() == bytes(data)
    assert log.log.compactor.find_sparse_segments(0.25) == []


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_failed_compaction_backs_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def compact_unless_first(*numbers: int) -> int:
        if numbers[0] > 1:
            return rewrite(*numbers)
        failed_at.append(now)
        raise OSError(code, "injected")

    log = LogHarness(tmp_path / "log")
    write_sparse_segments(log)
    before = log.log.stats().bytes
    rewrite = log.log.compactor.compact
    failed_at: list[int] = []
    monkeypatch.setattr(log.log.compactor, "compact", compact_unless_first)
    with asyncio.Runner() as runner:
        compaction = Compaction(log.log, runner.get_loop())
        for now in range(0, 2000, 10):
            compaction.run(now)
    assert failed_at == [0, 20, 60, 140, 300, 620, 1220, 1820]
    # Only a full disk delays the other segments.
    assert (log.log.stats().bytes >= before) == (code == errno.ENOSPC)
