"""The disk scan: verifies every checksum in the log, so that damage is repaired while intact copies exist."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Generator
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.node.cluster.rpc import Api
from brokers.embedded.engine.node.scheduler import sleep_aligned
from brokers.text.json_input import load_json

if TYPE_CHECKING:
    from pathlib import Path

    from brokers.embedded.engine.core.metadata.state_machine import Metadata
    from brokers.embedded.engine.storage.log import Log
    from brokers.embedded.engine.storage.segment import Segment

START_DELAY_S = 600.0
"""Minimum time from the node's start to a periodic scan, so that the replicas can catch up first."""
POLL_INTERVAL_S = 0.5
MAX_BYTES_PER_S = 8 << 20
MAX_CPU_FRACTION = 0.01
SUSPECT_CPU_FRACTION = 0.25
"""The CPU limit for scanning a segment with known damage. It is higher, because more damage is likely."""

_log = logging.getLogger(__name__)


class DiskScan(Api):
    """Scans the log periodically and on request. The file at ``path`` lets a scan continue after a restart."""

    def __init__(self, metadata: Metadata, log: Log, path: Path, interval_s: int) -> None:
        super().__init__(metadata)
        self._storage = log
        self._path = path
        self._interval_s = interval_s
        self._earliest_start = time.monotonic() + min(START_DELAY_S, interval_s)
        self._verified_suspects: set[Segment] = set()
        self.scanned_bytes = 0
        self.finished_at: float | None = None
        self._next_segment: int | None = None
        """The number of the segment at which the running scan continues, or None."""
        try:
            self.finished_at, self._next_segment = load_json(path.read_bytes())
        except FileNotFoundError:
            pass  # No scan has run yet.
        except (ValueError, TypeError) as error:
            _log.warning("cannot read %s, so the next disk scan starts from the beginning: %s", path, error)
        self.progress = None if self._next_segment is None else 0.0

    async def do_start_disk_scan(self, command: api.StartDiskScan) -> None:
        self._start()

    def _start(self) -> None:
        if self._next_segment is None:
            self._next_segment = 0
            self.progress = 0.0

    async def run(self) -> None:
        """Verify suspect segments, and run the scans that are due, until canceled."""
        while True:
            await self._verify_suspects()
            is_recent = 0 <= time.time() - (self.finished_at or 0) < self._interval_s
            if self._interval_s and not is_recent and time.monotonic() >= self._earliest_start:
                self._start()
            if self._next_segment is not None:
                await self._scan(self._next_segment)
            await sleep_aligned(POLL_INTERVAL_S)

    async def _scan(self, first: int) -> None:
        segments = self._storage.segments()
        total = sum(segment.size for segment in segments) or 1
        done = 0
        for segment in segments:
            if segment.number >= first:
                self._next_segment = segment.number
                await asyncio.to_thread(self._save)
                await self._verify(segment, MAX_CPU_FRACTION)
                await self._verify_suspects()
            done += segment.size
            self.progress = min(1.0, done / total)
        self.finished_at = time.time()
        self._next_segment = None
        self.progress = None
        await asyncio.to_thread(self._save)

    async def _verify_suspects(self) -> None:
        suspects = self._storage.segments(only_suspect=True)
        self._verified_suspects.intersection_update(suspects)
        for segment in suspects:
            if segment not in self._verified_suspects:
                await self._verify(segment, SUSPECT_CPU_FRACTION)

    async def _verify(self, segment: Segment, cpu_fraction: float) -> None:
        steps = self._storage.repairer.verify(segment)
        while True:
            size, cpu_s, is_intact = await asyncio.to_thread(_run_step, steps)
            self.scanned_bytes += size
            await asyncio.sleep(max(size / MAX_BYTES_PER_S, cpu_s / cpu_fraction))
            if is_intact is not None:
                break
        if not is_intact:
            _log.warning("the log segment %s is damaged; check the disk", segment.path)
        if not is_intact or cpu_fraction == SUSPECT_CPU_FRACTION:
            self._verified_suspects.add(segment)

    def _save(self) -> None:
        try:
            self._path.write_text(json.dumps([self.finished_at, self._next_segment]))
        except OSError as error:
            _log.warning("cannot save the progress of the disk scan in %s: %s", self._path, error)


def _run_step(steps: Generator[int, None, bool]) -> tuple[int, float, bool | None]:
    """Verify the next part of a segment. Return (bytes read, CPU seconds, is intact or None if unfinished)."""
    started_at = time.thread_time()
    try:
        return next(steps), time.thread_time() - started_at, None
    except StopIteration as stop:
        return 0, time.thread_time() - started_at, stop.value
