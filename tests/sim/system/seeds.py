"""Run seeds in forked child processes, which is cheaper than importing the engine for each seed."""

from __future__ import annotations

import faulthandler
import importlib
import json
import os
import random
import sys
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

CHILD_TIMEOUT_S = 600

RunSeed = Callable[[int, Path], Iterable[str]]
"""Runs a seed in an empty folder, prints its result, and returns the names of the violated properties."""


def run_seeds(seeds: range, run_seed: RunSeed, rng: random.Random, folder: Path | None, jobs: int) -> int:
    """Run the seeds and print a summary. Return the exit status: 1 if any seed failed.

    ``machine.install_simulation`` must have been called with ``rng``. Each child inherits the simulation unused.
    """
    failures: dict[str, list[int]] = defaultdict(list)
    children: dict[int, int] = {}
    # ``World`` imports this lazily, which would cost each child as much as a short run.
    importlib.import_module("brokers.embedded.engine.node_process")
    with tempfile.TemporaryDirectory(dir=folder) as name:
        root = Path(name)

        def reap() -> None:
            seed = children.pop(os.wait()[0])
            result = root / f"{seed}.json"
            for violated in json.loads(result.read_text()) if result.exists() else ["crashed"]:
                failures[violated].append(seed)

        for seed in seeds:
            if len(children) == jobs:
                reap()
            if pid := os.fork():
                children[pid] = seed
                continue
            try:
                _run_child(seed, run_seed, rng, root)
            except BaseException:  # the child must not unwind into the parent's stack
                print(f"seed {seed}: crashed\n{traceback.format_exc()}", flush=True)
                os._exit(1)
            os._exit(0)
        while children:
            reap()
    failed = {seed for group in failures.values() for seed in group}
    times = os.times()
    cpu_s = (times.children_user + times.children_system) / len(seeds)
    print(f"{len(seeds)} seeds, {cpu_s:.2f} s of CPU time per seed; failed: {sorted(failed) or 'none'}")
    for violated, group in sorted(failures.items()):
        print(f"  {violated}: {len(group)} seeds: {' '.join(map(str, sorted(group)[:20]))}")
    return int(bool(failed))


def _run_child(seed: int, run_seed: RunSeed, rng: random.Random, root: Path) -> None:
    faulthandler.dump_traceback_later(CHILD_TIMEOUT_S, exit=True)
    rng.seed(seed)
    random.seed(seed)
    with tempfile.TemporaryDirectory(dir=root) as home:
        violated = sorted(set(run_seed(seed, Path(home))))
        sys.stdout.flush()
    (root / f"{seed}.json").write_text(json.dumps(violated))
