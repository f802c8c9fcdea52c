"""The subcommands of ``mqconsole cluster`` that probes and stop hooks run. They do not import Django."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from brokers.management.subcommands import Subcommands

ACTIONS: Final = ("health", "prepare-stop")
DEFAULT_STOP_TIMEOUT_S: Final = 120.0


def add_data_option(parser: ArgumentParser) -> None:
    parser.add_argument("--data", type=Path, metavar="DIR", help="data directory (default: MQ_HOME)")


def add_subcommands(subcommands: Subcommands) -> None:
    """Add the argument parsers of the ``health`` and ``prepare-stop`` subcommands."""
    health = subcommands.add("health", "run a liveness or readiness probe", "Exits with status 0 or 1.")
    health.add_argument(
        "probe",
        choices=("live", "serving", "ready"),
        help="live: running, or waiting for other machines; serving: serving clients; "
        "ready: serving clients, and no node reports data loss or waits for the standby",
    )
    prepare = subcommands.add(
        "prepare-stop",
        "wait until no queue needs this machine for its majority, then transfer leaderships",
        "Exits with status 1 if the wait times out.",
    )
    prepare.add_argument(
        "--timeout",
        type=float,
        default=DEFAULT_STOP_TIMEOUT_S,
        metavar="SECONDS",
        help="max time to wait (default: %(default)g)",
    )


def run(home: Path, options: Mapping[str, Any]) -> int:
    """Run the ``health`` or ``prepare-stop`` subcommand, and return the exit status."""
    # Each action imports only its own modules, because probes run every few seconds.
    if options["action"] == "health":
        from brokers.embedded.supervisor.health import Unhealthy, check_live, check_ready

        probe = options["probe"]
        try:
            print(
                check_live(home)
                if probe == "live"
                else check_ready(home, is_serving_enough=probe == "serving")
            )
        except Unhealthy as error:
            return _fail(f"not {probe}: {error}")
    else:
        from brokers.embedded.supervisor.stop_preparation import StillNeeded, prepare_stop

        try:
            prepare_stop(home, options["timeout"], partial(print, flush=True))
        except StillNeeded as error:
            return _fail(str(error))
    return 0


def main(program: str, arguments: Sequence[str], default_home: Path) -> int:
    """Parse and run a ``health`` or ``prepare-stop`` command line, and return the exit status."""
    parser = ArgumentParser(prog=program)
    add_subcommands(Subcommands(parser, add_data_option))
    options = vars(parser.parse_args(arguments))
    return run((options["data"] or default_home).expanduser().absolute(), options)


def _fail(message: str) -> int:
    print(message, file=sys.stderr)
    return 1
