"""Run every check that has not yet passed on this commit, and write reports/release-check/report.md."""

from __future__ import annotations

import argparse
import os
import secrets
import signal
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from fnmatch import fnmatch
from typing import Final

from mqconsole.paths import SOURCE_ROOT
from tests.release_check.parts import Part, list_parts, select_covering
from tests.release_check.results import ResultStore
from tests.release_check.revisions import list_changed_files, read_revision
from tests.release_check.runner import Interrupted, Runner

MAX_SEED_MINUTES: Final = 10
"""This leaves half of a part's time limit for its last batch of seeds."""


def run_parts(
    runner: Runner, parts: Sequence[Part], selected: Sequence[Part], jobs: int, repeat_seeded: bool = False
) -> bool:
    """Run the selected parts that have not passed on this revision. Return whether all of them have passed now.

    With ``repeat_seeded``, the parts that draw seeds run even if they have passed.
    """
    store, report_lock = runner.store, threading.Lock()
    futures: dict[str | None, Future[None]] = {}

    def run(part: Part) -> None:
        if part.needs in futures:
            futures[part.needs].result()
        result = runner.run(part)
        with report_lock:
            print(f"{part.name}: {result.outcome} in {result.duration_s / 60:.1f} min", flush=True)
            store.write_report(parts, read_revision(runner.root))

    revision = read_revision(runner.root)
    pending = [
        part
        for part in selected
        if not store.has_passed(part, revision) or (repeat_seeded and part.batch_size)
    ]
    print(f"Running {len(pending)} of {len(parts)} parts. Their logs are in {store.directory}.", flush=True)
    for runs_alone in (False, True):
        with ThreadPoolExecutor(1 if runs_alone else jobs) as pool:
            for part in pending:
                if part.runs_alone == runs_alone:
                    futures[part.name] = pool.submit(run, part)
    try:
        for future in futures.values():
            future.result()
    except Interrupted:
        print("Interrupted. Run the same command to continue.")
    # The files may have changed during the run.
    revision = read_revision(runner.root)
    print(store.write_report(parts, revision), f"See {store.report_path}.")
    return not runner.stopping.is_set() and all(store.has_passed(part, revision) for part in selected)


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make release-check ARGS=", description=__doc__)
    parser.add_argument("--since", metavar="COMMIT", help="only the parts that cover the files changed since")
    parser.add_argument("--only", nargs="+", metavar="PART", help="only these parts; wildcards are allowed")
    parser.add_argument(
        "--list", action="store_true", help="print the selected parts instead of running them"
    )
    parser.add_argument(
        "--seed", type=int, help="run the seeded parts again, from this seed (default: random)"
    )
    parser.add_argument(
        "--seed-minutes",
        type=int,
        default=2,
        choices=range(MAX_SEED_MINUTES + 1),
        metavar="MINUTES",
        help=f"how long each seeded part draws seeds (default: %(default)s, max: {MAX_SEED_MINUTES})",
    )
    # Most parts often wait for elections and timers.
    default_jobs = min(16, (os.cpu_count() or 1) * 3 // 2)
    parser.add_argument("--jobs", type=int, default=default_jobs, help="parts at once (default: %(default)s)")
    return parser.parse_args(arguments)


def select_parts(parts: Sequence[Part], options: argparse.Namespace) -> list[Part]:
    """Return the parts that ``--since`` and ``--only`` select, and the parts that they need."""
    selected = parts
    if options.since:
        selected = select_covering(parts, list_changed_files(SOURCE_ROOT, options.since))
    for pattern in options.only or ():
        if not any(fnmatch(part.name, pattern) for part in parts):
            raise SystemExit(f"No part matches {pattern!r}. Pass --list to see the parts.")
    if options.only:
        selected = [part for part in selected if any(fnmatch(part.name, only) for only in options.only)]
    return [part for part in parts if part in selected or any(other.needs == part.name for other in selected)]


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_arguments(arguments)
    parts = list_parts()
    selected = select_parts(parts, options)
    if options.list:
        print(*(part.name for part in selected), sep="\n")
        return 0
    if not selected:
        print(f"No selected part covers a change since {options.since}, so nothing was checked.")
        return 0
    first_seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    store = ResultStore(SOURCE_ROOT / "reports")
    runner = Runner(SOURCE_ROOT, store, first_seed, options.seed_minutes * 60)
    is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    for signal_number in (signal.SIGINT, signal.SIGTERM, *([] if is_under_nohup else [signal.SIGHUP])):
        signal.signal(signal_number, lambda *_: runner.stopping.set())
    return 0 if run_parts(runner, parts, selected, options.jobs, options.seed is not None) else 1


if __name__ == "__main__":
    sys.exit(main())
