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
from tests.release_check.results import FAILED, PASSED, TIMED_OUT, Result, ResultStore, describe_machine
from tests.release_check.revisions import list_regression_seeds, read_revision

PART_TIMEOUT_S: Final = 20 * 60
CLEANUP_TIMEOUT_S: Final = 60
POLL_INTERVAL_S: Final = 0.2
FAILED_SEEDS: Final = re.compile(r"(?:failed: \[|replay with \w+=)([\d, ]+)")
"""The summary of a simulator that has run several seeds, or the message of a test for one seed."""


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

    def run(self, part: Part) -> Result:
        """Run ``part`` and store its result. Raise ``Interrupted`` if ``stopping`` is set before it ends."""
        if self.stopping.is_set():
            raise Interrupted
        started, result = time.monotonic(), Result(read_revision(self.root))
        result.date, result.machine = time.strftime("%Y-%m-%d", time.gmtime()), describe_machine()
        self.store.discard(part)
        if part.batch_size:
            self._run_seeded(part, result, started)
        else:
            self._execute(part, part.command, result, started)
        result.duration_s = time.monotonic() - started
        if read_revision(self.root) != result.revision:
            result.revision += "-edited"  # The part may have read the files of either revision.
        self.store.save(part, result)
        return result

    def _run_seeded(self, part: Part, result: Result, started: float) -> None:
        """Repeat the seeds that have failed, so that fresh ones hide no failure. Then run fresh ones."""
        # A test takes over a seed as soon as the repository has it.
        kept = list_regression_seeds(self.root)
        suspects = {
            seed: has_failed
            for seed, has_failed in self.store.load_suspect_seeds(part).items()
            if seed not in kept
        }

        def run_batch(seeds: range) -> None:
            # If the run is interrupted, the next one repeats these seeds.
            suspects.update({seed: suspects.get(seed, False) for seed in seeds})
            self.store.save_suspect_seeds(part, suspects)
            output = self._execute(part, part.format_command(seeds[0], len(seeds)), result, started)
            named = re.findall(r"\d+", " ".join(FAILED_SEEDS.findall(output or "")))
            for seed in seeds:
                if output is not None and (len(seeds) == 1 or str(seed) in named):
                    suspects[seed] = True
                if suspects[seed]:
                    state = "failed" if output is not None else "passes now, but is not yet a regression seed"
                    result.failures.append(f"seed {seed} {state}: `{part.format_command(seed)}`")
                    result.outcome = TIMED_OUT if result.outcome == TIMED_OUT else FAILED
                elif output is None or named:
                    del suspects[seed]
            self.store.save_suspect_seeds(part, suspects)

        for seed in list(suspects):
            if result.outcome != TIMED_OUT:
                run_batch(range(seed, seed + 1))
        seed = self.first_seed
        while result.outcome != TIMED_OUT and (
            result.seeds is None or time.monotonic() - started < self.seed_duration_s
        ):
            run_batch(range(seed, seed + part.batch_size))
            seed += part.batch_size
            result.seeds = self.first_seed, seed - 1

    def _execute(self, part: Part, command: str, result: Result, started: float) -> str | None:
        """Run a shell command and add its outcome to ``result``. Return its output if it failed, otherwise None."""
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
            try:
                outcome = self._wait(process, started + self.timeout_s)
            finally:
                _stop(process)
            if junit_path.exists():
                result.add_junit_report(junit_path)
        if outcome == PASSED:
            return None
        result.fail(f"{outcome}; see `{log_path.name}`", outcome)
        return log_path.read_bytes()[offset:].decode(errors="replace")

    def _wait(self, process: subprocess.Popen[bytes], deadline: float) -> str:
        while not self.stopping.wait(POLL_INTERVAL_S):
            if process.poll() is not None:
                return PASSED if process.returncode == 0 else FAILED
            if time.monotonic() >= deadline:
                return TIMED_OUT
        raise Interrupted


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
