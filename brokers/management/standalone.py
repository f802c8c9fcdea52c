"""The base class of the commands that run without Django.

Importing Django's command framework and the console takes seconds and 80 MB, which a supervisor would keep for as
long as it runs. The interface is the part of Django's ``BaseCommand`` that its command line uses.
"""

from __future__ import annotations

import errno
import os
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from brokers.embedded.supervisor.home import HomeError
from brokers.embedded.supervisor.supervisor import StartFailed
from brokers.system.environment import ConfigError, env

STARTUP_ERRORS: Final = (ConfigError, HomeError, StartFailed)


class CommandError(Exception):
    """A failure that is reported without a traceback, and ends the process with ``returncode``."""

    def __init__(self, message: str, returncode: int = 1) -> None:
        super().__init__(message)
        self.returncode = returncode


class LineWriter:
    """Writes to standard output without buffering, so that a pipe or a journal shows progress at once."""

    def write(self, text: str) -> None:
        print(text.removesuffix("\n"), flush=True)


class StandaloneCommand:
    """A command that needs neither the console's settings nor its database. Its docstring is its help."""

    stdout = LineWriter()

    @property
    def home(self) -> Path:
        """The data directory, as resolved by ``mqconsole.cli.prepare_environment``."""
        return Path(env.MQ_HOME)

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments, if it has any."""

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the command. Raises ``CommandError`` or one of ``STARTUP_ERRORS``."""
        raise NotImplementedError

    def create_parser(self, program: str, name: str) -> ArgumentParser:
        parser = ArgumentParser(prog=f"{Path(program).name} {name}", description=self.__doc__)
        self.add_arguments(parser)
        return parser

    def print_help(self, program: str, name: str) -> None:
        self.create_parser(program, name).print_help()

    def run_from_argv(self, argv: Sequence[str]) -> None:
        """Run ``argv``: the program, the command's name and its arguments. Raises ``SystemExit`` on failure."""
        program, name, *arguments = argv
        options = self.create_parser(program, name).parse_args(arguments)
        os.umask(0o077)  # The data directory contains keys and messages.
        try:
            self.handle(**vars(options))
        except (CommandError, *STARTUP_ERRORS) as error:
            print(f"CommandError: {error}", file=sys.stderr)
            raise SystemExit(error.returncode if isinstance(error, CommandError) else 1) from error
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            print(
                f"CommandError: cannot write to the data directory: {error}. Free some disk space or enlarge "
                "the volume, and try again.",
                file=sys.stderr,
            )
            raise SystemExit(1) from error
