"""Search for faults with fresh seeds, and add a failed one to tests/fuzz/regression_seeds.toml."""

from __future__ import annotations

import argparse
import os
import re
import secrets
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mqconsole.paths import SOURCE_ROOT
from tests.commands import CommandRunner, Outcome
from tests.fuzz.seeds import REGRESSION_SEEDS_FILE, add_regression_seed
from tests.fuzz.targets import TARGETS, Target

BATCH_TIMEOUT_S: Final = 30 * 60
LOG_TAIL_LINES: Final = 5
FAILED_SEED: Final = re.compile(r"failed: \[(\d+)")
"""The first seed in the summary of a target that has run several seeds."""


@dataclass
class Progress:
    """The work of one target so far."""

    target: Target
    next_seed: int
    seed_count: int = 0
    duration_s: float = 0.0
    is_running: bool = False
    has_failed: bool = False


class Fuzzer:
    """Shares the time equally among the targets. A target stops at its first failure, which may recur often."""

    def __init__(
        self,
        runner: CommandRunner,
        targets: Sequence[Target],
        first_seed: int,
        logs_dir: Path,
        seeds_file: Path,
    ) -> None:
        self.progress = [Progress(target, first_seed) for target in targets]
        self._runner = runner
        self._logs_dir = logs_dir
        self._seeds_file = seeds_file
        self._lock = threading.Lock()

    def run(self, duration_s: float, jobs: int) -> None:
        """Start batches of seeds for ``duration_s``, and wait for their end."""
        self._logs_dir.mkdir(parents=True, exist_ok=True)
        deadline = time.monotonic() + duration_s
        with ThreadPoolExecutor(jobs) as pool:
            for job in [pool.submit(self._run_batches, deadline) for _ in range(jobs)]:
                job.result()

    def _run_batches(self, deadline: float) -> None:
        while time.monotonic() < deadline and not self._runner.stopping.is_set():
            with self._lock:
                candidates = [progress for progress in self.progress if not progress.has_failed]
                if not candidates:
                    return
                progress = min(candidates, key=lambda item: (item.is_running, item.duration_s))
                seeds = range(progress.next_seed, progress.next_seed + progress.target.batch_size)
                progress.next_seed = seeds.stop
                progress.is_running = True
            self._run_batch(progress, seeds)

    def _run_batch(self, progress: Progress, seeds: range) -> None:
        target = progress.target
        log_path = self._logs_dir / f"{target.name}-{seeds.start}.log"
        started_at = time.monotonic()
        outcome = self._runner.run(f"python -m {target.format_command(seeds)}", log_path, BATCH_TIMEOUT_S)
        with self._lock:
            progress.is_running = False
            progress.duration_s += time.monotonic() - started_at
            if outcome != Outcome.INTERRUPTED:
                progress.seed_count += len(seeds)
            if outcome in (Outcome.PASSED, Outcome.INTERRUPTED):
                log_path.unlink(missing_ok=True)
                return
            output = log_path.read_text(errors="replace")
            command = target.format_command(_find_failed_seeds(output, seeds))
            add_regression_seed(command, self._seeds_file)
            progress.has_failed = True
            details = [*output.splitlines()[-LOG_TAIL_LINES:], f"The whole log is {log_path}"]
            print("\n    ".join([f"{outcome.upper()}: .venv/bin/python -m {command}", *details]), flush=True)


def _find_failed_seeds(output: str, batch: range) -> range:
    """Return the first seed that ``output`` names as failed, or the whole batch if it names none.

    Further seeds probably have the same fault, and each one would stay a test permanently.
    """
    for seed in map(int, FAILED_SEED.findall(output)):
        if seed in batch:
            return range(seed, seed + 1)
    return batch


def format_summary(progress: Sequence[Progress]) -> str:
    lines = [f"{'Target':16} {'Seeds':>6} {'Minutes':>8}  Result"]
    for item in progress:
        result = "passed" if item.seed_count else "not run: no time was left"
        if item.has_failed:
            result = "FAILED"
        lines.append(f"{item.target.name:16} {item.seed_count:6} {item.duration_s / 60:8.1f}  {result}")
    return "\n".join(lines)


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    names = [target.name for target in TARGETS]
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=20, help="how long to start new seeds (default: %(default)s)"
    )
    parser.add_argument(
        "--only", nargs="+", choices=names, default=names, metavar="TARGET", help=f"any of {', '.join(names)}"
    )
    parser.add_argument("--seed", type=int, help="the first seed of each target (default: random)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="processes at once (default: %(default)s)"
    )
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_arguments(arguments)
    targets = []
    for target in TARGETS:
        if target.name not in options.only:
            continue
        if reason := target.unavailable_reason():
            print(f"Skipping {target.name}: {reason}")
        else:
            targets.append(target)
    first_seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    names = ", ".join(target.name for target in targets)
    print(f"Running for {options.minutes:g} min, from seed {first_seed}: {names}.")
    print("A failure is printed at once, and the summary at the end.", flush=True)
    runner = CommandRunner(SOURCE_ROOT)
    runner.stop_on_signals()
    fuzzer = Fuzzer(runner, targets, first_seed, SOURCE_ROOT / "reports" / "fuzz", REGRESSION_SEEDS_FILE)
    fuzzer.run(options.minutes * 60, options.jobs)
    print(format_summary(fuzzer.progress))
    if any(progress.has_failed for progress in fuzzer.progress):
        print(
            f"The failed seeds are now in {REGRESSION_SEEDS_FILE}. Fix their faults, and describe them there.\n"
            "If a failure does not depend on its seed, such as a full disk or an import error, discard its entry."
        )
        return 1
    return 0 if any(progress.seed_count for progress in fuzzer.progress) else 1


if __name__ == "__main__":
    sys.exit(main())
