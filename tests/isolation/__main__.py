"""Run the bystander test, and print one line for each attack."""

from __future__ import annotations

import argparse
import logging
import sys
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.isolation.catalog import ATTACKS
from tests.isolation.runner import MAX_TURN_MS, Runner


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.isolation", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", default=[""], metavar="PATTERN", help="parts of attack names, with wildcards"
    )
    parser.add_argument("--list", action="store_true", help="print the names of the attacks")
    parser.add_argument(
        "--keep", type=Path, metavar="DIRECTORY", help="keep the last node's log and data there"
    )
    options = parser.parse_args()
    names = [name for name in ATTACKS if any(fnmatch(name, f"*{pattern}*") for pattern in options.only)]
    if not names:
        parser.error(f"no attack matches {options.only}; use --list to see the names")
    if options.list:
        print(*names, sep="\n")
        return 0
    logging.disable()  # The client libraries log every lost connection.
    failed_count = 0
    with TemporaryDirectory() as directory, closing(Runner(options.keep or Path(directory))) as runner:
        print(f"A turn may take {MAX_TURN_MS * runner.slowdown:.0f} ms on this machine.")
        for name in names:
            result = runner.run(ATTACKS[name])
            if result.failures:
                failed_count += 1
            print(result, flush=True)
    print(f"{failed_count} of {len(names)} attacks disturbed the node or the bystander.")
    return int(failed_count > 0)


if __name__ == "__main__":
    sys.exit(main())
