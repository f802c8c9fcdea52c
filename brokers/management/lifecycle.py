"""The subcommands of ``mqconsole cluster`` that probes and stop hooks run. They do not import Django."""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Literal, NoReturn

from brokers.management.handlers import Options, run_handler, set_handler
from brokers.management.subcommands import Subcommands

ACTIONS: Final = ("health", "prepare-stop")
DEFAULT_STOP_TIMEOUT_S: Final = 120.0


@dataclass(frozen=True, kw_only=True)
class DataOptions(Options):
    """The options of every subcommand of ``mqconsole cluster``."""

    data: Path

    @property
    def home(self) -> Path:
        return self.data.expanduser().absolute()


@dataclass(frozen=True, kw_only=True)
class HealthOptions(DataOptions):
    probe: Literal["live", "serving", "ready"]


@dataclass(frozen=True, kw_only=True)
class PrepareStopOptions(DataOptions):
    timeout: float


def create_subcommands(parser: ArgumentParser, default_home: Path) -> Subcommands:
    """Return subcommands that share ``--data``."""
    subcommands = Subcommands(parser, _add_data_option)
    parser.set_defaults(data=default_home)
    return subcommands


def _add_data_option(parser: ArgumentParser) -> None:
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
    set_handler(health, HealthOptions, _check_health)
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
    set_handler(prepare, PrepareStopOptions, _prepare_stop)


def _check_health(options: HealthOptions) -> None:
    # Each handler imports only its own modules, because probes run every few seconds.
    from brokers.embedded.supervisor.health import Unhealthy, check_live, check_ready

    try:
        if options.probe == "live":
            print(check_live(options.home))
        else:
            print(check_ready(options.home, is_serving_enough=options.probe == "serving"))
    except Unhealthy as error:
        _fail(f"not {options.probe}: {error}")


def _prepare_stop(options: PrepareStopOptions) -> None:
    from brokers.embedded.supervisor.stop_preparation import StillNeeded, prepare_stop

    try:
        prepare_stop(options.home, options.timeout, partial(print, flush=True))
    except StillNeeded as error:
        _fail(str(error))


def main(program: str, arguments: Sequence[str], default_home: Path) -> None:
    """Parse and run a ``health`` or ``prepare-stop`` command line. Raises ``SystemExit`` on failure."""
    parser = ArgumentParser(prog=program)
    add_subcommands(create_subcommands(parser, default_home))
    run_handler(vars(parser.parse_args(arguments)))


def _fail(message: str) -> NoReturn:
    print(message, file=sys.stderr)
    raise SystemExit(1)
