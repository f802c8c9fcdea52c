"""Run parts in child processes, each within a time limit."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.release_check.parts import Part
from tests.release_check.results import FAILED, PASSED, TIMED_OUT, Result, ResultStore

PART_TIMEOUT_S: Final = 20 * 60
CLEANUP_TIMEOUT_S: Final = 60
POLL_INTERVAL_S: Final = 0.2
FAILED_SEEDS: Final = re.compile(r"failed: \[([\d, ]+)\]")
"""The summary of a simulator that has run several seeds."""


class Interrupted(Exception):
    """The run was stopped before the part ended, so the part has no result."""


@dataclass
class Runner:
    """Runs parts in the checkout ``root``. ``run`` may be called from several threads."""

    root: Path
    store: ResultStore
    first_seed: int
    seed_duration_s: float
    """A seeded part starts further batches of seeds for this long."""
    timeout_s: float = PART_TIMEOUT_S
    stopping: threading.Event = field(default_factory=threading.Event)

    def run(self, part: Part, revision: str) -> Result:
        """Run ``part`` and store its result. Raise ``Interrupted`` if ``stopping`` is set before it ends."""
        started = time.monotonic()
        previous, result = self.store.load(part), Result(revision)
        self.store.log_path(part).write_bytes(b"")
        if not part.batch_size:
            self._execute(part, part.command, result, started)
        else:
            # Fresh seeds must not hide a failure, so a failed seed is repeated until it passes.
            for seed in previous.failed_seeds if previous else ():
                self._run_seeds(part, range(seed, seed + 1), result, started)
            seed = self.first_seed
            while result.seeds is None or time.monotonic() - started < self.seed_duration_s:
                self._run_seeds(part, range(seed, seed + part.batch_size), result, started)
                seed += part.batch_size
                result.seeds = self.first_seed, seed - 1
        result.duration_s = time.monotonic() - started
        self.store.save(part, result)
        return result

    def _run_seeds(self, part: Part, seeds: range, result: Result, started: float) -> None:
        output = self._execute(part, part.command.format(seed=seeds[0], count=len(seeds)), result, started)
        if output is None:
            return
        named = FAILED_SEEDS.search(output)
        for seed in map(int, named[1].split(",")) if named else seeds:
            if seed not in result.failed_seeds:
                result.failed_seeds.append(seed)
                result.failures.append(f"seed {seed}: `{part.command.format(seed=seed, count=1)}`")

    def _execute(self, part: Part, command: str, result: Result, started: float) -> str | None:
        """Run a shell command and add its outcome to ``result``. Return its output if it failed, otherwise None."""
        if self.stopping.is_set():
            raise Interrupted
        log_path = self.store.log_path(part)
        with tempfile.TemporaryDirectory() as home, log_path.open("a") as log:
            print(f"$ {command}", file=log, flush=True)
            offset = log.tell()
            junit_path = Path(home, "junit.xml")
            # The variables of the calling make would override those of a part's make.
            env = {
                name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MAKELEVEL")
            }
            env |= {
                "PATH": f"{Path(sys.executable).parent}:{env['PATH']}",
                "MQ_HOME": home,
                "PYTHONDONTWRITEBYTECODE": "",
                "PYTEST_ADDOPTS": shlex.join(
                    [f"--junitxml={junit_path}", "--override-ini=junit_family=xunit1"]
                ),
            }
            process = subprocess.Popen(  # noqa: S602  # the commands are constants of this package
                command,
                shell=True,
                cwd=self.root,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            outcome = self._wait(process, started + self.timeout_s)
            if junit_path.exists():
                result.add_junit_report(junit_path)
        if outcome == PASSED:
            return None
        result.outcome = outcome
        if not result.failures or outcome == TIMED_OUT:
            result.failures.append(f"{outcome}; see `{log_path.name}`")
        return log_path.read_bytes()[offset:].decode(errors="replace")

    def _wait(self, process: subprocess.Popen[bytes], deadline: float) -> str:
        while process.poll() is None:
            if self.stopping.wait(POLL_INTERVAL_S):
                _stop(process)
                raise Interrupted
            if time.monotonic() >= deadline:
                _stop(process)
                return TIMED_OUT
        return PASSED if process.returncode == 0 else FAILED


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
