"""A test wrapper around a log in a temporary directory."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry, GroupImage, Record
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.disk import Disk
from brokers.embedded.engine.storage.groups import Fault
from brokers.embedded.engine.storage.log import Log
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION, Position
from tests.timeouts import WAIT_TIMEOUT_S

SMALL_SETTINGS = LogSettings(
    segment_bytes=8192,
    cache_bytes=0,
    batch_bytes=4096,
    sync_mark_delay_s=0.001,
    max_uncopied_records=1,
    disk_full_retry_s=0.01,
)


def entry(group: int, index: int, term: int = 1, size: int = 100) -> Entry:
    """Return an entry whose payload identifies its group, index and term."""
    text = f"{group}/{index}/{term}:".encode()
    return Entry(group, index, term, KIND_DATA, (text * (size // len(text) + 1))[:size])


class NoSyncDisk(Disk):
    """A disk that skips all fsync calls."""

    def sync(self, fd: int, path: Path) -> None:
        pass

    def sync_all(self, fd: int, path: Path) -> None:
        pass

    def sync_folder(self, folder: Path) -> None:
        pass


class LogHarness:
    """A log under test. Waits for sync tokens and records failures."""

    def __init__(
        self,
        folder: Path,
        settings: LogSettings = SMALL_SETTINGS,
        disk: Disk | None = None,
        synced: Position = ZERO_POSITION,
    ) -> None:
        self.folder = folder
        self.failures: list[Exception] = []
        self.synced = 0
        self._token = 0
        self._changed = threading.Condition()
        self.log, images = Log.open(
            folder,
            settings=settings,
            on_synced=self._on_synced,
            on_failure=self._on_failure,
            disk=disk or NoSyncDisk(),
            synced=synced,
        )
        self.images: dict[int, GroupImage] = {image.group: image for image in images}

    def _on_synced(self, token: int) -> None:
        with self._changed:
            self.synced = token
            self._changed.notify_all()

    def _on_failure(self, error: Exception) -> None:
        with self._changed:
            self.failures.append(error)
            self._changed.notify_all()

    def append(self, *records: Record) -> int:
        """Append the records in one call and return its token."""
        self._token += 1
        self.log.append(records, self._token)
        return self._token

    def write(self, *records: Record) -> None:
        """Append in one call and wait until it is durable."""
        token = self.append(*records)
        self.wait_until(lambda: self.synced >= token)

    def write_each(self, records: Sequence[Record]) -> None:
        """Append each record in a separate batch."""
        for record in records:
            self.write(record)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the writer thread makes ``condition`` true."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        with self._changed:
            while not condition():
                self._changed.wait(0.005)
                assert time.monotonic() < deadline, (self.synced, self.failures)

    def read_entries(self, group: int, low: int, high: int) -> list[Entry]:
        return self.log.read(group, low, high, 1 << 40)

    def verify(self) -> list[Fault]:
        """Verify all segments, and return the damaged records."""
        for segment in self.log.segments():
            list(self.log.repairer.verify(segment))
        return self.log.repairer.faults()
