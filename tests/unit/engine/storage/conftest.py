"""Fixtures for a log in a temporary directory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from brokers.embedded.engine.storage import compact
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.disk import Disk
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.storage.temporary_log import SMALL_SETTINGS, LogHarness


@pytest.fixture(autouse=True)
def _scan_all_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a single scan for sparse segments cover all of them, even on a slow machine."""
    monkeypatch.setattr(compact, "SCAN_TIME_LIMIT_S", WAIT_TIMEOUT_S)


@pytest.fixture
def reopen(tmp_path: Path) -> Iterator[Callable[..., LogHarness]]:
    """Return a function that opens the log in the temporary directory, closing the previous instance."""
    opened: list[LogHarness] = []

    def open_again(settings: LogSettings = SMALL_SETTINGS, disk: Disk | None = None) -> LogHarness:
        for log in opened:
            log.log.close()
        opened.append(LogHarness(tmp_path / "log", settings, disk))
        return opened[-1]

    yield open_again
    for log in opened:
        log.log.close()
