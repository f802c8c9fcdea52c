"""``python -m tests.sim.archive --seed N``: simulate the archiver. The same seed gives the same run."""

from __future__ import annotations

import argparse
import logging
import subprocess
import sys
import tempfile
from pathlib import Path

from django.conf import settings

from tests.sim.system.__main__ import find_disk_folder, fix_set_order, simulate_machine

COMMAND = (sys.executable, "-m", "tests.sim.archive")


def main() -> int:
    """Run each requested seed in its own process and return a nonzero exit status if any fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds, starting at --seed")
    parser.add_argument("--seconds", type=float, default=150, help="virtual seconds with faults")
    parser.add_argument("--log", action="store_true", help="print the logs and the faults")
    parser.add_argument(
        "--bug", default="", help="plant a bug from mutations.py and stop when it is detected"
    )
    options = parser.parse_args()
    if options.seeds == 1:
        return run_seed(options.seed, options.seconds, options.log, options.bug)
    failed: list[int] = []
    for seed in range(options.seed, options.seed + options.seeds):
        if subprocess.call(
            [*COMMAND, f"--seed={seed}", f"--seconds={options.seconds}", f"--bug={options.bug}"]
        ):
            failed.append(seed)
            if options.bug:
                break
    print(f"failed: {failed or 'none'}")
    return bool(failed)


def run_seed(seed: int, seconds: float, log: bool, bug: str) -> int:
    """Simulate one run and return 0 if all guarantees held."""
    loop, network, rng = simulate_machine(seed, log, "")
    logging.getLogger("brokers").addHandler(logging.NullHandler())
    settings.configure(USE_I18N=False)

    from tests.sim.archive.mutations import BUGS
    from tests.sim.archive.run import Run
    from tests.sim.system.world import World

    if bug:
        BUGS[bug]()
    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        world = World(loop, network, rng, Path(home) / "cluster", seconds, rng.choice([1, 1, 3]))
        run = Run(world, Path(home))
        status = 0
        outcome = "all held"
        try:
            loop.run(run.run())
        except Exception as error:
            logging.getLogger(__name__).error("seed %d failed at %.3f s", seed, loop.now, exc_info=error)
            outcome = f"{type(error).__name__}: {str(error)[:300]}"
            status = 1
        print(
            f"seed {seed}: {loop.now:.3f} s, {len(world.names)} nodes, network checksum {network.checksum:08x},"
            f" {dict(run.counts)}: {outcome}",
            flush=True,
        )
    return status


if __name__ == "__main__":
    fix_set_order("tests.sim.archive")
    sys.exit(main())
