"""Records why a node's process ended, and reports it to the nodes of the other machines.

See docs/design/monitoring.md#statistics-of-the-broker.
"""

from __future__ import annotations

import asyncio
import json
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, replace
from itertools import takewhile
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.log_rows import ExitReason, LogQuery, NodeExit
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.log_files import SUPERVISOR_LOGGER, RunRecord, read_node_log
from brokers.embedded.engine.node.resource_limits import count_oom_kills
from brokers.embedded.engine.safe_log import shorten
from brokers.system.files import write_atomically

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
OOM_SAMPLE_INTERVAL_S: Final = 5.0
REPORT_WAIT_S: Final = 1.0
"""The max time by which the reports to other machines may delay a restart or a shutdown."""
MAX_DETAIL_CHARS: Final = 500


class ExitRecorder:
    """A ``child.Observer`` that records why a node exited. Its failures are reported and never affect the node."""

    def __init__(self, home: Path, node: str, oom_kills: Callable[[], int] = count_oom_kills) -> None:
        self._home = home
        self._node = node
        self._oom_kills = oom_kills
        self._record: RunRecord | None = None
        self._started_at = 0.0
        self._oom_samples: deque[int] = deque(maxlen=2)
        """Recent values of the cgroup's OOM kill counter. It includes other processes, so only a recent increase
        counts. The latest may already include the node.
        """
        self._sampler: asyncio.TimerHandle | None = None

    async def on_start(self, report: Callable[[str], None]) -> None:
        self._started_at = time.time()
        self._oom_samples.clear()
        self._sample_oom_kills()
        try:
            await asyncio.to_thread(self._record_start)
        except OSError as error:
            report(f"cannot record the start of {self._node}: {error}")

    async def on_exit(self, code: int, report: Callable[[str], None]) -> None:
        if self._sampler is not None:
            self._sampler.cancel()
        try:
            await asyncio.to_thread(self._record_exit, code)
        except OSError as error:
            report(f"cannot record the exit of {self._node}: {error}")
        try:
            failures = await asyncio.to_thread(self._report_exit)
        except (OSError, ConfigError) as error:
            failures = [str(error)]
        if failures:
            report(f"cannot report the exit of {self._node} to every machine: {'; '.join(failures)}")

    def _sample_oom_kills(self) -> None:
        # Schedule first, so that one failure does not end the sampling.
        self._sampler = asyncio.get_running_loop().call_later(OOM_SAMPLE_INTERVAL_S, self._sample_oom_kills)
        self._oom_samples.append(self._oom_kills())

    def _record_start(self) -> None:
        previous = self._record or RunRecord.load(self._home, self._node)
        boot_id = BOOT_ID.read_text(encoding="ascii").strip() if BOOT_ID.exists() else ""
        last_exit = previous.last_exit
        if previous.started_at is not None:
            reason: ExitReason = "supervisor-lost" if previous.boot_id == boot_id else "machine-lost"
            last_exit = NodeExit(reason, previous.started_at)
        self._save(RunRecord(self._started_at, boot_id, last_exit))

    def _record_exit(self, code: int) -> None:
        reason, detail = self._classify(code)
        self._save(RunRecord(last_exit=NodeExit(reason, self._started_at, time.time(), code, detail)))

    def _save(self, record: RunRecord) -> None:
        self._record = record  # If the disk is full, the next record still includes this exit.
        write_atomically(RunRecord.path(self._home, self._node), json.dumps(asdict(record)).encode())

    def _classify(self, code: int) -> tuple[ExitReason, str]:
        if code == 0:
            return "stopped", ""
        if code == -signal.SIGKILL and self._oom_kills() > self._oom_samples[0]:
            return "out-of-memory", ""
        if code < 0:
            return "signal", next((known.name for known in signal.Signals if known == -code), str(-code))
        entries = takewhile(
            lambda entry: not (entry.logger == SUPERVISOR_LOGGER and entry.text.startswith("started")),
            read_node_log(self._home, self._node, LogQuery()).entries,
        )
        # Output without a logger is a startup error, or the end of an uncaught exception.
        errors = (
            entry.text for entry in entries if entry.text and (entry.level == "critical" or not entry.logger)
        )
        if (error := next(errors, None)) is None:
            return "exit-code", ""
        return "fatal-error", shorten(error.partition("\n")[0], MAX_DETAIL_CHARS)

    def _report_exit(self) -> list[str]:
        """Send the node's exit reason and last log lines to other machines. Return the send errors seen so far."""
        config = ClusterConfig.load(self._home)
        others = [node.name for node in config.nodes if node not in config.local_nodes]
        if not others or self._record is None or all(node.name != self._node for node in config.nodes):
            return []
        client = ControlClient.from_config(config)
        log = read_node_log(self._home, self._node, LogQuery())
        log = replace(log, last_exit=self._record.last_exit, started_at=None)
        failures: list[str] = []

        def send(node: str) -> None:
            try:
                client.send(api.ReportNodeExit(self._node, log), node=node)
            except ControlError as error:
                failures.append(f"{node}: {error.code}")

        # Unlike an executor's threads, these do not keep the supervisor from exiting.
        threads = [threading.Thread(target=send, args=(node,), daemon=True) for node in others]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + REPORT_WAIT_S
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        return sorted(failures)
