"""``python -m tests.sim.run --seed N --seeds M``: run many seeds; a failure prints its seed and options."""

from __future__ import annotations

import argparse
import sys
import time
import traceback

from tests.sim.options import Options
from tests.sim.world import World


def main() -> int:
    """Run the requested seeds and return a nonzero exit status if any fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    arguments = parser.parse_args()
    started = time.perf_counter()
    events = 0
    failed = []
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        options = Options.from_seed(seed)
        world = World(options)
        try:
            world.run()
        except Exception:
            failed.append(seed)
            print(f"seed {seed} failed at {world.clock.now:.3f} s: {options}")
            traceback.print_exc(file=sys.stdout)
            if not arguments.keep_going:
                break
        events += world.clock.events
    elapsed = time.perf_counter() - started
    print(f"{arguments.seeds} seeds, {events} events, {elapsed:.1f} s; failed: {failed or 'none'}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
