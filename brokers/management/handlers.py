"""Pass a parsed command line to its handler as a dataclass, so that mypy checks the use of each option.

Each command or subcommand names its dataclass and its handler with ``set_handler``. A test in
``tests/unit/test_cli.py`` compares the fields with the parser's arguments. This module does not import Django.
"""

from __future__ import annotations

import logging
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any, Final

DEST_PREFIX: Final = "param_"
"""The argparse ``dest`` prefix that separates an operation's parameters from a command's own options."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of a command or subcommand. A subclass has a field for each argument's ``dest``."""

    parameters: Mapping[str, Any]
    """The options of ``add_parameter_options`` that were given. The operation's parameter model validates them."""


@dataclass(frozen=True)
class Handler[OptionsT: Options]:
    options_class: type[OptionsT]
    run: Callable[[OptionsT], None]


def set_handler[OptionsT: Options](
    parser: ArgumentParser, options_class: type[OptionsT], run: Callable[[OptionsT], None]
) -> None:
    """Make ``run`` handle the command lines of ``parser``. A subcommand's handler overrides that of its command."""
    parser.set_defaults(handler=Handler(options_class, run))


def run_handler(parsed: Mapping[str, Any]) -> None:
    """Call the handler that the result of ``parse_args`` selects."""
    handler: Handler[Options] = parsed["handler"]
    handler.run(read_options(handler.options_class, parsed))


@contextmanager
def without_info_logs() -> Iterator[None]:
    """Hide informational log records while a command prints its own result. ``MQ_LOG_LEVEL=debug`` shows them."""
    root = logging.getLogger()
    level = root.level
    if level == logging.INFO:
        root.setLevel(logging.WARNING)
    try:
        yield
    finally:
        root.setLevel(level)


def read_options[OptionsT: Options](options_class: type[OptionsT], parsed: Mapping[str, Any]) -> OptionsT:
    values = {field.name: parsed[field.name] for field in fields(options_class) if field.name in parsed}
    parameters = {
        dest.removeprefix(DEST_PREFIX): value
        for dest, value in parsed.items()
        if dest.startswith(DEST_PREFIX)
    }
    return options_class(parameters=parameters, **values)
