"""Run the shell commands of the release check and of the fuzzer, each with a log and a time limit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

CLEANUP_TIMEOUT_S: Final = 60
POLL_INTERVAL_S: Final = 0.05
LOW_PRIORITY_NICENESS: Final = 10
MAKE_VARIABLES: Final = ("MAKEFLAGS", "MAKELEVEL")
"""These would pass the variables of the calling ``make`` on to a command's own."""


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    TIMED_OUT = "timed out"
    INTERRUPTED = "interrupted"


@dataclass
class CommandRunner:
    """Runs commands in the checkout ``root``, with this environment's programs. Several threads may use it."""

    root: Path
    stopping: threading.Event = field(default_factory=threading.Event)
    """Set this to interrupt all commands, and to start no more."""

    def stop_on_signals(self) -> None:
        is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        for signal_number in (signal.SIGINT, signal.SIGTERM, *([] if is_under_nohup else [signal.SIGHUP])):
            signal.signal(signal_number, lambda *_: self.stopping.set())

    def run(
        self,
        command: str,
        log_path: Path,
        timeout_s: float,
        *,
        variables: Mapping[str, str] | None = None,
        has_low_priority: bool = False,
    ) -> Outcome:
        """Run ``command`` with an empty ``MQ_HOME``, and replace ``log_path`` with its output."""
        if self.stopping.is_set():
            return Outcome.INTERRUPTED
        with tempfile.TemporaryDirectory() as home, log_path.open("w") as log:
            print(f"$ {command}", file=log, flush=True)
            environment = {name: value for name, value in os.environ.items() if name not in MAKE_VARIABLES}
            environment |= {
                "PATH": f"{Path(sys.executable).parent}:{environment['PATH']}",
                "MQ_HOME": home,
                "PYTHONDONTWRITEBYTECODE": "",
                **(variables or {}),
            }
            process = subprocess.Popen(  # noqa: S602  # the commands are constants of the callers
                command,
                shell=True,
                cwd=self.root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            try:
                if has_low_priority:
                    _lower_priority(process.pid)
                return self._wait(process, time.monotonic() + timeout_s)
            finally:
                _stop(process)

    def _wait(self, process: subprocess.Popen[bytes], deadline: float) -> Outcome:
        while not self.stopping.wait(POLL_INTERVAL_S):
            if process.poll() is not None:
                return Outcome.PASSED if process.returncode == 0 else Outcome.FAILED
            if time.monotonic() >= deadline:
                return Outcome.TIMED_OUT
        return Outcome.INTERRUPTED


def _lower_priority(session: int) -> None:
    os.setpriority(os.PRIO_PGRP, session, LOW_PRIORITY_NICENESS)
    # With autogroups, a process's niceness counts only within its session. See sched(7).
    autogroup = Path(f"/proc/{session}/autogroup")
    if autogroup.exists():
        autogroup.write_text(str(LOW_PRIORITY_NICENESS))


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a process group, so that pytest stops its clusters and containers. Kill it after a timeout."""
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    with suppress(ProcessLookupError):  # All processes of the group have exited.
        os.killpg(process.pid, signal.SIGINT)
        while time.monotonic() < deadline:
            process.poll()
            os.killpg(process.pid, 0)
            time.sleep(POLL_INTERVAL_S)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
